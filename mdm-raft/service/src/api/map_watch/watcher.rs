//! One client's map watch: forwards updates from the ring until the client disconnects or this MDM shuts down.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use pflex_mdm_raft::{group::Members, watch::Watched};
use pflex_proto::{
    grpc_error_status,
    ids::Revision,
    pb::{HistoryPoint, NetworkTable, WatchProgress, watch_reply::Event},
};
use tokio::{sync::OwnedSemaphorePermit, time::Instant};
use tonic::Status;

use super::{
    RETRY_MS,
    feed::encode,
    service::{MAX_QUEUED_REPLIES, Reply, Sender},
};
use crate::api::{Mdm, shares::Permit};

/// The interval of progress messages, by which a client detects a dead connection and knows that an unchanged map is
/// current.
const PROGRESS_EVERY: Duration = Duration::from_secs(1);
/// A client that reads nothing for this long while replies are pending is disconnected. Its host may still answer
/// pings.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The minimum interval between batches of updates to one watcher, plus `BATCH_INTERVAL_PER_WATCHER` per watcher of
/// this MDM. This caps an MDM at about 4,000 messages per second for any number of watchers. The first change after a
/// quiet period is sent at once.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);
const BATCH_INTERVAL_PER_WATCHER: Duration = Duration::from_micros(250);
/// How often a watcher asks for its turn while its caller's share of the full maps is in use.
const SHARE_POLL: Duration = Duration::from_millis(200);
/// The size limit of a batch, well below the 4 MiB default limit of gRPC clients. A single update may exceed it.
const MAX_BATCH_BYTES: usize = 1 << 20;

/// One client's stream of cluster map updates.
pub(super) struct Watcher {
    sender: Sender,
    mdm: Mdm,
    /// The client has been sent all cluster map updates up to this revision.
    sent: Revision,
    /// The earliest time for the next batch of cluster map updates.
    next_batch_at: Instant,
    /// Whether the client is an SDS, which gets snapshot tree changes without the batching delay.
    is_server: bool,
    /// The table of networks that the client was sent last.
    networks: Mutex<Option<Arc<NetworkTable>>>,
    _slot: OwnedSemaphorePermit,
    share: Permit,
}

/// Why a cluster map watch ends: a status for the client, or `None` to close the stream without one.
type StreamEnd = Option<Status>;

impl Watcher {
    pub(super) fn new(
        sender: Sender,
        mdm: Mdm,
        from: Revision,
        is_server: bool,
        (slot, share): (OwnedSemaphorePermit, Permit),
    ) -> Self {
        Self {
            sender,
            mdm,
            sent: from,
            next_batch_at: Instant::now(),
            is_server,
            networks: Mutex::default(),
            _slot: slot,
            share,
        }
    }

    /// Sends cluster map updates to one client until it disconnects or this MDM shuts down.
    pub(super) async fn run(mut self) {
        if let Err(Some(end)) = self.stream_updates().await {
            self.sender.end(end);
        }
    }

    async fn stream_updates(&mut self) -> Result<(), StreamEnd> {
        let shutdown = self.mdm.shutdown().clone();
        let mut members = self.mdm.group().members();
        let mut changes = self.mdm.feed().subscribe();
        if self.sent == Revision(0) {
            self.send_full_map(&members).await?;
        }
        let mut progress = tokio::time::interval(PROGRESS_EVERY);
        loop {
            self.catch_up().await?;
            tokio::select! {
                turned = changes.changed() => {
                    if turned.is_err() {
                        return Ok(());
                    }
                    self.delay_next_batch().await;
                },
                () = self.sender.queue.closed() => return Err(None),
                _ = progress.tick() => {
                    self.send_members(&mut members).await?;
                    self.mdm.check_map_is_current().map_err(Some)?;
                }
                // Forward the changed list of MDMs at once: if this MDM was removed, it will receive nothing further.
                changed = members.changed() => {
                    if changed.is_err() {
                        return Ok(());
                    }
                    self.send_members(&mut members).await?;
                }
                () = shutdown.cancelled() => {
                    // Before shutting down, send the list of MDMs, so that the map watcher knows where to resume.
                    drop(self.sender.queue.try_send(self.progress(&members.get_and_update())));
                    let what = "this MDM is shutting down; resume the watch of the cluster map on another MDM";
                    return Err(Some(Status::unavailable(what)));
                }
            }
        }
    }

    async fn delay_next_batch(&self) {
        tokio::select! {
            () = tokio::time::sleep_until(self.next_batch_at) => {}
            () = self.mdm.feed().urgent_after(self.sent), if self.is_server => {}
        }
    }

