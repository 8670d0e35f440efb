//! NVMe hosts and gateways in the API: `hosts_service` for users, `gateways_service` for gateways, and `rows`, which
//! describes the state together with what the gateways report.

mod connect_command;
mod gateways_service;
mod hosts_service;
mod rows;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Mutex, MutexGuard, PoisonError},
    time::Instant,
};

use pflex_proto::ids::SdcId;

use crate::command::{
    Body,
    proto::{NvmeCommand, nvme_command::Action},
};

/// The last poll of each gateway. Lock order: the replicated state first.
#[derive(Default)]
pub(crate) struct GatewayReports(Mutex<BTreeMap<SdcId, GatewayReport>>);

struct GatewayReport {
    /// The term in which this MDM, as the leader, got the report or began to wait for one.
    term: u64,
    at: Instant,
    connected_hosts: BTreeSet<u32>,
    problem: String,
}

impl GatewayReports {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<SdcId, GatewayReport>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn body(action: Action) -> Body {
    Body::Nvme(NvmeCommand { action: Some(action) })
}
