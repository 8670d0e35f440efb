//! Replication of a chain of dependent writes over two volumes to a second cluster, whose clones are checked throughout.
//!
//! The nemeses disturb the primary cluster, and the workload itself disturbs the standby and the link. After the faults
//! the lag must return within the objective, and a switchover must lose nothing.

mod checker;
mod pair;
mod standby;

use std::{sync::mpsc, thread};

use pair::Pair;
use standby::Standby;

use super::{
    Checked, Context, Workload, WorkloadKind,
    support::{Chain, Client, Threaded},
};

pub(super) const KIND: WorkloadKind = WorkloadKind {
    name: NAME,
    description: "a standby cluster is always consistent, catches up, and takes over without loss",
    unavailable: || None,
    start,
};

const NAME: &str = "replication";
const VOLUMES: [&str; 2] = ["replication-data", "replication-log"];

fn start(context: &Context) -> Result<Box<dyn Workload>, String> {
    let client = Client::new(context, NAME);
    let phase = client.phase.clone();
    let (sender, started) = mpsc::sync_channel(1);
    // The set-up needs this thread too: it enters the admin host, and its threads and processes inherit that.
    let thread = thread::spawn(move || {
        let set_up = set_up(client);
        sender.send(set_up.as_ref().map(drop).map_err(Clone::clone)).expect("`start` waits for the result");
        set_up.map(|(standby, chain, pair)| run(standby, &chain, pair)).unwrap_or_default()
    });
    started.recv().map_err(|_| "the set-up panicked")??;
    Ok(Box::new(Threaded { phase, thread }))
}

fn set_up(primary: Client) -> Result<(Standby, Chain, Pair), String> {
    primary.context.access.enter_network().map_err(|error| format!("enter the admin host: {error}"))?;
    let standby = Standby::start(&primary)?;
    let chain = Chain::create(primary.numbered(1), VOLUMES)?;
    let pair = Pair {
        standby: primary.numbered(2).on_cluster(standby.access()),
        primary,
        standby_worker: standby.worker_address,
        history: Vec::new(),
        clones: 0,
    };
    pair.set_up()?;
    Ok((standby, chain, pair))
}

fn run(mut standby: Standby, chain: &Chain, mut pair: Pair) -> Checked {
    let (observed, failures) = thread::scope(|scope| {
        let faults = scope.spawn(|| standby.disturb());
        (chain.write_during(|| pair.observe(chain)), faults.join().expect("the faults do not panic"))
    });
    let result = observed.and_then(|()| pair.switch_over(chain));
    let mut checked = checker::check(&pair.history, result.is_ok());
    checked.violations.extend(failures.into_iter().chain(standby.failures()));
    if let Err(halt) = result.and_then(|()| pair.tear_down()).and_then(|()| chain.verify()) {
        halt.report(&mut checked);
    }
    if pair.primary.phase.is_aborted() || !checked.violations.is_empty() || !checked.inconclusive.is_empty() {
        standby.keep();
    }
    checked
}
