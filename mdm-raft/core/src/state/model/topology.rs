//! Domains, pools, fault sets, SDSs, devices and SDCs.

use std::collections::BTreeMap;

use pflex_erasure::Scheme;
use pflex_proto::{
    ids::{
        ByteCount, DeviceId, DeviceUuid, DomainId, FaultSetId, Incarnation, LogTime, NodeId, PgIndex, PoolId,
        ProcessId, Revision, SdcId, SdsId,
    },
    pb::Compression,
    rebuild_policy::RebuildPolicy,
};

use super::{Component, DeviceFaults, FailureHistory, Moment, PoolScrub};
use crate::placement::FaultDomain;

/// A protection domain: a set of SDSs and pools that shares nothing with other domains.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Domain {
    /// The protection domain's id.
    pub id: DomainId,
    /// The protection domain's unique name.
    pub name: String,
}

/// SDSs that fail together. Created explicitly or by the first SDS that names it, and kept until it is deleted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FaultSet {
    /// The fault set's id.
    pub id: FaultSetId,
    /// The protection domain that the fault set belongs to.
    pub domain: DomainId,
    /// The fault set's name, unique in the cluster.
    pub name: String,
}

/// When a write is acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WritePolicy {
    /// When the write is durable on every in-sync replica.
    Sync,
    /// When every in-sync replica has the write in memory.
    Writeback,
}

/// A storage pool.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pool {
    /// The pool's id.
    pub id: PoolId,
    /// The protection domain that the pool belongs to.
    pub domain: DomainId,
    /// The pool's name, unique in the cluster because volumes name only their pool.
    pub name: String,
    /// Number of replicas that the pool keeps of each chunk; m+1 in a coded pool.
    pub copies: u32,
    /// The scheme of a coded pool, fixed at creation; `None` for a replicated pool.
    pub erasure: Option<Scheme>,
    /// How a coded pool compresses new stripes.
    pub compression: Compression,
    /// Writes wait in a PG with fewer in-sync replicas (safety rule S29). From 1 to `copies`.
    pub min_in_sync: u32,
    /// Number of placement groups (PGs): a power of two that can only double (safety rule S25).
    pub pg_count: u32,
    /// The pool's PG count at creation, which a device's store without PG split support uses.
    pub first_pg_count: u32,
    /// The leader splits the PGs as the pool grows. Not set where the count was chosen, or may have been: releases up
    /// to 0.4.0 did not record that, and a split cannot be undone.
    pub automatic_pgs: bool,
    /// When a write to the pool is acknowledged: once durable, or once in the replicas' memory.
    pub write_policy: WritePolicy,
    /// The pool has had a volume. Until then its PGs are empty and are placed again whenever a device is added.
    pub used: bool,
    /// PGs with a pending forced promotion. No IO tokens are issued for the pool meanwhile (safety rule S12).
    pub frozen: BTreeMap<PgIndex, Freeze>,
    /// The pool's resync rate limits and spare space.
    pub rebuild: RebuildPolicy,
    /// The pool's latest scrub, if any.
    pub scrub: Option<PoolScrub>,
    /// An operator cancelled the rebalance. None starts automatically until one is requested or a device is added.
    pub rebalance_cancelled: bool,
    /// The pool's own fullness thresholds.
    pub thresholds: Thresholds,
    /// The latest capacity warning; `None` while the pool has enough free space.
    pub fullness: Option<FullnessWarning>,
    /// The last reported reason why missing replicas cannot be rebuilt; `None` while they can.
    pub placement_problem: Option<PlacementProblem>,
}

/// The fullness, in percent, at which a pool is reported. In a pool's row, 0 stands for the cluster's setting.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Thresholds {
    /// From this level on the pool is filling up.
    pub filling: u32,
    /// From this level on the pool is nearly full, and the cluster degraded.
    pub nearly_full: u32,
}

/// What a pool lacks to rebuild its missing replicas. Informational only.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PlacementProblem {
    /// To rebuild its missing replicas, the pool lacks another fault domain with a device in service.
    NoFaultDomain = 1,
    /// To rebuild its missing replicas, the pool lacks free space on an eligible device.
    NoSpace = 2,
}

