//! The task that probes the paths in use, and ends the connections that must leave theirs.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use pflex_links::{Outcome, PathProbe, Paths, Placement, ROUND};
use pflex_proto::pb::{LinkState, PathReport};

use super::{Dialer, Networks, State};
use crate::{
    links::{Path, Silence},
    net::Endpoint,
};

/// A probe of a dead path holds a file descriptor for half a second, and a process may have only 1,024.
const MAX_IN_FLIGHT: usize = 256;
/// A peer is probed out of turn after a silence of this length, which exceeds a delayed ACK.
const STALLED_AFTER: Duration = Duration::from_millis(50);
/// How many connections to one peer are checked for that.
const MAX_CHECKED: usize = 16;
/// The routine rounds of all clients reach each server at most this often.
const CLIENT_ROUND_GAP: Duration = Duration::from_millis(1);
/// A process with one network rarely has another path to a peer.
const SINGLE_INTERVAL: Duration = Duration::from_secs(1);
/// A peer without a connection is probed for this long after the last attempt at one.
const PROBED_FOR: Duration = Duration::from_secs(10);
/// A younger connection stays on a path that works, which bounds the reconnects when its proper path is slow.
const MIN_AGE: Duration = Duration::from_secs(5);

type Due = (Endpoint, Arc<Path>, PathProbe);

impl Networks {
    /// Probes and moves connections until the future is dropped. It sleeps while no peer has several networks.
    pub async fn monitor(&self) {
        let _alone = self.0.monitor.lock().await;
        let mut in_flight = FuturesUnordered::new();
        let mut table = self.0.table.subscribe();
        let mut due = self.now();
        let mut is_needed = true;
        loop {
            tokio::select! {
                // Results come first: after a pause of this process, a tick would take them for missing.
                biased;
                Some((due, outcome)) = in_flight.next() => self.record(&due, outcome),
                _ = table.changed() => is_needed = true,
                () = tokio::time::sleep_until(self.0.started + due), if is_needed => {
                    for due in self.tick(MAX_IN_FLIGHT.saturating_sub(in_flight.len())) {
                        in_flight.push(send(due));
                    }
                    due = self.now() + ROUND;
                    is_needed = !self.state().routes.is_empty();
                }
            }
        }
    }

    fn tick(&self, room: usize) -> Vec<Due> {
        let now = self.now();
        let mut state = self.state();
        let State { routes, connections, own, clients, dialer, .. } = &mut *state;
        let mut active = Vec::from_iter(routes.iter_mut().filter(|(peer, route)| {
            connections.contains_key(*peer) || route.last_dialed.is_some_and(|at| now < at + PROBED_FOR)
        }));
        let shortest = if own.are_several() { ROUND } else { SINGLE_INTERVAL };
        // Without room for all, a different peer is first each time.
        let first = rand::random_range(0..active.len().max(1));
        active.rotate_left(first);
        let mut peers = Vec::new();
        let mut stalled = Vec::new();
        for (peer, route) in &active {
            let open = connections.get(*peer).into_iter().flat_map(BTreeMap::values).take(MAX_CHECKED);
            let silences = Vec::from_iter(open.filter_map(|it| Silence::of(it.descriptor)));
            stalled.push(silences.iter().any(|it| it.unacknowledged >= STALLED_AFTER));
            // A client that waits for replies sends nothing. Servers and MDMs always do.
            let quiet = silences.iter().map(|it| it.without_data).filter(|time| *time >= STALLED_AFTER).min();
            peers.push((&route.paths, quiet.filter(|_| *dialer == Dialer::Client).and_then(|it| now.checked_sub(it))));
        }
        let turns = Paths::turns(now, &peers, shortest.max(CLIENT_ROUND_GAP * *clients));
        let mut due = Vec::new();
        let mut avoided = BTreeMap::new();
        for (((peer, route), has_turn), is_stalled) in active.into_iter().zip(turns).zip(stalled) {
            let open = connections.get(peer).into_iter().flat_map(BTreeMap::values);
            let open = Vec::from_iter(open.filter_map(|it| Some((route.index_of(&it.via)?, it))));
            if due.len() < room {
                let is_due = has_turn || is_stalled;
                let probes = route.paths.tick(now, is_due, |path| open.iter().any(|(used, _)| *used == path));
                due.extend(probes.into_iter().map(|it| (peer.clone(), Arc::clone(&route.ways[it.path].0), it)));
            }
            for (path, connection) in open {
                match route.paths.placement(now, path, connection.lane) {
                    Placement::Faulty => connection.signal.raise(),
                    Placement::Misplaced if now > connection.opened + MIN_AGE => connection.signal.raise(),
                    Placement::Misplaced | Placement::Right => {}
                }
            }
            // The worst of a host's ports stands for its address.
            for (index, state, since) in route.paths.avoided(now) {
                let (path, local) = &route.ways[index];
                let worst = avoided.entry((path.endpoint().host().to_owned(), local.clone())).or_insert((state, since));
                *worst = (state.max(worst.0), since.min(worst.1));
            }
        }
        drop(state);
        let reports = avoided.into_iter().map(|((remote, local), (state, since))| PathReport {
            local,
            remote,
            state: LinkState::from(state).into(),
            for_ms: since.as_millis() as u64,
        });
        self.publish(reports.collect());
        due
    }

    fn record(&self, (peer, path, probe): &Due, outcome: Option<Outcome>) {
        let now = self.now();
        let mut state = self.state();
        // The peer's addresses may have changed since.
        let route = state.routes.get_mut(peer).filter(|route| route.ways.iter().any(|way| Arc::ptr_eq(&way.0, path)));
        if let Some((route, outcome)) = route.zip(outcome) {
            route.paths.record(now, *probe, outcome);
        }
    }

    fn publish(&self, avoided: Vec<PathReport>) {
        self.0.avoided.send_if_modified(|before| {
            let lacks = |paths: &[PathReport], path: &PathReport| paths.iter().all(|other| other.remote != path.remote);
            for path in avoided.iter().filter(|path| path.state() != LinkState::Ok && lacks(before, path)) {
                tracing::warn!(peer = path.remote, state = ?path.state(), "a network path fails; using another network");
            }
            for path in before.iter().filter(|path| lacks(&avoided, path)) {
                tracing::info!(peer = path.remote, "a network path is no longer avoided");
            }
            std::mem::replace(before, avoided) != *before
        });
    }
}

async fn send(due: Due) -> (Due, Option<Outcome>) {
    let outcome = due.1.probe(due.2.is_large).await;
    (due, outcome)
}
