//! The life of small volumes, compared with a model: writes, trims, snapshots, clones, restores, resizes, moves and
//! deletions, one at a time and through both SDCs.
//!
//! A device belongs to one pool, and the cluster's servers have one device each. So the workload runs a server of its
//! own, with a pool of one copy, to move volumes to and from.

mod episode;
mod model;
mod step;
#[cfg(test)]
mod tests;

use std::thread::{self, JoinHandle};

use episode::Episode;
use model::Model;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::{
    Checked, Context, Workload, WorkloadKind,
    support::{Client, ExtraDaemon, Halt},
};
use crate::cluster::Role;

pub(super) const KIND: WorkloadKind = WorkloadKind {
    name: NAME,
    description: "snapshots, clones, restores, resizes, moves and trims match a model",
    unavailable: || None,
    start,
};

const NAME: &str = "lifecycle";
const SERVER: &str = "lifecycle-sds";
const OWN_POOL: &str = "lifecycle-pool";
const POOLS: [&str; 2] = ["default", OWN_POOL];
/// The workload stops after this many violations; more would add nothing to the report.
const MAX_VIOLATIONS: usize = 10;
/// The volumes and snapshots of this many episodes stay until the end of the run.
const MAX_KEPT: usize = 8;

struct Lifecycle {
    client: Client,
    server: ExtraDaemon,
    episodes: JoinHandle<Checked>,
}

fn start(context: &Context) -> Result<Box<dyn Workload>, String> {
    let client = Client::new(context, NAME);
    let set_up = |words: String| client.change("set-up", &words).map_err(|error| error.to_string());
    set_up(format!("sds add {SERVER} --domain default"))?;
    set_up(format!("pool create {OWN_POOL} --domain default --copies 1 --pgs 8"))?;
    let server = ExtraDaemon::start(&client, Role::Sds, SERVER, |dir| {
        let path = dir.join("device");
        format!(
            "[[device]]\npath = {path:?}\nsize_bytes = \"1GiB\"\npool = {OWN_POOL:?}\n\
             sparse = true\nallow_thin = true\n"
        )
    })?;
    let episodes = thread::spawn({
        let client = client.clone();
        move || run_episodes(&client)
    });
    Ok(Box::new(Lifecycle { client, server, episodes }))
}

fn run_episodes(client: &Client) -> Checked {
    let mut random = ChaCha8Rng::seed_from_u64(client.context.seed);
    let mut checked = Checked::default();
    let mut last_number = 0;
    // The cold data: what is left of the episodes that are kept.
    let mut kept: Vec<Model> = Vec::new();
    while client.phase.is_running() && checked.violations.len() < MAX_VIOLATIONS && checked.inconclusive.is_empty() {
        let mut episode = Episode::new(client, &mut random, &mut last_number);
        let result = episode.run();
        checked.operations += episode.checked_operations;
        let model = episode.into_model();
        if result.is_ok() && client.context.faults.have_begun() {
            kept.push(model.in_pool(POOLS[0]));
        }
        if kept.len() > MAX_KEPT {
            kept.swap_remove(random.random_range(0..MAX_KEPT));
        }
        let is_kept = |name: &str| kept.iter().flat_map(Model::names).any(|kept| kept == name);
        for halt in [result, client.delete_unless(NAME, is_kept)].into_iter().filter_map(Result::err) {
            halt.report(&mut checked);
        }
    }
    for model in kept {
        if let Err(halt) = episode::reread(client, model) {
            halt.report(&mut checked);
        }
    }
    checked
}

impl Workload for Lifecycle {
    fn finish(self: Box<Self>, healthy: bool) -> Checked {
        let Self { client, server, episodes } = *self;
        client.phase.finish(healthy);
        let mut checked = episodes.join().expect("the episodes do not panic");
        checked.violations.extend(server.check_running().err());
        if healthy && let Err(halt) = remove_server(&client, &server) {
            halt.report(&mut checked);
        }
        checked
    }
}

/// Leaves the cluster as it was, so that it is healthy without the server.
fn remove_server(client: &Client, server: &ExtraDaemon) -> Result<(), Halt> {
    let remove = |words: String| client.phase.retry(|| client.remove("tear-down", &words));
    remove(format!("pool delete {OWN_POOL} --yes"))?;
    server.kill();
    let text = client.phase.retry(|| client.run("list", &format!("device list --sds {SERVER} -o json")))?;
    for device in serde_json::from_str::<Vec<serde_json::Value>>(&text).unwrap_or_default() {
        remove(format!("device remove {} --yes", device["id"]))?;
    }
    remove(format!("sds remove {SERVER} --yes"))
}