impl PlacementProblem {
    /// Decodes the number used in rows and commands. Returns `None` if nothing is lacking or the value is from a later
    /// version.
    pub const fn from_code(number: u32) -> Option<Self> {
        match number {
            1 => Some(Self::NoFaultDomain),
            2 => Some(Self::NoSpace),
            _ => None,
        }
    }
}

/// A capacity warning for a pool.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FullnessWarning {
    /// The level of the pool's capacity warning.
    pub stage: Fullness,
    /// Utilisation of the pool's device that will fill up first.
    pub percent: u32,
    /// The pool's device that will fill up first.
    pub device: DeviceId,
    /// Bytes of new data that can be written to the pool before its first device is full.
    pub writable: ByteCount,
}

/// A pool's capacity warning level. Informational only.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Fullness {
    /// The pool is filling up: more devices should be planned.
    Filling = 1,
    /// The pool is nearly full: more devices should be added.
    NearlyFull = 2,
    /// The pool is full: writes that need new space fail on at least one device.
    Full = 3,
}

impl Fullness {
    /// Decodes the number used in rows and commands. Returns `None` if there is no warning or the value is from a later
    /// version.
    pub const fn from_code(stage: u32) -> Option<Self> {
        match stage {
            1 => Some(Self::Filling),
            2 => Some(Self::NearlyFull),
            3 => Some(Self::Full),
            _ => None,
        }
    }
}

impl Pool {
    /// Returns whether the pool's PGs have been split (safety rule S25). A process without PG split support would then
    /// use the wrong PGs.
    pub const fn is_split(&self) -> bool {
        self.pg_count > self.first_pg_count
    }
}

/// A pending forced promotion. The PG stays without a primary until the promotion is committed or cancelled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Freeze {
    /// The device whose out-of-sync replica the pending forced promotion makes the PG's primary.
    pub device: DeviceId,
    /// Revision at which the PG's forced promotion became pending.
    pub at: Revision,
}

/// A process's `host:port` for each kind of traffic; empty for those that it does not serve.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[allow(missing_docs, reason = "the names of the planes")]
pub struct Addresses {
    pub data: String,
    pub control: String,
    pub management: String,
    pub raft: String,
    pub api: String,
    pub nbd: String,
}

/// What a component's process registered with the MDM at its last start.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Registration {
    /// The id of the component's registered process, which is new at every start.
    pub process: ProcessId,
    /// The addresses that the component's registered process listens on.
    pub addresses: Addresses,
    /// The version of the binary that the component's registered process runs.
    pub version: String,
    /// When the component's process registered, by the MDM leader's wall clock, for display.
    pub at_wall_ms: u64,
    /// Number of times that the component's process has started so far.
    pub count: u64,
    /// The name of the host that the component's registered process runs on.
    pub host_name: String,
    /// The registered process's build supports PG splits (safety rule S25).
    pub supports_pg_split: bool,
    /// The process's build supports volume layers (snapshots).
    pub supports_layers: bool,
    /// The process's addresses if it has several networks, each as `HOST` or `HOST=USE`.
    pub networks: Vec<String>,
}

impl Registration {
    /// Returns whether a restore from backup invalidated this registration. The process must register again before any
    /// other request (safety rule S19).
    pub fn is_void(&self) -> bool {
        self.process == ProcessId::default()
    }

    /// Returns whether the process is registered and lacks PG split support (safety rule S25).
    pub fn lacks_split_support(&self) -> bool {
        !self.supports_pg_split && !self.is_void()
    }

    /// Returns whether the process is registered and lacks support for volume layers, so that it would overwrite
    /// snapshots.
    pub fn lacks_layer_support(&self) -> bool {
        !self.supports_layers && !self.is_void()
    }
}

/// One entry in a component's registration history.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HistoryRow {
    /// The cluster component whose registration history this entry belongs to.
    pub component: Component,
    /// What the component's process registered at one of its starts.
    pub registration: Registration,
}

