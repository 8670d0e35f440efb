//! The `metadata` workload: concurrent clients create, rename, resize, label, map and delete volumes of a few names
//! through the gRPC API, while others read from every MDM. The history must be linearizable, and each change must take
//! effect exactly once however often it is sent.
//!
//! Reading order: `model` (the specification), `linearizability` and `recorder` (the checks), `api` and `leader_client`
//! (the calls), `writer` and `reader` (the clients).

mod api;
mod leader_client;
mod linearizability;
mod model;
mod reader;
mod recorder;
#[cfg(test)]
mod tests;
mod writer;

use std::{
    io,
    sync::{Arc, OnceLock},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use self::{
    api::ClientNames, leader_client::LeaderClient, linearizability::Finding, recorder::Recorder, writer::Writer,
};
use super::{Checked, Context, Workload, WorkloadKind};
use crate::{
    chaos::{
        MetadataGate,
        grpc::{CallError, MAX_MDMS},
    },
    cluster::Access,
};

pub(super) const KIND: WorkloadKind = WorkloadKind {
    name: "metadata",
    description: "gRPC changes and reads of volumes are linearizable and take effect exactly once",
    unavailable: || None,
    start,
};

const PREFIX: &str = "metadata-";
/// Fewer names than writers, so that concurrent changes always contend.
const NAMES: [&str; 3] = ["metadata-a", "metadata-b", "metadata-c"];
const CLIENTS: [&str; 2] = ["sdc1", "sdc2"];
const WRITERS: u32 = 4;
/// All clients send at the same ticks, so that their requests overlap although the load is light.
const TICK_US: u64 = 100_000;
/// About the duration of a change, so that requests reach the leader in every order.
const JITTER_US: u64 = 4_000;
/// How long a healthy cluster may take to answer the first or the last requests.
const TIMEOUT: Duration = Duration::from_secs(120);

/// What all clients share.
struct Shared {
    access: Access,
    gate: MetadataGate,
    recorder: Recorder,
    clients: ClientNames,
    started: Instant,
    /// Set to stop the clients: the time at which they give up on unanswered requests.
    deadline: OnceLock<Instant>,
}

impl Shared {
    /// Sleeps until shortly after the next tick. Returns false if the workload was stopped.
    fn wait_for_tick(&self, random: &mut ChaCha8Rng) -> bool {
        let since_tick = self.started.elapsed().as_micros() as u64 % TICK_US;
        thread::sleep(Duration::from_micros(TICK_US - since_tick + random.random_range(0..JITTER_US)));
        self.deadline.get().is_none()
    }

    fn is_past_deadline(&self) -> bool {
        self.deadline.get().is_some_and(|deadline| Instant::now() >= *deadline)
    }
}

struct Metadata {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<io::Result<()>>>,
}

fn start(context: &Context) -> Result<Box<dyn Workload>, String> {
    let access = context.access.clone();
    // On its own thread, because a client moves its thread to another network namespace.
    let clients = thread::spawn(move || client_names(&access)).join().map_err(|_| "a client panicked")??;
    let shared = Arc::new(Shared {
        access: context.access.clone(),
        gate: context.gate.clone(),
        recorder: Recorder::new(Arc::clone(&context.journal)),
        clients,
        started: Instant::now(),
        deadline: OnceLock::new(),
    });
    let mut seeds = ChaCha8Rng::seed_from_u64(context.seed);
    let spawn = |number: u32| {
        let shared = Arc::clone(&shared);
        let mut random = ChaCha8Rng::seed_from_u64(seeds.random());
        thread::spawn(move || match number.checked_sub(WRITERS) {
            None => Writer::new(&shared, number).map(|mut writer| writer.run(&mut random)),
            Some(index) => reader::run(&shared, number, index, &mut random),
        })
    };
    let threads = (0..WRITERS + MAX_MDMS).map(spawn).collect();
    Ok(Box::new(Metadata { shared, threads }))
}

fn client_names(access: &Access) -> Result<ClientNames, String> {
    let mut client = LeaderClient::new(access).map_err(|error| error.to_string())?;
    let started = Instant::now();
    let is_late = || started.elapsed() > TIMEOUT;
    loop {
        match client.call(is_late, |attempt| attempt.client_names()) {
            Err(CallError::NotExecuted { .. }) if !is_late() => {}
            result => return result.map_err(|error| format!("cannot list the clients: {error}")),
        }
    }
}

impl Workload for Metadata {
    fn finish(self: Box<Self>, healthy: bool) -> Checked {
        let Self { shared, threads } = *self;
        shared.deadline.get_or_init(|| Instant::now() + if healthy { TIMEOUT } else { Duration::ZERO });
        let join = |thread: JoinHandle<io::Result<()>>| {
            if let Err(error) = thread.join().unwrap_or_else(|_| Err(io::Error::other("it panicked"))) {
                shared.recorder.report(Finding::Inconclusive(format!("a client failed: {error}")));
            }
        };
        threads.into_iter().for_each(join);
        if healthy {
            let shared = Arc::clone(&shared);
            join(thread::spawn(move || {
                let unanswered = || io::Error::other("the healthy cluster did not answer the final requests");
                Writer::new(&shared, 0)?.clean_up().ok_or_else(unanswered)
            }));
        }
        shared.recorder.checked()
    }
}
