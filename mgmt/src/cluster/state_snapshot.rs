//! One poll of the whole cluster's state, for the console's overview page and the alert rules.

use std::sync::Arc;

use pflex_admin::mdm_read;
use pflex_common::{
    map::{ClusterMap, VolumeCounts},
    mdm::MdmError,
};
use pflex_proto::pb::{
    ClusterStatus, ClusterStatusRequest, Domain, Event, FaultSetRow, ListEventsRequest, ListRebuildsRequest,
    ListRequest, PoolRow, RebuildRow, SdcRow, SdsRow,
};

use super::{Caller, Certificates, Offsite, VolumeMove, recent_events, volume_moves};
use crate::formatting;

/// Number of recent cluster events shown on the console's overview page.
const RECENT_EVENTS: usize = 12;
/// Number of warning and critical events marked on the overview's charts.
const RECENT_WARNINGS: u32 = 50;

/// The cluster's state as read from the MDM leader in one poll.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterPoll {
    pub(crate) status: ClusterStatus,
    pub(crate) domains: Vec<Domain>,
    pub(crate) fault_sets: Vec<FaultSetRow>,
    pub(crate) pools: Vec<PoolRow>,
    pub(crate) servers: Vec<SdsRow>,
    pub(crate) clients: Vec<SdcRow>,
    pub(crate) rebuilds: Vec<RebuildRow>,
    pub(crate) moves: Vec<VolumeMove>,
    pub(crate) offsite: Arc<Offsite>,
    /// The most recent cluster events, oldest first.
    pub(crate) events: Vec<Event>,
    /// The most recent warning and critical events, oldest first, from further back than `events`.
    pub(crate) warnings: Vec<Event>,
    /// Number of volumes, clones included.
    pub(crate) volumes: usize,
    pub(crate) snapshots: usize,
    /// Whether the cluster map has arrived; until then `volumes` and `snapshots` are unknown.
    pub(crate) has_map: bool,
    /// The cluster map, whose tables are shared and not copied; empty until it has arrived.
    pub(crate) map: ClusterMap,
    /// The first record of the IO token audit log that breaks its hash chain; 0 if the chain is intact.
    pub(crate) audit_broken_at: u64,
    pub(crate) certificates: Certificates,
    /// When the cluster's state was polled from the MDM leader, by the console's wall clock.
    pub(crate) taken_at_ms: u64,
}

impl ClusterPoll {
    /// Reads the cluster's current state from the MDM leader, for the console's pages and alerts.
    pub(crate) async fn fetch(caller: &Caller, previous: Option<Arc<Self>>) -> Result<Self, MdmError> {
        let all = ListRequest::default;
        let events = ListEventsRequest { limit: recent_events::WINDOW, ..Default::default() };
        let warnings =
            ListEventsRequest { least_severity: "warning".to_owned(), limit: RECENT_WARNINGS, ..Default::default() };
        let rebuilds = ListRebuildsRequest { unfinished: true, ..Default::default() };
        // The cluster status is read after these lists, so that the health shown is never older than the lists that
        // explain it.
        let domains = mdm_read!(caller, Admin.list_domains(all()))?.domains;
        let fault_sets = mdm_read!(caller, Topology.list_fault_sets(all()))?.fault_sets;
        let pools = mdm_read!(caller, Admin.list_pools(all()))?.pools;
        let servers = mdm_read!(caller, Admin.list_sds(all()))?.sds;
        let clients = mdm_read!(caller, Admin.list_sdcs(all()))?.sdcs;
        let rebuilds = mdm_read!(caller, Work.list_rebuilds(rebuilds))?.rebuilds;
        let events = mdm_read!(caller, Insight.events(events))?.events;
        let events = recent_events::update(previous.as_ref().map_or(&[], |poll| &poll.events), events, RECENT_EVENTS);
        let warnings = mdm_read!(caller, Insight.events(warnings))?.events;
        let status = mdm_read!(caller, Cluster.status(ClusterStatusRequest::default()))?;
        let taken_at_ms = formatting::now_ms();
        Ok(Self {
            status,
            domains,
            fault_sets,
            pools,
            servers,
            clients,
            rebuilds,
            events,
            warnings,
            taken_at_ms,
            ..Self::default()
        })
    }

    /// Adds the running volume moves, whose rates continue from the `previous` poll.
    pub(crate) async fn fetch_moves(&mut self, caller: &Caller, previous: Option<Arc<Self>>) {
        let previous = previous.as_ref().map_or(&[][..], |poll| &poll.moves);
        self.moves = volume_moves::fetch(caller, previous, self.taken_at_ms).await;
    }

    /// Adds the state of backups and replications, or keeps that of the `previous` poll if it cannot be read.
    pub(crate) async fn fetch_offsite(&mut self, caller: &Caller, previous: Option<Arc<Self>>) {
        let previous = previous.map(|poll| Arc::clone(&poll.offsite));
        self.offsite = Offsite::fetch(caller, previous.as_deref()).await.map(Arc::new).or(previous).unwrap_or_default();
    }

    /// Counts what only the cluster map shows: volumes and snapshots.
    pub(crate) fn count_from_map(&mut self, map: &ClusterMap) {
        VolumeCounts { volumes: self.volumes, snapshots: self.snapshots } = map.volumes.counts();
        self.has_map = true;
        self.map = map.clone();
    }

    /// Replaces the status with that of an MDM that does not lead. Only a leader knows the space in use, so its last
    /// figures are kept.
    pub(crate) fn with_stale_status(self, status: ClusterStatus) -> Self {
        let ClusterStatus { used_bytes, writable_bytes, .. } = self.status;
        Self { status: ClusterStatus { used_bytes, writable_bytes, ..status }, ..self }
    }

    /// Returns the cluster's health: `ok`, `degraded` or `critical`.
    pub(crate) fn health(&self) -> &str {
        &self.status.health
    }
}

/// Whether a client's volumes can be used. An NVMe host has no daemon that could be down.
pub(crate) fn is_serving(client: &SdcRow) -> bool {
    client.status == "ACTIVE" || client.sdc.as_ref().and_then(|sdc| sdc.nvme).is_some_and(|role| role.is_host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_space_in_use_outlasts_the_leader() {
        let status = ClusterStatus { used_bytes: 7, writable_bytes: Some(3), ..Default::default() };
        let stale = ClusterStatus { health: "critical".into(), ..Default::default() };
        let poll = ClusterPoll { status, ..Default::default() }.with_stale_status(stale);
        assert_eq!((poll.health(), poll.status.used_bytes, poll.status.writable_bytes), ("critical", 7, Some(3)));
    }
}
