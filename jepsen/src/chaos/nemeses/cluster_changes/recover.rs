//! Loses a majority of the MDMs, and continues from a survivor with `pflex mdm recover`. The others then boot again,
//! and must not form a second cluster.

use std::time::{Duration, Instant};

use rand::RngExt as _;
use serde_json::Value;

use super::membership;
use crate::{
    chaos::nemeses::{
        Round,
        steps::{self, STEP_TIMEOUT},
    },
    cluster::{Cluster, ClusterError, Process, Role},
};

/// The product takes seconds. The rest is margin for a saturated machine.
pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn round(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let closed_gate = round.gate.close();
    let survivor = steps::any(round, Role::Mdm);
    let recovery = Recovery::prepare(round, survivor)?;
    recovery.former.iter().try_for_each(|mdm| steps::kill(round, *mdm))?;
    recovery.restart_survivor(round)?;
    for mdm in &recovery.former {
        steps::hold_ms(round, 0..2_000);
        steps::start(round, *mdm)?;
    }
    recovery.end(round, None)?;
    recovery.expect_former_mdms_to_stop(round);
    recovery.destroy_former_mdms(round)?;
    drop(closed_gate);
    recovery.add_mdms(round)
}

/// One recovery from a lost majority. Changes of metadata must be suspended, because the survivor could miss them.
pub(super) struct Recovery {
    survivor: Process,
    pub(super) former: Vec<Process>,
    generation: Value,
}

impl Recovery {
    /// Waits until the survivor has every acknowledged change.
    pub(super) fn prepare(round: &Round<'_>, survivor: Process) -> Result<Self, ClusterError> {
        let cluster = &*round.cluster;
        let status = cluster.wait_while_running(STEP_TIMEOUT, || cluster.status())?;
        cluster.wait_while_running(STEP_TIMEOUT, || match own_status(cluster, survivor)?["revision"].as_u64() {
            revision if revision >= status["revision"].as_u64() => Ok(()),
            _ => Err(ClusterError::Unexpected(format!("{survivor} does not catch up"))),
        })?;
        let former = cluster.processes_of(Role::Mdm).into_iter().filter(|mdm| *mdm != survivor).collect();
        Ok(Self { survivor, former, generation: status["generation"].clone() })
    }

    /// Runs `pflex mdm recover` until the survivor has a new generation. The recovery may or may not have ended then.
    pub(super) fn restart_survivor(&self, round: &mut Round<'_>) -> Result<(), ClusterError> {
        let id = round.cluster.mdm_id(self.survivor)?;
        let seconds = round.random.random_range(1..4);
        round.journal.note(format!("pflex mdm recover {id}, on {}", self.survivor));
        let cluster = &*round.cluster;
        let recover = || {
            if own_status(cluster, self.survivor)?["generation"] != self.generation {
                return Ok(());
            }
            self.run(cluster, &format!("mdm recover {id} --yes --timeout {seconds}s")).map(drop)
        };
        // The survivor restarts itself, and has no pid file meanwhile.
        cluster.wait_for(STEP_TIMEOUT, recover, round.stop)
    }

    /// Ends the recovery once all servers but `without` have reported.
    pub(super) fn end(&self, round: &Round<'_>, without: Option<Process>) -> Result<(), ClusterError> {
        let flags = without.map(|server| format!("--yes --without {server}")).unwrap_or_default();
        let cluster = &*round.cluster;
        cluster.wait_while_running(STEP_TIMEOUT, || {
            match own_status(cluster, self.survivor)?["recovering"] == true {
                true => self.run(cluster, &format!("cluster end-recovery {flags}")).map(drop),
                false => Ok(()),
            }
        })?;
        round.journal.note("the recovery has ended");
        Ok(())
    }

    /// Runs a command against the survivor alone.
    pub(super) fn run(&self, cluster: &Cluster, command: &str) -> Result<String, ClusterError> {
        cluster.expect(command, &["--mdm", &cluster.mdm_address(self.survivor).to_string()])
    }

    pub(super) fn expect_former_mdms_to_stop(&self, round: &mut Round<'_>) {
        let started = Instant::now();
        let has_stopped = |mdm: &Process| match own_status(round.cluster, *mdm) {
            Err(ClusterError::Command { stderr, .. }) if stderr.contains("superseded") => Ok(()),
            _ => Err(ClusterError::Unexpected(format!("{mdm} does not"))),
        };
        let outcome = round.cluster.wait_for(STOP_TIMEOUT, || self.former.iter().try_for_each(has_stopped), round.stop);
        let detail =
            outcome.as_ref().map_or_else(ToString::to_string, |()| format!("within {:.0?}", started.elapsed()));
        round.expect(outcome.is_ok(), format!("the former MDMs refuse requests, and say why: {detail}"));
    }

    pub(super) fn destroy_former_mdms(&self, round: &mut Round<'_>) -> Result<(), ClusterError> {
        self.former.iter().try_for_each(|mdm| membership::destroy(round, *mdm).map(drop))
    }

    pub(super) fn add_mdms(&self, round: &mut Round<'_>) -> Result<(), ClusterError> {
        self.former.iter().try_for_each(|mdm| membership::add(round, *mdm))
    }
}

/// Returns the status as this MDM knows it.
fn own_status(cluster: &Cluster, mdm: Process) -> Result<Value, ClusterError> {
    let address = cluster.mdm_address(mdm).to_string();
    let text = cluster.expect("cluster status --stale -o json --timeout 1s --mdm", &[&address])?;
    serde_json::from_str(&text).map_err(|error| ClusterError::Unexpected(format!("the status of {mdm}: {error}")))
}
