//! What the workloads that run `pflex` commands share.

mod chain;
mod cli;
mod cold_data;
mod disk;
mod extra_daemon;
mod phase;
mod threaded;

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

pub(crate) use chain::{Chain, Image};
pub(crate) use cli::{CliError, ListedVolume};
pub(crate) use cold_data::{ColdData, ColdWriter, Medium, compare};
pub(crate) use disk::{BLOCK, Disk, REPLY_TIMEOUT, decode, encode};
pub(crate) use extra_daemon::ExtraDaemon;
pub(crate) use phase::{Halt, Phase};
use serde_json::Value;
pub(crate) use threaded::Threaded;

use crate::{
    chaos::{MetadataGate, journal::Outcome, workloads::Context},
    cluster::Access,
};

/// One client of a workload, whose commands and IO are recorded in the journal.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    pub(crate) context: Context,
    pub(crate) phase: Arc<Phase>,
    workload: &'static str,
    number: u32,
    last_completion: Arc<AtomicU64>,
}

impl Client {
    /// Returns client 0 of a workload.
    pub(crate) fn new(context: &Context, workload: &'static str) -> Self {
        Self { context: context.clone(), phase: Arc::default(), workload, number: 0, last_completion: Arc::default() }
    }

    /// Returns another client of the same workload, for operations that overlap this one's.
    pub(crate) fn numbered(&self, number: u32) -> Self {
        Self { number, last_completion: Arc::default(), ..self.clone() }
    }

    /// Directs this client to another cluster, whose metadata no nemesis suspends.
    pub(crate) fn on_cluster(self, access: Access) -> Self {
        Self { context: Context { access, gate: MetadataGate::default(), ..self.context }, ..self }
    }

    /// Records an invocation and returns its index.
    pub(crate) fn invoke(&self, operation: &str, value: Value) -> u64 {
        self.context.journal.invoke(self.workload, self.number, operation, value)
    }

    /// Records a completion.
    pub(crate) fn complete(&self, invoke: u64, outcome: Outcome, value: Value) {
        self.last_completion.store(self.context.journal.complete(invoke, outcome, value), Ordering::Relaxed);
    }

    /// Returns the journal index at which this client's latest operation completed.
    pub(crate) fn last_completion(&self) -> u64 {
        self.last_completion.load(Ordering::Relaxed)
    }
}
