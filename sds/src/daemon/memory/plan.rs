//! Chooses the server's memory limit and divides it among the devices. Pure.
//!
//! The process, the buffers of IO in flight and the indexes come first. Each device gets a share of the rest for its
//! metadata cache and its journaled blocks. Indexes are charged by their actual size, not by capacity, so that a large
//! empty or sparse device costs little.

use super::cgroup_limits::CgroupLimits;

const MIB: u64 = 1 << 20;

/// Memory of the process without devices: code, the cluster map, and RocksDB with its write buffers.
const BASE_BYTES: u64 = 128 * MIB;
/// Memory set aside for each device's IO in flight, which `worker::network::credits` bounds.
const BUFFER_BYTES: u64 = 64 * MIB;
/// The smallest share of a device. With less, checkpoints would be too small to coalesce writes.
const MIN_SHARE_BYTES: u64 = 32 * MIB;
/// The default limit beside the indexes, unless the process has a cgroup limit of its own. A Ceph OSD has the same.
const DEFAULT_BYTES: u64 = 4096 * MIB;

/// Returns the smallest limit within which this many empty devices work.
pub(in crate::daemon) const fn minimum_bytes(devices: usize) -> u64 {
    BASE_BYTES + devices as u64 * (BUFFER_BYTES + MIN_SHARE_BYTES)
}

/// The facts from which a server's memory limit follows.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct MemoryLimit {
    /// The setting `memory_limit`.
    pub(super) configured: Option<u64>,
    pub(super) cgroup: CgroupLimits,
    /// The host's RAM.
    pub(super) host: Option<u64>,
}

/// What a device's share depends on.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct DeviceLoad {
    pub(super) capacity_bytes: u64,
    pub(super) index_bytes: u64,
}

/// A memory limit, divided among devices.
#[derive(Debug)]
pub(crate) struct MemoryPlan {
    pub(crate) limit: u64,
    /// Where the limit comes from, for the log.
    pub(super) source: &'static str,
    /// The smallest limit for these devices. Below it each device gets the smallest share, and the limit is exceeded.
    pub(super) needed: u64,
    /// Each device's share, in whole MiB so that it seldom changes.
    pub(super) shares: Vec<u64>,
}

impl MemoryLimit {
    pub(super) fn plan(&self, devices: &[DeviceLoad]) -> MemoryPlan {
        let minimum = minimum_bytes(devices.len());
        let indexes = devices.iter().map(|device| device.index_bytes).sum();
        let (limit, source) = self.choose(minimum, indexes);
        let needed = minimum + indexes;
        // Half of the rest is divided equally, because the need for journaled blocks does not grow with a device. The
        // other half goes by capacity, because the need for cache does.
        let half = u128::from(limit.saturating_sub(needed) / 2);
        let weight = |device: &DeviceLoad| u128::from(device.capacity_bytes.max(1));
        let total: u128 = devices.iter().map(weight).sum();
        let share = |device| {
            let extra = half / devices.len() as u128 + half * weight(device) / total;
            MIN_SHARE_BYTES + u64::try_from(extra).expect("a share is less than the limit") / MIB * MIB
        };
        MemoryPlan { limit, source, needed, shares: devices.iter().map(share).collect() }
    }

