//! `servers-down`: kills as many servers as the pool survives. All sealed data must stay readable.

use rand::seq::SliceRandom as _;

use super::{archive, run, scheme, wait_for_survival};
use crate::{
    chaos::nemeses::{Round, steps},
    cluster::{ClusterError, Process},
};

pub(super) fn round(round: &mut Round<'_>) -> Result<(), ClusterError> {
    without_servers(round, |round, _| {
        steps::hold_ms(round, 1_000..5_000);
        Ok(())
    })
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
pub(in crate::chaos::nemeses) fn without_servers(
    round: &mut Round<'_>,
    meanwhile: impl FnOnce(&mut Round<'_>, &str) -> Result<(), ClusterError>,
) -> Result<(), ClusterError> {
    let (victims, names) = victims(round)?;
    let parity = scheme(round)?.parity;
    let when = format!("with {names} down");
    steps::restarting(round, &victims, |round| {
        victims.iter().try_for_each(|victim| steps::kill(round, *victim))?;
        round.check_truth(&victims)?;
        wait_for_survival(round, &when, |failures| failures < parity)?;
        // Writes wait in a PG that has fewer than m replicas left (S29), and reads could queue behind them in a client.
        run(round, "pool set-min-in-sync default 1")?;
        archive::verify(round, &when)?;
        meanwhile(round, &when)?;
        victims.iter().try_for_each(|victim| steps::start(round, *victim))
    })?;
    wait_for_survival(round, &format!("after {names} returned"), |failures| failures == parity)?;
    run(round, &format!("pool set-min-in-sync default {parity}"))
}
