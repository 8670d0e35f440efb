//! Feeds flow control, progress reports, the pacer, the recall of grants and the search for stalled PGs with what the
//! event loop sees.

use std::time::Duration;

use pflex_common::clock::MonotonicTime;
use pflex_proto::{health::MAX_STALLED_PGS, ids::PgId, internal_volume::is_internal, pb::StalledPg};

use super::Worker;
use crate::{
    planted_bugs,
    replication::Event,
    worker::{
        io::{pending_requests::PendingRequest, stalled_pgs::SCAN_INTERVAL},
        peers::progress::Inbox,
    },
};

impl Worker {
    /// Lets the connections read more data if the disk has caught up. Runs in every loop iteration.
    pub(super) fn renew_credit(&mut self) {
        if !self.store.is_backlogged() {
            self.connections.renew_credit(!self.held.peers.has_capacity());
        }
        self.connections.grant_credit();
    }

    /// Counts a successful request as an application's, or as background work.
    pub(super) fn record_load(&mut self, request: &PendingRequest) {
        self.requests.stalled.on_answer(request.pg);
        // The writes of a volume move name no volume of the map.
        if self.env.map.volumes.get(&request.volume).is_none_or(|volume| is_internal(&volume.name)) {
            self.remote_jobs.record(request.connection);
        } else {
            self.env.pacer.record(request.data_bytes(), MonotonicTime::now().since(request.admitted_at));
        }
    }

    /// Must precede the cores' tick, which judges the peers by their progress.
    pub(super) fn tick_load_control(&mut self, clock: MonotonicTime) {
        self.report_stalled_pgs(clock);
        let space = self.tick_erasure();
        let Self { env, store, links, connections, held, digest_reads, .. } = self;
        let now = env.time();
        // Credit that waits for this device must not lapse, or its queues would grow.
        if !store.is_backlogged() && held.clients.has_capacity() {
            connections.tick();
        }
        let oldest_read = digest_reads.oldest_unanswered();
        let is_held = |link| held.peers.holds(link);
        let inbox = Inbox { holds_frames_of: is_held, is_blocked: !held.peers.has_capacity() };
        if !planted_bugs::has_no_flow_control() {
            self.pgs.leases_mut().progress =
                self.progress.tick(now, (store, oldest_read), links, connections, &inbox, space);
        }
        let cluster_time = env.log_time.now(clock).map_or(clock.since_boot(), |time| Duration::from_millis(time.0));
        env.pacer.tick(now, cluster_time, self.resync.is_rescuing(now));
        self.remote_jobs.tick(connections, env.pacer.is_paused());
        self.pgs.extend(store.grants_to_recall().map(|pg| (pg, Event::RecallGrant)));
    }

    fn report_stalled_pgs(&mut self, clock: MonotonicTime) {
        let Self { env, pgs, requests, .. } = self;
        if !requests.stalled.is_due(env.time()) {
            return;
        }
        let serves = |pg: PgId| pgs.get(&pg).is_some_and(|replica| replica.core.is_serving());
        // A recovery and a forced promotion stop PGs on purpose, and have findings of their own.
        let pool = env.pool().filter(|_| !env.map.recovering);
        let should_serve = |pg: PgId| pool.is_some_and(|pool| pool.frozen.iter().all(|(index, _)| *index != pg.index));
        let own = env.map.pgs_led_by(env.own.device);
        let closed = own.filter(|pg| !serves(*pg) && should_serve(*pg));
        let waiting = requests.pending().matching(|request| clock.since(request.admitted_at) >= SCAN_INTERVAL);
        let stalled = requests.stalled.scan(env.time(), closed.chain(waiting.into_iter().map(|(_, pg)| pg)));
        let row = |pg: PgId| StalledPg { device_id: env.own.device.0, pg: Some(pg.into()), serving: serves(pg) };
        *env.counters.stalled_pgs() = stalled.take(MAX_STALLED_PGS).map(row).collect();
    }
}
