//! The server's memory limit: where it comes from, and the task that keeps it divided among the devices.

mod cgroup_limits;
mod plan;

use std::{
    collections::HashMap,
    fs,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use pflex_common::{display::size::format_size, host_and_process_info};
use tracing::{info, warn};

use self::plan::{DeviceLoad, MemoryPlan};
pub(super) use self::plan::{MemoryLimit, minimum_bytes};
use super::{SdsConfig, Server};
use crate::{
    store::MemoryBudget,
    worker::{Command, DeviceHandle},
};

/// How often the limit is divided again, as indexes grow and devices come and go.
const REDISTRIBUTE_INTERVAL: Duration = Duration::from_secs(1);

impl MemoryLimit {
    /// Reads the limits of this process's cgroups and host, and logs the result.
    pub(super) fn detect(config: &SdsConfig) -> Self {
        let cgroup = cgroup_limits::read(|path| fs::read_to_string(path).ok());
        let host = Some(host_and_process_info::info().memory_bytes).filter(|bytes| *bytes > 0);
        let limit = Self { configured: config.memory_limit, cgroup, host };
        let plan = limit.plan(&vec![DeviceLoad::default(); config.devices.len()]);
        info!(
            sds = %config.name, limit = format_size(plan.limit), source = plan.source,
            for_devices = format_size(plan.shares.iter().sum()),
            "memory limit"
        );
        if let Some((configured, cgroup)) = limit.configured.zip(cgroup.tightest).filter(|(ours, its)| ours > its) {
            warn!(
                "`memory_limit` is {}, but this server's cgroup allows only {}; lower it, or the kernel may kill the \
                 server",
                format_size(configured),
                format_size(cgroup)
            );
        }
        limit
    }

    /// Returns the budget for opening one of `devices` devices. Their indexes are not known yet, but caches start
    /// empty, and [`redistribute`] corrects the budgets before they fill.
    pub(super) fn budget_at_open(&self, devices: usize) -> MemoryBudget {
        MemoryBudget::of(self.plan(&vec![DeviceLoad::default(); devices.max(1)]).shares[0])
    }

    /// Divides the limit among running devices, by the figures that they last published.
    pub(crate) fn plan_for(&self, devices: &[DeviceHandle]) -> MemoryPlan {
        let load = |device: &DeviceHandle| DeviceLoad {
            capacity_bytes: device.counters.capacity_bytes.load(Relaxed),
            index_bytes: device.counters.index_bytes.load(Relaxed),
        };
        self.plan(&devices.iter().map(load).collect::<Vec<_>>())
    }
}

/// Sends each data thread its share of the memory limit whenever that changes, until the task is aborted.
pub(super) async fn redistribute(server: Arc<Server>) {
    let mut sent = HashMap::new();
    let mut was_short = false;
    loop {
        tokio::time::sleep(REDISTRIBUTE_INTERVAL).await;
        let devices = server.devices();
        let plan = server.memory.plan_for(&devices);
        let is_short = plan.limit < plan.needed;
        if is_short && !was_short {
            warn!(
                sds = %server.name, source = plan.source,
                "the memory limit of {} is too small and may be exceeded: the devices and their data need at least \
                 {}; raise `memory_limit`, or the memory of the server's cgroup or host",
                format_size(plan.limit), format_size(plan.needed)
            );
        }
        was_short = is_short;
        // A share that a full command queue did not take is offered again in the next round.
        let shares = devices.iter().zip(plan.shares).filter(|(device, share)| {
            sent.get(&device.own) == Some(share) || device.try_send(Command::Memory(MemoryBudget::of(*share)))
        });
        sent = shares.map(|(device, share)| (device.own, share)).collect();
    }
}
