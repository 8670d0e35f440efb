//! Changes of the Raft group's members. Each round gives one MDM a new store and a new id, in one of five ways.

use std::thread;

use rand::RngExt as _;

use crate::{
    chaos::nemeses::{
        Round,
        steps::{self, STEP_TIMEOUT},
    },
    cluster::{ClusterError, Process},
};

/// The exit status of `pflex` for an object that does not exist.
const EXIT_NOT_FOUND: i32 = 3;
/// The probability that the leader is killed during a change.
const LEADER_KILLS: f64 = 0.3;

pub(super) fn round(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let leader = steps::leader(round.cluster)?;
    let candidates = [leader, steps::follower(round, leader)];
    let mdm = steps::pick(round, &candidates);
    let spare = round.cluster.spare_mdm();
    match round.random.random_range(0..5) {
        0 => remove(round, mdm).and_then(|()| add(round, mdm)),
        1 => replace(round, mdm, spare).and_then(|()| replace(round, spare, mdm)),
        // In the next two the MDM has lost its disk. Its address can be reused only after its removal.
        2 => {
            let old = destroy(round, mdm)?;
            change(round, &format!("remove-node {old} --yes"))?;
            add(round, mdm)
        }
        3 => {
            let old = destroy(round, mdm)?;
            let new = create(round, spare)?;
            change(round, &format!("replace-node {old} {new}"))?;
            replace(round, spare, mdm)
        }
        _ => {
            add(round, spare)?;
            remove(round, mdm)?;
            replace(round, spare, mdm)
        }
    }
}

/// Starts a new MDM in an empty slot, and makes it a voter.
pub(super) fn add(round: &mut Round<'_>, mdm: Process) -> Result<(), ClusterError> {
    let new = create(round, mdm)?;
    change(round, &format!("add-node {new}"))
}

fn remove(round: &mut Round<'_>, mdm: Process) -> Result<(), ClusterError> {
    change(round, &format!("remove-node {} --yes", round.cluster.mdm_id(mdm)?))?;
    retire(round, mdm)
}

fn replace(round: &mut Round<'_>, old: Process, new: Process) -> Result<(), ClusterError> {
    let new = create(round, new)?;
    change(round, &format!("replace-node {} {new}", round.cluster.mdm_id(old)?))?;
    retire(round, old)
}

/// Starts a new MDM, and returns its id and address as the arguments of a membership command.
fn create(round: &mut Round<'_>, mdm: Process) -> Result<String, ClusterError> {
    let id = round.cluster.create_mdm(mdm)?;
    round.journal.note(format!("start {mdm} with an empty store and the id {id}"));
    Ok(format!("{id} {}", round.cluster.mdm_address(mdm)))
}

/// Destroys a removed MDM, after a moment in which it could still answer clients or disturb the others.
fn retire(round: &mut Round<'_>, mdm: Process) -> Result<(), ClusterError> {
    steps::hold_ms(round, 0..1_000);
    destroy(round, mdm).map(drop)
}

pub(super) fn destroy(round: &mut Round<'_>, mdm: Process) -> Result<u64, ClusterError> {
    round.journal.note(format!("kill {mdm} and erase its store"));
    round.cluster.destroy_mdm(mdm)
}

/// Runs a membership command until it succeeds. Running it again resumes an interrupted change.
fn change(round: &mut Round<'_>, arguments: &str) -> Result<(), ClusterError> {
    let command = format!("cluster {arguments} --timeout 20s");
    let victim = round.random.random_bool(LEADER_KILLS).then(|| steps::leader(round.cluster)).transpose()?;
    round.journal.note(format!("pflex cluster {arguments}"));
    if let Some(leader) = victim {
        let admin = round.cluster.admin();
        thread::scope(|scope| {
            // The outcome does not matter: the command is repeated below.
            scope.spawn(|| drop(admin.run(&command)));
            steps::hold_ms(round, 0..200);
            steps::kill(round, leader)?;
            steps::hold_ms(round, 200..2_000);
            steps::start(round, leader)
        })?;
    }
    round.cluster.wait_while_running(STEP_TIMEOUT, || match round.cluster.expect(&command, &[]) {
        // An earlier attempt has completed the removal.
        Err(ClusterError::Command { status: Some(EXIT_NOT_FOUND), .. }) if arguments.starts_with("remove") => Ok(()),
        result => result.map(drop),
    })
}
