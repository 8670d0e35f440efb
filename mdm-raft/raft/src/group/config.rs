//! The configuration of an MDM's Raft member: identity, listen address, and openraft's settings.

use std::{net::SocketAddr, time::Duration};

use openraft::SnapshotPolicy;
use pflex_common::net::TlsContext;
use pflex_proto::ids::{ClusterId, MdmId};

use super::{propose::MAX_PROPOSALS, silence::Silence};
use crate::{fatal::FatalHook, network::fault_injection::FaultInjector};

const HEARTBEAT_MS: u64 = 100;
/// openraft waits for a leader lease, as long as the maximum election timeout, before the election timeout starts. So a
/// frozen leader is replaced 800 to 1,000 ms after its last heartbeat. Timeouts of 500 to 800 ms measured up to 1.6 s,
/// which leaves too little time for the retries of a client that must be served within 2 s.
const ELECTION_MIN_MS: u64 = 300;
const ELECTION_MAX_MS: u64 = 500;
/// A leader that lost its quorum falls silent for this long at a time, so that its followers may elect. Must be above
/// twice the longest election timeout.
const QUORUM_LOSS_PROBE_MS: u64 = 2_000;
/// How long an early election waits for a voter that is slow to answer or to notice the leader's death.
const PEER_WAIT_MS: u64 = 50;
const INSTALL_SNAPSHOT_MS: u64 = 10 * 60 * 1_000;
/// Raft log entries between two Raft snapshots. A snapshot flushes every RocksDB table, which a busy cluster should not
/// do every second. The price is a longer log: startup verifies all of it, but applies only what `state.db` lacks.
const SNAPSHOT_AFTER_ENTRIES: u64 = 50_000;
/// Maximum number of entries kept in the log although a Raft snapshot covers them.
const KEPT_ENTRIES: u64 = 5_000;
/// Capacity of openraft's request queue. `MAX_PROPOSALS` is the tighter limit.
const API_QUEUE: u64 = 8_192;

/// The configuration of one Raft member.
#[derive(Clone, Debug)]
pub struct GroupConfig {
    /// The cluster id that the MDM's store must have, or it is not opened.
    pub cluster: ClusterId,
    /// The MDM id that the store must have, or it is not opened.
    pub node: MdmId,
    /// The address on which this MDM listens for its Raft peers.
    pub listen: SocketAddr,
    /// The addresses on which it listens instead, if it has several networks.
    pub listen_on_all: Vec<SocketAddr>,
    /// The TLS context of the Raft port and of connections to peers.
    pub tls: TlsContext,
    /// Raft log entries between two Raft snapshots. Up to half as many stay in the log for members that lag a little.
    pub snapshot_after: u64,
    /// The maximum number of Raft proposals that this MDM has in flight.
    pub proposals: usize,
    /// How long a Raft proposal waits while nothing commits, after which its outcome is unknown.
    pub propose_timeout: Duration,
    /// Timeout of a linearizable read.
    pub read_timeout: Duration,
    /// Called when the MDM's Raft log or state store fails fatally.
    pub fatal: FatalHook,
    /// The hooks with which tests inject faults into this MDM's Raft member.
    pub fault_injector: FaultInjector,
    /// Added to the election timeouts, by tests whose leader must outlast a stall of the machine.
    pub extra_election_ms: u64,
}

impl GroupConfig {
    /// Returns a Raft member's configuration with the default limits and timeouts.
    pub fn new(cluster: ClusterId, node: MdmId, listen: SocketAddr, tls: &TlsContext) -> Self {
        Self {
            cluster,
            node,
            listen,
            listen_on_all: Vec::new(),
            tls: tls.clone(),
            snapshot_after: SNAPSHOT_AFTER_ENTRIES,
            proposals: MAX_PROPOSALS,
            propose_timeout: Duration::from_secs(5),
            read_timeout: Duration::from_secs(2),
            fatal: FatalHook::default(),
            fault_injector: FaultInjector::default(),
            extra_election_ms: 0,
        }
    }

    pub(super) const fn peer_wait(&self) -> Duration {
        Duration::from_millis(PEER_WAIT_MS + self.extra_election_ms / 10)
    }

    pub(super) const fn silence(&self) -> Silence {
        let extra = 2 * self.extra_election_ms;
        Silence {
            after: Duration::from_millis(ELECTION_MAX_MS + ELECTION_MIN_MS + extra),
            period: Duration::from_millis(QUORUM_LOSS_PROBE_MS + extra),
        }
    }

    pub(super) fn openraft(&self) -> Result<openraft::Config, openraft::ConfigError> {
        let kept = KEPT_ENTRIES.min(self.snapshot_after / 2);
        let config = openraft::Config {
            cluster_name: self.cluster.to_string(),
            heartbeat_interval: HEARTBEAT_MS,
            election_timeout_min: ELECTION_MIN_MS + self.extra_election_ms,
            election_timeout_max: ELECTION_MAX_MS + self.extra_election_ms,
            enable_pre_vote: Some(true),
            // `silence` does this instead.
            quorum_loss_probe_interval: None,
            // A restarted leader must win a new election, because it may have lost its commit index, which is not
            // synced to disk.
            enable_leader_restore: Some(false),
            install_snapshot_timeout: INSTALL_SNAPSHOT_MS,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.snapshot_after),
            max_in_snapshot_log_to_keep: kept,
            purge_batch_size: (kept / 4).max(1),
            api_channel_size: Some(API_QUEUE),
            // A follower's host may be rolled back to an earlier disk image while the leader runs. The leader then
            // resends the Raft log.
            allow_log_reversion: Some(true),
            // Retry delays for an unreachable Raft peer: short for a quick catch-up, longer if it stays down.
            backoff: Some("50ms ..500ms".into()),
            ..openraft::Config::default()
        };
        config.validate()
    }
}
