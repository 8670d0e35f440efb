//! NVMe hosts and gateways in the API: `hosts_service` for users, `gateways_service` for gateways, and `rows`, which
//! describes the state together with what the gateways report.

mod connect_command;
mod fence_timers;
pub(super) mod gateways_service;
pub(super) mod hosts_service;
mod rows;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard, PoisonError},
    time::Instant,
};

use pflex_mdm_core::command::{
    Body,
    proto::{NvmeCommand, nvme_command::Action},
};
use pflex_proto::ids::SdcId;

use self::fence_timers::FenceTimers;

/// What the leader knows of the gateways. Lock order: the replicated state first.
#[derive(Default)]
pub(crate) struct GatewayReports {
    /// The last poll of each gateway.
    polls: Mutex<BTreeMap<SdcId, GatewayReport>>,
    fence_timers: Mutex<FenceTimers>,
}

struct GatewayReport {
    /// The term in which this MDM, as the leader, got the report or began to wait for one.
    term: u64,
    at: Instant,
    /// Whether this is only a placeholder for the first report.
    is_awaited: bool,
    is_listening: bool,
    is_outdated: bool,
    connected_hosts: BTreeSet<u32>,
    disconnected_hosts: BTreeSet<u32>,
    locked_volumes: Vec<u64>,
    /// Why it last refused a host, by the host's id.
    refusals: BTreeMap<u32, String>,
    problem: String,
}

impl GatewayReports {
    /// Returns the ids of the gateways whose last report says that they listen.
    fn listening(&self) -> Vec<u32> {
        let is_listening = |report: &GatewayReport| report.is_listening && report.at.elapsed() < rows::SILENCE;
        self.lock().iter().filter(|(_, report)| is_listening(report)).map(|(id, _)| id.get()).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<SdcId, GatewayReport>> {
        self.polls.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn fence_timers(&self) -> MutexGuard<'_, FenceTimers> {
        self.fence_timers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn body(action: Action) -> Body {
    Body::Nvme(NvmeCommand { action: Some(action) })
}
