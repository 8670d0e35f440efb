//! What every part of a data thread may read: the device's identity, the newest map, the clocks, the pacer and the
//! outputs.

use std::sync::Arc;

use pflex_common::{
    map::{ClusterMap, PoolInfo},
    monotonic_and_log_time::{LogTimeFollower, MonotonicTime},
};
use pflex_proto::ids::{ClusterId, DeviceId, Member};
use tokio::sync::mpsc;

use super::{commands_and_reports::Report, device_handle_and_counters::DeviceCounters, pacer::Pacer};
use crate::{
    io_authorization::{AuthContext, LeaderTime},
    replication::Time,
};

/// The environment of a data thread. Only the event loop changes it; the components get a shared reference.
pub(super) struct Env {
    pub(super) cluster: ClusterId,
    pub(super) own: Member,
    /// The newest cluster map received. Its PG configurations may not be persisted and applied yet.
    pub(super) map: Arc<ClusterMap>,
    pub(super) log_time: LogTimeFollower,
    pub(super) pacer: Pacer,
    pub(super) counters: Arc<DeviceCounters>,
    pub(super) reports: mpsc::Sender<Report>,
    /// The simulator's time, which replaces the data thread's real clock in tests.
    #[cfg(test)]
    pub(super) simulated_time: Option<Time>,
}

impl Env {
    pub(super) fn time(&self) -> Time {
        #[cfg(test)]
        if let Some(now) = self.simulated_time {
            return now;
        }
        Time(u64::try_from(MonotonicTime::now().since_boot().as_nanos()).unwrap_or(u64::MAX))
    }

    pub(super) fn auth_context(&self) -> AuthContext<'_> {
        AuthContext { map: &self.map, leader_time: LeaderTime::latest(&self.log_time, MonotonicTime::now()) }
    }

    /// Returns the device's present pool. It may still have stale replicas of former ones.
    pub(super) fn pool(&self) -> Option<&PoolInfo> {
        self.map.pools.get(&self.map.devices.get(&self.own.device)?.pool?)
    }

    /// Returns a device's SDS and incarnation according to the map.
    pub(super) fn member_of(&self, device: DeviceId) -> Option<Member> {
        let info = self.map.devices.get(&device)?;
        Some(Member { device, sds: info.sds, incarnation: info.incarnation })
    }
}
