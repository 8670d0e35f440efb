//! Keeps this process's copy of the cluster map up to date, from whichever MDM answers.

use std::{sync::Arc, time::Duration};

use pflex_proto::{
    ids::{ClusterGeneration, Revision},
    pb::{ComponentKind, MapUpdate, WatchReply, watch_reply::Event},
    pg_config::MalformedMessage,
};
use tokio::sync::watch;

use super::{ClusterMap, StreamError, UpdateSink, stream_updates};
use crate::{mdm::MdmClient, net::Dial as _, shutdown::Shutdown};

/// Interval between searches of the cluster map for host names that are not in the DNS cache yet.
const PREFETCH_INTERVAL: Duration = Duration::from_secs(1);

/// Receives each new version of the cluster map; holds `None` until the first arrives.
pub type Watcher = watch::Receiver<Option<Arc<ClusterMap>>>;

/// Watches the cluster map until `shutdown`, failing over between MDMs. An MDM that is behind the map already seen is
/// rejected (safety rule S18).
pub fn watch(client: MdmClient, kind: ComponentKind, id: u32, shutdown: Shutdown) -> Watcher {
    watch_from(None, client, kind, id, shutdown)
}

/// Like [`watch()`], starting from a cached cluster map at revision 0, which is used until an MDM sends a full map.
pub fn watch_from(
    known: Option<ClusterMap>,
    client: MdmClient,
    kind: ComponentKind,
    id: u32,
    shutdown: Shutdown,
) -> Watcher {
    let (sender, receiver) = watch::channel(known.map(Arc::new));
    tokio::spawn(async move {
        let publisher = MapPublisher { mdms: &client, sender: &sender };
        tokio::select! {
            () = shutdown.cancelled() => {}
            () = sender.closed() => {}
            () = stream_updates(&client, kind, id, &publisher) => {}
            () = client.persist_history() => {}
            () = client.tls().networks().monitor() => {}
            () = prefetch_names(&client, &sender) => {}
        }
    });
    receiver
}

/// Resolves the MDMs and servers ahead of need: a failover during a DNS outage leads to hosts that were never dialed.
async fn prefetch_names(client: &MdmClient, map: &watch::Sender<Option<Arc<ClusterMap>>>) {
    loop {
        let mut endpoints = client.members();
        if let Some(map) = map.borrow().as_ref() {
            endpoints.extend(map.sds.values().filter_map(|sds| sds.data.clone()));
        }
        for endpoint in endpoints {
            endpoint.prefetch().await;
        }
        tokio::time::sleep(PREFETCH_INTERVAL).await;
    }
}

/// Builds each new version of the cluster map from the MDMs' messages, and publishes it.
struct MapPublisher<'a> {
    mdms: &'a MdmClient,
    sender: &'a watch::Sender<Option<Arc<ClusterMap>>>,
}

impl UpdateSink for MapPublisher<'_> {
    fn position(&self) -> Option<(ClusterGeneration, Revision)> {
        self.sender.borrow().as_ref().map(|map| (map.generation, map.revision))
    }

    async fn receive(&self, reply: WatchReply) -> Result<(), StreamError> {
        let WatchReply { event, updates, reached } = reply;
        self.handle_event(event).await?;
        self.apply(updates)?;
        if let Some((map, point)) = self.sender.borrow().as_ref().zip(reached) {
            self.mdms.observe_history(map.generation, &point);
        }
        Ok(())
    }
}

impl MapPublisher<'_> {
    async fn handle_event(&self, event: Option<Event>) -> Result<(), StreamError> {
        let known = self.sender.borrow().clone();
        match event {
            Some(Event::Full(full)) => {
                let map = ClusterMap::from_full(full)?;
                // Never accept a map from before a restore from backup, even if this process has no map yet (safety
                // rule S19).
                let ours = self.mdms.generation();
                if map.generation < ours {
                    return Err(StreamError::OlderGeneration { theirs: map.generation, ours });
                }
                if let Some(known) = known {
                    if map.cluster != known.cluster {
                        return Err(StreamError::OtherCluster);
                    }
                    if map.generation == known.generation && map.revision < known.revision {
                        return Err(StreamError::Behind { theirs: map.revision, ours: known.revision });
                    }
                }
                self.mdms.raise_generation(map.generation).await;
                self.sender.send_replace(Some(Arc::new(map)));
            }
            Some(Event::Progress(progress)) => {
                // The MDM has validated these addresses; skip any that still fails to parse.
                let members = progress.mdms.iter().filter_map(|mdm| mdm.parse().ok()).collect();
                self.mdms.learn_members(progress.mdms_as_of, members).await;
                if let Some(table) = progress.networks {
                    self.mdms.learn_networks(table).await;
                }
            }
            None => {}
        }
        Ok(())
    }

    /// Applies all updates of a message as one new map version, to avoid a version per change.
    fn apply(&self, updates: Vec<MapUpdate>) -> Result<(), StreamError> {
        if updates.is_empty() {
            return Ok(());
        }
        // The MDM must send a full map first if this process has none; an update before that is a protocol error.
        let known = self.sender.borrow().clone().ok_or(MalformedMessage::Missing("full"))?;
        self.sender.send_replace(Some(Arc::new(with_updates(&known, updates)?)));
        Ok(())
    }
}