/// A storage data server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Sds {
    /// The server's id.
    pub id: SdsId,
    /// The server's unique name.
    pub name: String,
    /// The protection domain that the server belongs to.
    pub domain: DomainId,
    /// The server's fault set, if any.
    pub fault_set: Option<FaultSetId>,
    /// What the server's process registered at its latest start; `None` before the first.
    pub registration: Option<Registration>,
    /// Whether failure detection considers the server's registered process alive.
    pub alive: bool,
    /// The name under which the process last registered, if the SDS was renamed since. The process knows no other name,
    /// so this one stays reserved.
    pub former_name: Option<String>,
    /// The SDS has not registered since the cluster was restored from a backup (safety rule S19).
    pub awaited: bool,
    /// The leader has proof that the registered process has ended (safety rule S8), so its read leases need not be
    /// waited for.
    pub proven_dead: bool,
    /// When the SDS entered maintenance mode; `None` if it is not in maintenance.
    pub maintenance: Option<Moment>,
    /// When protected maintenance was requested; `None` once it has ended. All replicas move away before `maintenance`
    /// is set.
    pub protected: Option<Moment>,
    /// The node that the server was last seen on. The catalogs have it, so the id outlives the MDMs.
    pub node: Option<NodeId>,
}

impl Sds {
    /// Returns the server's fault domain, which no two replicas of a PG may share.
    pub fn fault_domain(&self) -> FaultDomain {
        self.fault_set.map_or(FaultDomain::Sds(self.id), FaultDomain::Set)
    }

    /// Returns whether the SDS is being drained in preparation for protected maintenance.
    pub const fn is_preparing_maintenance(&self) -> bool {
        self.protected.is_some() && self.maintenance.is_none()
    }

    /// Returns whether `process` is the server's most recently registered process.
    pub fn runs(&self, process: ProcessId) -> bool {
        self.registration.as_ref().is_some_and(|r| r.process == process)
    }
}

/// A device of an SDS.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Device {
    /// The device's id.
    pub id: DeviceId,
    /// The UUID assigned when the device was formatted.
    pub uuid: DeviceUuid,
    /// The server that owns the device.
    pub sds: SdsId,
    /// The pool that the device belongs to, if any.
    pub pool: Option<PoolId>,
    /// The device's newest registered incarnation, which changes whenever it is reopened (safety rule S2).
    pub incarnation: Incarnation,
    /// Size of the device's data area.
    pub capacity: ByteCount,
    /// The device's path on its server's host, for display.
    pub path: String,
    /// The registered process has the device open, and neither it nor its SDS has been declared down since.
    pub alive: bool,
    /// Recent failures of this device while its SDS stayed up.
    pub failures: FailureHistory,
    /// The device has not registered since the cluster was restored from a backup (safety rule S19).
    pub awaited: bool,
    /// The server process that finished reporting this device's PGs after a restore from backup. Cleared when the
    /// device registers.
    pub reported_by: Option<ProcessId>,
    /// When the device went out of service; `None` while it is in service.
    pub down_since: Option<LogTime>,
    /// Describes how much slower the disk is than its peers; `None` if it is not slow.
    pub slow: Option<String>,
    /// The last recorded disk fault counters; `None` if there were no faults.
    pub faults: Option<DeviceFaults>,
    /// When draining began; `None` if the device is not draining. A draining device receives no replicas, and its own
    /// move away.
    pub draining: Option<Moment>,
    /// The drain is temporary and ends with the protected maintenance of the SDS.
    pub drain_is_temporary: bool,
    /// The device was drained for a protected maintenance that has ended. Once it is in service, a rebalance refills it
    /// regardless of `rebalance.auto` and clears this flag.
    pub needs_refill: bool,
    /// The device may still have replicas that were rebuilt elsewhere, and that no comparison has included (S43).
    pub may_have_strays: bool,
    /// Number of group commits that were durable in the device's journal at the last sample; 0 if unknown. Files with
    /// fewer have been rolled back (safety rule S26).
    pub journal_groups: u64,
    /// The backoff after the device had no space for a resync, if any.
    pub out_of_space: Option<OutOfSpaceBackoff>,
    /// Why the SDS refuses to use the device; `None` if it has reported no refusal.
    pub refused: Option<DeviceRefusal>,
}