    async fn send_full_map(&mut self, members: &Watched<Members>) -> Result<(), StreamEnd> {
        // Clone the feed handle, so that the permit borrows the clone and `self` stays free for the calls below.
        let feed = self.mdm.feed().clone();
        // Send progress messages while the client waits its turn for a full map. Otherwise thousands of clients would
        // time out and queue again at another MDM.
        let send_progress = || self.send(self.progress(&members.get()));
        let turn = async {
            // Without a share, watchers that never read would each block the common queue for `STALL_TIMEOUT`.
            loop {
                match self.mdm.shares().full_maps.try_take(self.share.holder()) {
                    Some(share) => return Some((share, feed.acquire_full_map_permit().await?)),
                    None => tokio::time::sleep(SHARE_POLL).await,
                }
            }
        };
        let permit = wait_with_progress(PROGRESS_EVERY, turn, send_progress).await?;
        let _permit = permit.ok_or(None)?;
        let full = feed.full_map(self.mdm.group()).await;
        self.sent = full.revision;
        self.send(full.bytes.into()).await?;
        // Hold the permit that limits concurrent full cluster maps until this one has left the send queue.
        let queue = self.sender.queue.clone();
        self.with_stall_timeout(queue.reserve_many(MAX_QUEUED_REPLIES)).await.map(drop)
    }

    /// Sends the buffered cluster map updates after `sent`. Updates that arrive meanwhile go into the next batch.
    async fn catch_up(&mut self) -> Result<(), StreamEnd> {
        let queue = self.sender.queue.clone();
        let known = self.mdm.feed().newest_known();
        while known > self.sent {
            // Reserve a queue slot before reading the ring, so that all updates that arrive while the client is slow
            // form one batch.
            let slot = self.with_stall_timeout(queue.reserve()).await?;
            let updates = self.mdm.feed().after(self.sent, MAX_BATCH_BYTES).map_err(Some)?;
            let Some(newest) = updates.last().map(|update| update.revision) else { return Ok(()) };
            slot.send(Reply(updates.into_iter().map(|update| update.bytes).collect()));
            self.sent = newest;
            self.next_batch_at =
                Instant::now() + BATCH_INTERVAL + BATCH_INTERVAL_PER_WATCHER * self.mdm.feed().watchers();
        }
        Ok(())
    }

    async fn send_members(&self, members: &mut Watched<Members>) -> Result<(), StreamEnd> {
        let now = members.get_and_update();
        self.send(self.progress(&now)).await
    }

    fn progress(&self, members: &Members) -> Reply {
        let revision = self.sent.get();
        let mdms = members.apis.clone();
        let mdms_as_of = members.as_of;
        let reached = self.mdm.read_local(|state| state.recovery().log_point());
        let reached = HistoryPoint { revision: reached.revision.get(), leadership: reached.leadership.0 };
        let table = self.mdm.group().tls().networks().table();
        let before = self.networks.lock().unwrap_or_else(PoisonError::into_inner).replace(Arc::clone(&table));
        let networks = before.is_none_or(|before| !Arc::ptr_eq(&before, &table)).then(|| NetworkTable::clone(&table));
        encode(Event::Progress(WatchProgress { revision, mdms, mdms_as_of, networks }), Some(reached)).into()
    }

    async fn send(&self, reply: Reply) -> Result<(), StreamEnd> {
        self.with_stall_timeout(self.sender.queue.send(reply)).await
    }

    async fn with_stall_timeout<T, E>(&self, sending: impl Future<Output = Result<T, E>>) -> Result<T, StreamEnd> {
        tokio::select! {
            () = self.mdm.shutdown().cancelled() => Err(None),
            sent = tokio::time::timeout(STALL_TIMEOUT, sending) => match sent {
                Ok(sent) => sent.map_err(|_| None),
                Err(_) => {
                    let seconds = STALL_TIMEOUT.as_secs();
                    let what = format!("cluster map watch closed: nothing was read for {seconds} s; resume the watch");
                    Err(Some(grpc_error_status::overloaded(what, RETRY_MS)))
                }
            },
        }
    }
}

/// Awaits `permit`, calling `send_progress` every `interval` meanwhile to send the waiting client a progress message.
async fn wait_with_progress<T, Sent>(
    interval: Duration,
    permit: impl Future<Output = T>,
    mut send_progress: impl FnMut() -> Sent,
) -> Result<T, StreamEnd>
where
    Sent: Future<Output = Result<(), StreamEnd>>,
{
    let mut permit = std::pin::pin!(permit);
    loop {
        match tokio::time::timeout(interval, &mut permit).await {
            Ok(permit) => return Ok(permit),
            Err(_) => send_progress().await?,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_queued_watcher_gets_progress_messages_until_its_turn() {
        let interval = Duration::from_millis(1);
        let (sender, permit) = tokio::sync::oneshot::channel();
        let mut sender = Some(sender);
        let mut calls = 0;
        let send_progress = || {
            calls += 1;
            if calls == 3 {
                sender.take().unwrap().send("turn").unwrap();
            }
            std::future::ready(Ok(()))
        };
        assert!(matches!(wait_with_progress(interval, permit, send_progress).await, Ok(Ok("turn"))));
        let gone = wait_with_progress(interval, std::future::pending::<()>(), || std::future::ready(Err(None))).await;
        assert!(matches!(gone, Err(None)), "the client has disconnected");
    }
}