/// Returns the cluster map with all updates applied, or an error if any fails.
fn with_updates(known: &ClusterMap, updates: Vec<MapUpdate>) -> Result<ClusterMap, StreamError> {
    let mut map = known.clone();
    for update in updates {
        let theirs = Revision(update.revision);
        let ours = map.revision;
        if theirs <= ours {
            return Err(StreamError::OutOfOrder { theirs, ours });
        }
        map.apply(update)?;
    }
    Ok(map)
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt as _, stream};
    use pflex_proto::{
        grpc_error_status,
        pb::{self, WatchRequest},
    };
    use tonic::{Request, Response, Status};

    use super::*;
    use crate::net::{self, Endpoint};

    fn update(revision: u64) -> MapUpdate {
        let volume = pb::Volume { id: 1, name: format!("v{revision}"), ..Default::default() };
        MapUpdate { revision, volumes: vec![volume], ..Default::default() }
    }

    fn at_ten() -> ClusterMap {
        let full = pb::ClusterMap { cluster_id: vec![1; 16], revision: 10, ..Default::default() };
        ClusterMap::from_full(full).unwrap()
    }

    #[test]
    fn the_updates_of_a_message_are_applied_in_order() {
        let map = with_updates(&at_ten(), vec![update(11), update(15), update(16)]).unwrap();
        assert_eq!(map.revision, Revision(16));
        assert!(map.volume_named("v16").is_some());
    }

    #[test]
    fn reordered_or_duplicate_updates_force_a_full_map() {
        for bad in [vec![update(12), update(11)], vec![update(11), update(11)], vec![update(10)]] {
            let error = with_updates(&at_ten(), bad).unwrap_err();
            assert!(matches!(error, StreamError::OutOfOrder { .. }) && error.needs_full_map(), "{error}");
        }
    }

    /// A mock MDM that has restarted at cluster map revision 20 and holds no earlier updates.
    struct Restarted;

    #[tonic::async_trait]
    impl pb::map_server::Map for Restarted {
        type WatchStream = stream::BoxStream<'static, Result<WatchReply, Status>>;

        async fn watch(&self, request: Request<WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
            if request.get_ref().from_revision != 0 {
                return Err(grpc_error_status::compacted("list again".to_owned(), Revision(20)));
            }
            let full = pb::ClusterMap { cluster_id: vec![1; 16], revision: 20, ..Default::default() };
            let reply = WatchReply { event: Some(Event::Full(full)), ..Default::default() };
            Ok(Response::new(stream::iter([Ok(reply)]).chain(stream::pending()).boxed()))
        }
    }

    #[tokio::test]
    async fn a_full_map_is_fetched_although_dead_members_are_tried_in_between() {
        let mut listeners = Vec::new();
        let mut members = Vec::new();
        for _ in 0..3 {
            let listener = net::listen("test", &Endpoint::new("127.0.0.1", 0)).await.unwrap();
            members.push(Endpoint::new("127.0.0.1", listener.local_addr().unwrap().port()));
            listeners.push(listener);
        }
        // The other two MDMs keep their ports and never answer.
        let server = tonic::transport::Server::builder().add_service(pb::map_server::MapServer::new(Restarted));
        let serving =
            tokio::spawn(server.serve_with_incoming(net::incoming(listeners.remove(0), &net::TlsContext::plaintext())));
        let client = MdmClient::new("test", members, &net::TlsContext::plaintext());
        let mut map = watch_from(Some(at_ten()), client, ComponentKind::Sdc, 1, Shutdown::new());
        let caught_up = map.wait_for(|map| map.as_ref().is_some_and(|map| map.revision == Revision(20)));
        assert!(tokio::time::timeout(Duration::from_secs(60), caught_up).await.is_ok(), "the map was not updated");
        serving.abort();
    }
}
