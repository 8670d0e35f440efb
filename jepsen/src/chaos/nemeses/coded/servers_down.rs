//! `servers-down`: kills as many servers as the pool survives. All sealed data must stay readable.

use rand::seq::SliceRandom as _;

use super::{archive, run, scheme, wait_for_survival};
use crate::{
    chaos::nemeses::{
        Round,
        steps::{self, STEP_TIMEOUT},
    },
    cluster::{ClusterError, Process},
};

pub(super) fn round(round: &mut Round<'_>) -> Result<(), ClusterError> {
    without_servers(round, |round, _| steps::hold_ms(round, 1_000..5_000))
}

/// Stops the writes of `cold` and `registers`, and reads their data without m servers. Returns the failed reads.
pub(in crate::chaos) fn final_reads(round: &mut Round<'_>) -> Result<Vec<String>, ClusterError> {
    let (cold, registers) = (round.context.cold.get().and_then(|it| it.upgrade()), round.context.registers.get());
    let busy = |_| ClusterError::Unexpected("an operation of the workload cold does not end".to_owned());
    let mut cold = match &cold {
        Some(cold) => Some(round.cluster.wait_while_running(STEP_TIMEOUT, || cold.try_lock().map_err(busy))?),
        None => None,
    };
    if let Some(registers) = registers {
        registers.stop_clients();
    }
    let mut failures = Vec::new();
    let mut read = |when: &str| {
        let failed = cold.as_mut().and_then(|cold| cold.read_everything().err());
        failures.extend(failed.map(|why| format!("the final reads of cold failed {when}: {why}")));
        failures.extend(registers.into_iter().flat_map(|registers| registers.final_reads(when)));
    };
    archive::verify(round, "after the faults")?;
    read("after the faults");
    without_servers(round, |_, when| read(when))?;
    Ok(failures)
}

/// Chooses m servers, each of which has a data shard of the archive, and describes them.
pub(super) fn victims(round: &mut Round<'_>) -> Result<(Vec<Process>, String), ClusterError> {
    let mut victims = archive::data_holders(round)?;
    victims.shuffle(round.random);
    victims.truncate(scheme(round)?.parity as usize);
    let names: Vec<_> = victims.iter().map(ToString::to_string).collect();
    Ok((victims, names.join(" and ")))
}

/// Kills m servers, reads the archive, runs `meanwhile`, and heals the cluster.
fn without_servers(round: &mut Round<'_>, meanwhile: impl FnOnce(&mut Round<'_>, &str)) -> Result<(), ClusterError> {
    let ((victims, names), parity) = (victims(round)?, scheme(round)?.parity);
    let when = format!("with {names} down");
    steps::restarting(round, &victims, |round| {
        victims.iter().try_for_each(|victim| steps::kill(round, *victim))?;
        round.check_truth(&victims)?;
        wait_for_survival(round, &when, |failures| failures < parity)?;
        // Writes wait in a PG that has fewer than m replicas left (S29), and reads could queue behind them in a client.
        run(round, "pool set-min-in-sync default 1")?;
        archive::verify(round, &when)?;
        meanwhile(round, &when);
        victims.iter().try_for_each(|victim| steps::start(round, *victim))
    })?;
    wait_for_survival(round, &format!("after {names} returned"), |failures| failures == parity)?;
    run(round, &format!("pool set-min-in-sync default {parity}"))
}
