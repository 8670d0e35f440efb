//! What every part of a data thread may read: the device's identity, the newest map, the clocks, the pacer and the
//! outputs.

use std::sync::Arc;

use pflex_checksum::ChecksumKind;
use pflex_common::{
    clock::{LogTimeFollower, MonotonicTime},
    grace::Permit,
    map::{ClusterMap, PoolInfo},
};
use pflex_proto::ids::{ClusterId, DeviceId, Member};
use tokio::sync::mpsc;

use super::{commands::Report, handle::DeviceCounters};
use crate::{
    io_authorization::{AuthContext, LeaderTime},
    replication::Time,
    worker::pacing::pacer::Pacer,
};

/// The environment of a data thread. Only the event loop changes it; the components get a shared reference.
pub(crate) struct Env {
    pub(crate) cluster: ClusterId,
    pub(crate) own: Member,
    /// The newest cluster map received. Its PG configurations may not be persisted and applied yet.
    pub(crate) map: Arc<ClusterMap>,
    pub(crate) log_time: LogTimeFollower,
    pub(crate) grace: Permit,
    pub(crate) pacer: Pacer,
    pub(crate) counters: Arc<DeviceCounters>,
    pub(crate) reports: mpsc::Sender<Report>,
    /// The simulator's time, which replaces the data thread's real clock in tests.
    #[cfg(test)]
    pub(crate) simulated_time: Option<Time>,
}

impl Env {
    pub(crate) fn time(&self) -> Time {
        #[cfg(test)]
        if let Some(now) = self.simulated_time {
            return now;
        }
        Time(u64::try_from(MonotonicTime::now().since_boot().as_nanos()).unwrap_or(u64::MAX))
    }

    /// Returns the kind of checksum for the blocks that this device stores and sends to other servers.
    pub(crate) fn checksum_kind(&self) -> ChecksumKind {
        if self.map.content_checks { ChecksumKind::Xxh3 } else { ChecksumKind::Crc32c }
    }

    pub(crate) fn auth_context(&self) -> AuthContext<'_> {
        let now = MonotonicTime::now();
        let leader_time = LeaderTime::latest(&self.log_time, now);
        AuthContext { map: &self.map, leader_time, grace: Some((&self.grace, now)) }
    }

    /// Returns the device's present pool. It may still have stale replicas of former ones.
    pub(crate) fn pool(&self) -> Option<&PoolInfo> {
        self.map.pools.get(&self.map.devices.get(&self.own.device)?.pool?)
    }

    /// Returns a device's SDS and incarnation according to the map.
    pub(crate) fn member_of(&self, device: DeviceId) -> Option<Member> {
        let info = self.map.devices.get(&device)?;
        Some(Member { device, sds: info.sds, incarnation: info.incarnation })
    }
}