    fn choose(&self, minimum: u64, indexes: u64) -> (u64, &'static str) {
        if let Some(configured) = self.configured {
            return (configured, "memory_limit");
        }
        // The kernel charges the page cache and socket buffers to a cgroup too, so leave them a quarter.
        let ceilings = [(self.cgroup.tightest, "cgroup"), (self.host, "host memory")];
        let ceiling = ceilings.into_iter().filter_map(|(bytes, source)| Some((bytes? / 4 * 3, source))).min();
        // A host, or a cgroup further up, is shared: with other servers of `pflex up`, or with applications.
        let fair_share = self.host.map_or(u64::MAX, |host| host / 4);
        let default = (DEFAULT_BYTES.max(2 * minimum).min(fair_share).max(minimum) + indexes, "default");
        let has_own_limit = self.cgroup.own.is_some_and(|own| self.host.is_none_or(|host| own < host));
        ceiling.filter(|(bytes, _)| has_own_limit || *bytes < default.0).unwrap_or(default)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const GIB: u64 = 1 << 30;

    fn device(capacity_gib: u64, index_mib: u64) -> DeviceLoad {
        DeviceLoad { capacity_bytes: capacity_gib * GIB, index_bytes: index_mib * MIB }
    }

    #[test]
    fn the_default_follows_the_cgroup_or_else_the_host() {
        let limit = |own: Option<u64>, tightest: Option<u64>, host: u64, devices: &[DeviceLoad]| {
            let cgroup = CgroupLimits { own: own.map(|gib| gib * GIB), tightest: tightest.map(|gib| gib * GIB) };
            let plan = MemoryLimit { configured: None, cgroup, host: Some(host * GIB) }.plan(devices);
            (plan.limit / MIB, plan.source)
        };
        let one = [device(1024, 20)];
        assert_eq!(limit(None, None, 256, &one), (4096 + 20, "default"));
        assert_eq!(limit(None, None, 8, &one), (2048 + 20, "default"), "three servers fit on a small host");
        assert_eq!(limit(None, None, 8, &[device(1 << 20, 8192)]), (6144, "host memory"));
        assert_eq!(limit(None, None, 256, &[device(1, 0); 64]), (2 * (128 + 64 * 96), "default"));
        assert_eq!(limit(Some(32), Some(32), 256, &one), (24 * 1024, "cgroup"));
        assert_eq!(limit(Some(32), Some(2), 256, &one), (1536, "cgroup"), "an ancestor is tighter");
        assert_eq!(limit(None, Some(2), 256, &one), (1536, "cgroup"));
        assert_eq!(limit(None, Some(200), 256, &one), (4096 + 20, "default"), "an ancestor's limit is shared");
        assert_eq!(limit(Some(512), Some(512), 256, &one), (4096 + 20, "default"), "a limit above the RAM is none");
        assert_eq!(MemoryLimit::default().plan(&[]).limit, DEFAULT_BYTES, "nothing could be read");
    }

    #[test]
    fn indexes_are_charged_first_and_larger_devices_get_more() {
        let limit = MemoryLimit { configured: Some(1120 * MIB), host: Some(GIB), ..MemoryLimit::default() };
        let shares =
            |devices: &[DeviceLoad]| Vec::from_iter(limit.plan(devices).shares.iter().map(|share| share / MIB));
        assert_eq!(shares(&[DeviceLoad::default(); 2]), [432, 432]);
        assert_eq!(shares(&[device(1000, 0), device(3000, 0)]), [332, 532]);
        assert_eq!(shares(&[device(1000, 100), device(3000, 300)]), [182, 282]);
        assert_eq!(shares(&[device(1000, 1000), device(3000, 3000)]), [32, 32]);
    }

    proptest! {
        #[test]
        fn the_shares_use_the_limit_and_exceed_it_only_if_it_is_too_small(
            limit in prop_oneof![0..64 * GIB, any::<u64>()],
            devices in prop::collection::vec((0..1_u64 << 20, 0..1024_u64), 1..=64),
        ) {
            let devices: Vec<_> = devices.into_iter().map(|(capacity, index)| device(capacity, index)).collect();
            let plan = MemoryLimit { configured: Some(limit), ..MemoryLimit::default() }.plan(&devices);
            let fixed: u64 = devices.iter().map(|device| BUFFER_BYTES + device.index_bytes).sum();
            let total = BASE_BYTES + fixed + plan.shares.iter().sum::<u64>();
            let allowed = limit.max(plan.needed);
            prop_assert!(total <= allowed && allowed - total <= 65 * MIB);
            prop_assert!(plan.shares.iter().all(|share| *share >= MIN_SHARE_BYTES));
        }
    }
}
