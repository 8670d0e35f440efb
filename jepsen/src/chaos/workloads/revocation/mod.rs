//! Revocation of access: once `volume unmap`, `volume map --access ro` or `sdc revoke` has returned, no IO that it
//! forbids succeeds, and no write lands.
//!
//! `sdc revoke` stops a client's IO on all volumes. So the workload runs an SDC of its own for that, which it also
//! pauses. The commands run without `--wait`: while a server is unreachable they fail and promise nothing, where
//! `--wait` would sleep for longer than any fault lasts.

mod checker;
mod round;
mod stream;

use std::{
    sync::Arc,
    thread::{self, JoinHandle},
    time::Duration,
};

use checker::History;
use rand::{SeedableRng as _, seq::SliceRandom as _};
use rand_chacha::ChaCha8Rng;
use round::{Method, Round};

use super::{
    Checked, Context, Workload, WorkloadKind,
    support::{Client, ExtraDaemon, Halt},
};
use crate::{cluster::Role, nbd::Address};

pub(super) const KIND: WorkloadKind = WorkloadKind {
    name: NAME,
    description: "no IO succeeds or lands after an unmap, a read-only mapping or `sdc revoke`",
    unavailable: || None,
    start,
};

const NAME: &str = "revocation";
const OWN_SDC: &str = "revocation-sdc";
/// The short deadline ends the IO of a revoked client, which would otherwise wait for an approval.
const OWN_SDC_CONFIG: &str = "nbd_socket = \"nbd\"\nnbd_require_tls = false\nio_deadline_s = 2\ndata_threads = 1\n";
/// Keeps the load light.
const ROUND_INTERVAL: Duration = Duration::from_millis(300);
/// The workload stops after this many violations; more would add nothing to the report.
const MAX_VIOLATIONS: usize = 10;
/// The volumes of this many rounds stay until the end of the run.
const MAX_KEPT: usize = 8;

/// Who loses access in a round.
#[derive(Clone, Copy, Debug)]
enum Victim {
    /// One of the cluster's two SDCs, which the nemeses kill, pause and cut off.
    Cluster(usize),
    Own {
        paused: bool,
    },
}

/// The kinds of round, which take turns in random order.
const ROUNDS: [(Method, Victim); 8] = [
    (Method::Unmap, Victim::Cluster(0)),
    (Method::Unmap, Victim::Cluster(1)),
    (Method::MapReadOnly, Victim::Cluster(0)),
    (Method::MapReadOnly, Victim::Cluster(1)),
    (Method::Unmap, Victim::Own { paused: true }),
    (Method::MapReadOnly, Victim::Own { paused: true }),
    (Method::RevokeClient, Victim::Own { paused: true }),
    (Method::RevokeClient, Victim::Own { paused: false }),
];

struct Revocation {
    client: Client,
    own_sdc: Arc<ExtraDaemon>,
    rounds: JoinHandle<Checked>,
}

fn start(context: &Context) -> Result<Box<dyn Workload>, String> {
    let client = Client::new(context, NAME);
    client.change("set-up", &format!("sdc add {OWN_SDC}")).map_err(|error| error.to_string())?;
    let own_sdc = Arc::new(ExtraDaemon::start(&client, Role::Sdc, OWN_SDC, |_| OWN_SDC_CONFIG.to_owned())?);
    let mut rounds = Rounds {
        client: client.clone(),
        own_sdc: Arc::clone(&own_sdc),
        has_lost_approval: false,
        unchecked: Unchecked::all(),
        kept: Vec::new(),
        checked: Checked::default(),
    };
    let rounds = thread::spawn(move || {
        if let Err(halt) = rounds.run() {
            halt.report(&mut rounds.checked);
        }
        rounds.checked
    });
    Ok(Box::new(Revocation { client, own_sdc, rounds }))
}

impl Workload for Revocation {
    fn finish(self: Box<Self>, healthy: bool) -> Checked {
        let Self { client, own_sdc, rounds } = *self;
        client.phase.finish(healthy);
        let mut checked = rounds.join().expect("the rounds do not panic");
        checked.violations.extend(own_sdc.check_running().err());
        own_sdc.kill();
        let remove = || client.remove("tear-down", &format!("sdc remove {OWN_SDC} --yes"));
        if healthy && let Err(halt) = client.phase.retry(remove) {
            halt.report(&mut checked);
        }
        checked
    }
}

/// The methods that have had no checked round. A round whose command fails checks nothing, so without this a command
/// that always fails would pass.
struct Unchecked(Vec<Method>);

impl Unchecked {
    fn all() -> Self {
        Self(vec![Method::Unmap, Method::MapReadOnly, Method::RevokeClient])
    }