/// Why a running SDS refuses to use a device, and what was decided about it. Kept until the device is back in service.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DeviceRefusal {
    /// The reason that the server gave for refusing to use the device.
    pub why: String,
    /// The device lacks acknowledged writes but is otherwise sound, so it can be reinitialised.
    pub incomplete: bool,
    /// An operator agreed to discard the data of the device that its server refuses to use.
    pub discard_approved: bool,
    /// The server was given permission to reinitialise the device that it refuses to use.
    pub reinit_allowed: bool,
    /// An operator chose to use the refused device although its files are older than the MDM expects.
    pub use_older_files: bool,
}

/// Exponential backoff for a device that had no space for a replica. A cancelled move drops the data it copied, so
/// without a backoff a nearly full device would be chosen, filled and emptied endlessly.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OutOfSpaceBackoff {
    /// The device that ran out of space receives no replicas before this time.
    pub until: LogTime,
    /// Length of the current backoff of the device that ran out of space.
    pub pause_ms: u64,
}

impl OutOfSpaceBackoff {
    const MIN_MS: u64 = 10 * 60 * 1_000;
    const MAX_MS: u64 = 24 * 60 * 60 * 1_000;

    /// Returns the next backoff. It restarts at the minimum if the previous one ended at least a day ago.
    pub fn after(before: Option<Self>, now: LogTime) -> Self {
        let lately = before.filter(|before| now.get().saturating_sub(before.until.get()) < Self::MAX_MS);
        let pause_ms = lately.map_or(Self::MIN_MS, |before| (before.pause_ms * 2).min(Self::MAX_MS));
        Self { until: LogTime(now.get().saturating_add(pause_ms)), pause_ms }
    }
}

impl Device {
    /// Returns the end of the device's out-of-space backoff, or `None` if there is none at `now`.
    pub fn out_of_space_until(&self, now: LogTime) -> Option<LogTime> {
        self.out_of_space.map(|no_room| no_room.until).filter(|until| now < *until)
    }

    /// Returns whether the device can hold replicas: it is in service and not draining.
    pub const fn accepts_replicas(&self) -> bool {
        self.alive && self.draining.is_none()
    }

    /// Returns the SDS's refusal of the device, if an operator may reset the device.
    ///
    /// # Errors
    /// The device is in service, or its SDS has not reported it as incomplete.
    pub fn check_resettable(&self) -> Result<&DeviceRefusal, &'static str> {
        let refused = self.refused.as_ref().filter(|refused| refused.incomplete && !self.alive);
        refused
            .ok_or("its server has not reported it as incomplete, so there is nothing to reset; see `pflex why device`")
    }

    /// Puts the device into or out of service. A device that is already out of service keeps its `down_since`.
    pub fn set_in_service(&mut self, alive: bool, now: LogTime) {
        self.alive = alive;
        self.down_since = if alive { None } else { Some(self.down_since.unwrap_or(now)) };
    }
}

/// A storage data client.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Sdc {
    /// The client's id.
    pub id: SdcId,
    /// The client's unique name.
    pub name: String,
    /// What the client's process registered at its latest start; `None` before the first.
    pub registration: Option<Registration>,
    /// The client may receive IO tokens.
    pub approved: bool,
    /// The client's name from before a rename, which stays reserved; see [`Sds::former_name`].
    pub former_name: Option<String>,
    /// Set if the client is an NVMe host. It then has no process, and a gateway does its IO.
    pub nvme_host: Option<super::NvmeHost>,
    /// Set if the client is an NVMe gateway.
    pub nvme_gateway: Option<super::NvmeGateway>,
    /// The project that owns the client; empty if none does.
    pub project: String,
}
