//! The hosts and controllers of a gateway, and its listeners.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use pflex_common::net::ConnectionSlots;
use pflex_proto::{
    nvme::MAX_REFUSALS,
    pb::{GatewayAssignment, GatewayHost, HostRefusal},
};
use tokio::{net::TcpListener, sync::watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::{debug, warn};

use super::{controller::Controller, queue};
use crate::daemon::HostClients;

/// Connections that are not authenticated, including those of discovery. One more evicts an older one.
const MAX_UNAUTHENTICATED: usize = 1_024;
/// Controllers of one host. One more ends the oldest, which the host has probably abandoned.
const MAX_CONTROLLERS: usize = 4;
/// Each gateway has its own range of this many controller ids.
const CONTROLLER_IDS: u16 = 1_000;
/// How long after the last poll the assignment counts as current. Outlasts an election.
const MAX_ASSIGNMENT_AGE: Duration = Duration::from_secs(10);
/// How long an orderly disconnect is reported: until the leader has heard from the host's other gateways, or given up.
const DISCONNECT_NEWS: Duration = Duration::from_secs(8);
/// How long a refusal is reported, unless the host's networks change or it connects. Long enough to look it up.
const REFUSAL_NEWS: Duration = Duration::from_secs(600);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// An NVMe target, from when a client becomes a gateway until its address changes or it stops.
pub(crate) struct Target {
    pub(super) clients: HostClients,
    pub(super) busy_poll: Duration,
    /// Changes when a discovery notice is due.
    pub(super) gateways: watch::Sender<()>,
    /// Cancelled to move all hosts to other gateways.
    pub(super) draining: CancellationToken,
    ended: CancellationToken,
    connections: TaskTracker,
    index: u16,
    directory: Mutex<Directory>,
}

#[derive(Default)]
struct Directory {
    assignment: Arc<GatewayAssignment>,
    /// When the gateway sent the last poll that the MDMs answered.
    polled_at: Option<Instant>,
    /// By NQN.
    hosts: HashMap<String, Host>,
    last_controller: u16,
}

#[derive(Default)]
struct Host {
    description: watch::Sender<Arc<GatewayHost>>,
    /// The authenticated controllers, oldest first.
    controllers: Vec<Arc<Controller>>,
    /// Set when it shuts down a controller, until it connects one.
    disconnect: Option<Disconnect>,
    /// When and why it was last refused for its address or subsystem.
    refusal: Option<(Instant, String)>,
}

/// An orderly disconnect. Time without the MDMs does not age it.
#[derive(Clone, Copy)]
struct Disconnect {
    at: Instant,
    /// When the MDMs first answered a poll that was sent after it.
    reported_at: Option<Instant>,
}

impl Disconnect {
    fn note_poll(&mut self, sent: Option<Instant>, now: Instant) {
        self.reported_at = self.reported_at.or((sent > Some(self.at)).then_some(now));
    }

    fn is_news(self, last_poll: Option<Instant>) -> bool {
        self.reported_at.zip(last_poll).is_none_or(|(at, poll)| poll.saturating_duration_since(at) < DISCONNECT_NEWS)
    }
}

impl Target {
    pub(crate) fn new(clients: HostClients, index: u16, busy_poll: Duration) -> Arc<Self> {
        let (draining, ended, gateways) = Default::default();
        // A restarted gateway should not repeat ids that a host still knows.
        let directory =
            Mutex::new(Directory { last_controller: rand::random_range(0..CONTROLLER_IDS), ..Default::default() });
        Arc::new(Self {
            clients,
            busy_poll,
            gateways,
            draining,
            ended,
            connections: TaskTracker::new(),
            index,
            directory,
        })
    }

    /// Accepts connections until the target stops. Every listener serves both discovery and IO.
    pub(crate) fn listen(self: &Arc<Self>, listener: TcpListener) {
        let target = Arc::clone(self);
        let slots = ConnectionSlots::new(MAX_UNAUTHENTICATED);
        self.connections.spawn(async move {
            while let Some(accepted) = target.draining.run_until_cancelled(listener.accept()).await {
                let Ok((stream, peer)) = accepted.inspect_err(|error| warn!(%error, "cannot accept NVMe connections"))
                else {
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                };
                let Some(slot) = slots.acquire(peer.ip().to_canonical()) else { continue };
                let served = queue::serve(Arc::clone(&target), stream, slot);
                target.connections.spawn(async move {
                    match served.await {
                        Ok(()) => {}
                        Err(queue::Error::Socket(error)) => debug!(%peer, %error, "an NVMe connection ended"),
                        Err(error) => warn!(%peer, %error, "closing an NVMe connection"),
                    }
                });
            }
        });
    }

    /// Moves the hosts to other gateways, and closes all connections.
    pub(crate) async fn stop(&self) {
        self.draining.cancel();
        let controllers: Vec<_> = self.directory().hosts.values().flat_map(|host| host.controllers.clone()).collect();
        futures::future::join_all(controllers.iter().map(|controller| controller.ended.cancelled())).await;
        self.ended.cancel();
        self.connections.close();
        self.connections.wait().await;
    }

    /// Applies the MDMs' list of hosts. The controllers of a removed host end.
    pub(crate) fn update(&self, assignment: Arc<GatewayAssignment>, polled_at: Option<Instant>) {
        let mut directory = self.directory();
        let mut known = std::mem::take(&mut directory.hosts);
        for new in &assignment.hosts {
            let host = known.remove(&new.nqn).filter(|host| host.description.borrow().id == new.id);
            let mut host = host.unwrap_or_default();
            host.disconnect.iter_mut().for_each(|it| it.note_poll(polled_at, Instant::now()));
            host.refusal.take_if(|_| host.description.borrow().networks != new.networks);
            if **host.description.borrow() != *new {
                host.description.send_replace(Arc::new(new.clone()));
            }
            directory.hosts.insert(new.nqn.clone(), host);
        }
        // A host tries once to connect after a notice, so a gateway is announced again when it begins to listen.
        let old = &directory.assignment;
        let has_begun = assignment.listening_gateways.iter().any(|id| !old.listening_gateways.contains(id));
        let has_moved = assignment.gateways.iter().map(|it| &it.address).ne(old.gateways.iter().map(|it| &it.address));
        if has_begun || has_moved {
            self.gateways.send_replace(());
        }
        directory.assignment = assignment;
        directory.polled_at = polled_at;
    }

    pub(super) fn is_up_to_date(&self) -> bool {
        self.directory().polled_at.is_some_and(|at| at.elapsed() < MAX_ASSIGNMENT_AGE)
    }

    /// Returns the ids of the hosts that have a controller.
    pub(crate) fn connected_hosts(&self) -> Vec<u32> {
        let directory = self.directory();
        let connected = directory.hosts.values().filter(|host| !host.controllers.is_empty());
        connected.map(|host| host.description.borrow().id).collect()
    }

    /// Returns the hosts that have just shut down their last controller.
    pub(crate) fn disconnected_hosts(&self) -> Vec<u32> {
        let directory = self.directory();
        let is_news = |it: Disconnect| it.is_news(directory.polled_at);
        let hosts =
            directory.hosts.values().filter(|host| host.controllers.is_empty() && host.disconnect.is_some_and(is_news));
        hosts.map(|host| host.description.borrow().id).collect()
    }

    /// Returns the hosts that were recently refused for their address or subsystem.
    pub(crate) fn refusals(&self) -> Vec<HostRefusal> {
        let refusal = |host: &Host| {
            let (_, why) = host.refusal.as_ref().filter(|(at, _)| at.elapsed() < REFUSAL_NEWS)?;
            Some(HostRefusal { host_id: host.description.borrow().id, why: why.clone() })
        };
        self.directory().hosts.values().filter_map(refusal).take(MAX_REFUSALS).collect()
    }

    pub(super) fn note_refusal(&self, host_nqn: &str, why: &str) {
        if let Some(host) = self.directory().hosts.get_mut(host_nqn) {
            host.refusal = Some((Instant::now(), why.to_owned()));
        }
    }

    pub(super) fn assignment(&self) -> Arc<GatewayAssignment> {
        Arc::clone(&self.directory().assignment)
    }

    /// Creates a controller that IO queues cannot find yet. `None` if there is no such host.
    pub(super) fn new_controller(&self, host_nqn: &str) -> Option<Arc<Controller>> {
        let Directory { hosts, last_controller, .. } = &mut *self.directory();
        let host = hosts.get(host_nqn)?;
        let mut ids = std::iter::repeat_with(|| {
            *last_controller = *last_controller % CONTROLLER_IDS + 1;
            self.index * CONTROLLER_IDS + *last_controller
        });
        let id = ids.find(|id| host.controllers.iter().all(|other| other.id != *id))?;
        Some(Arc::new(Controller::new(id, host.description.subscribe(), self.ended.child_token())))
    }

    pub(super) fn add_controller(&self, controller: &Arc<Controller>) {
        let mut directory = self.directory();
        let Some(Host { controllers, disconnect, refusal, .. }) = directory.hosts.get_mut(&controller.host().nqn)
        else {
            return;
        };
        *disconnect = None;
        *refusal = None;
        let is_full = controllers.len() >= MAX_CONTROLLERS;
        if let Some(old) = controllers.iter().position(|other| other.id == controller.id).or(is_full.then_some(0)) {
            controllers.remove(old).ended.cancel();
        }
        controllers.push(Arc::clone(controller));
    }

    pub(super) fn remove_controller(&self, controller: &Arc<Controller>) {
        if let Some(host) = self.directory().hosts.get_mut(&controller.host().nqn) {
            host.controllers.retain(|other| !Arc::ptr_eq(other, controller));
            if controller.is_shut_down() {
                host.disconnect = Some(Disconnect { at: Instant::now(), reported_at: None });
            }
        }
    }

    pub(super) fn find_controller(&self, host_nqn: &str, id: u16) -> Option<Arc<Controller>> {
        self.directory().hosts.get(host_nqn)?.controllers.iter().find(|controller| controller.id == id).cloned()
    }

    fn directory(&self) -> MutexGuard<'_, Directory> {
        self.directory.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disconnect_during_an_outage_of_the_mdms_is_still_news_after_it() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut disconnect = Disconnect { at: at(1), reported_at: None };
        let news = [0, 60, 65, 70].map(|sent| {
            disconnect.note_poll(Some(at(sent)), at(sent + 1));
            disconnect.is_news(Some(at(sent)))
        });
        assert_eq!(news, [true, true, true, false]);
    }
}