    fn remove(&mut self, method: Method) {
        self.0.retain(|other| *other != method);
    }

    fn problems(&self) -> Vec<String> {
        let problem = |method: &Method| format!("no round of {} could be checked", method.operation());
        self.0.iter().map(problem).collect()
    }
}

struct Rounds {
    client: Client,
    own_sdc: Arc<ExtraDaemon>,
    /// Whether an `sdc approve` had an unknown outcome, and so may still undo a later `sdc revoke`.
    has_lost_approval: bool,
    unchecked: Unchecked,
    /// The cold data: volumes of rounds that ended during a fault, each with its witness and its history.
    kept: Vec<(String, (String, Address), History)>,
    checked: Checked,
}

impl Rounds {
    fn run(&mut self) -> Result<(), Halt> {
        let mut random = ChaCha8Rng::seed_from_u64(self.client.context.seed);
        let mut kinds = ROUNDS;
        for number in 0.. {
            // A method without a checked round gets more rounds on the healthy cluster.
            let phase = &self.client.phase;
            let needs_round = !self.unchecked.0.is_empty() && !phase.is_aborted() && !phase.is_overdue();
            if !(phase.is_running() || needs_round) || self.checked.violations.len() >= MAX_VIOLATIONS {
                break;
            }
            if number % kinds.len() == 0 {
                kinds.shuffle(&mut random);
            }
            let (method, victim) = kinds[number % kinds.len()];
            if !phase.is_running() && !self.unchecked.0.contains(&method) {
                continue;
            }
            if let Err(halt) = self.check_round(number, method, victim) {
                halt.report(&mut self.checked);
            }
            self.client.delete_unless(NAME, |name| self.kept.iter().any(|(kept, ..)| kept == name))?;
            if method == Method::RevokeClient {
                self.client.phase.retry(|| {
                    let result = self.client.change("approve", &format!("sdc approve {OWN_SDC}"));
                    result.inspect_err(|error| self.has_lost_approval |= !error.is_refusal())
                })?;
            }
            thread::sleep(ROUND_INTERVAL);
        }
        if !self.client.phase.is_aborted() {
            self.checked.inconclusive.extend(self.unchecked.problems());
        }
        for (volume, witness, history) in &mut self.kept {
            history.ios.extend(round::final_read(&self.client, witness, volume)?);
            history.check().map_err(|why| Halt::Violation(format!("in {volume} after the faults, {why}")))?;
        }
        Ok(())
    }

    fn check_round(&mut self, number: usize, method: Method, victim: Victim) -> Result<(), Halt> {
        let sdcs = self.client.sdcs();
        let own = (OWN_SDC.to_owned(), Address::Unix(self.own_sdc.dir().join("nbd")));
        // The workload's own SDC is approved again, and removed at the end.
        let can_keep = matches!(victim, Victim::Cluster(_)) && self.kept.len() < MAX_KEPT;
        let (victim, witness, pause) = match victim {
            Victim::Cluster(index) => (&sdcs[index], &sdcs[1 - index], None),
            Victim::Own { paused } => (&own, &sdcs[number % 2], paused.then_some(&*self.own_sdc)),
        };
        let round = Round { client: &self.client, volume: format!("{NAME}-{number}"), method, victim, witness, pause };
        let Some(history) = round.run()? else { return Ok(()) };
        if method == Method::RevokeClient && self.has_lost_approval && self.is_approved()? {
            return Ok(());
        }
        self.unchecked.remove(method);
        self.checked.operations += history.ios.chunk_by(|a, b| a.invoked == b.invoked).count() as u64;
        history.check().map_err(|why| {
            Halt::Violation(format!("`{}` returned at index {}, but {why}", round.command(), history.revoked_at))
        })?;
        if can_keep && self.client.context.faults.current().is_some() {
            self.kept.push((round.volume, witness.clone(), history));
        }
        Ok(())
    }

    fn is_approved(&self) -> Result<bool, Halt> {
        let text = self.client.phase.retry(|| self.client.run("list", &format!("sdc show {OWN_SDC} -o json")))?;
        Ok(serde_json::from_str::<serde_json::Value>(&text).is_ok_and(|sdc| sdc["approved"] == true))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_method_needs_a_checked_round() {
        let mut unchecked = Unchecked::all();
        assert!(ROUNDS.iter().all(|(method, _)| unchecked.0.contains(method)));
        unchecked.remove(Method::Unmap);
        unchecked.remove(Method::RevokeClient);
        assert_eq!(unchecked.problems(), ["no round of revoke-write could be checked"]);
        unchecked.remove(Method::MapReadOnly);
        assert!(unchecked.problems().is_empty());
    }
}
