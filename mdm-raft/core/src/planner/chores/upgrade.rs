//! The cluster's upgrade: the leader restarts one daemon at a time, until each runs the program installed on its node.
//!
//! No list of daemons is stored. Each reports whether its program was replaced, so a resumed upgrade does what is left.

use std::collections::BTreeMap;

use pflex_base::display::{format_ms, names::format_names};
use pflex_proto::{
    ids::{MdmId, ProcessId, SdcId},
    pb::InstalledProgram,
};

use super::{
    Progress, Scene, Task,
    turn::{Absence, absence},
};
use crate::{
    command::{
        Body,
        proto::{self, change_node::Change},
    },
    state::{
        Daemon, Node,
        model::{Kind, Sdc, Upgrade, UpgradeState},
    },
};

/// How long a daemon gets to stop and to start again, as in its systemd unit.
const RESTART_MS: u64 = 300_000;
/// An MDM that lacks more log entries than this is still catching up; a busy one always lacks a few.
const MAX_LAG: u64 = 1_024;
const EMBEDDED: &str = "part of an application that has no control port";
const MAX_UNHEARD_NAMES: usize = 3;

/// What each process has reported since the upgrade began; `None` from one that cannot restart itself.
pub type Programs = BTreeMap<ProcessId, Option<InstalledProgram>>;

/// What the upgrade makes of one daemon.
enum Verdict {
    Done,
    Unheard,
    Due,
    LeftOut(&'static str),
    Problem(String),
}

/// Returns where the running upgrade stands.
pub fn progress(scene: &Scene<'_>, upgrade: &Upgrade, programs: &Programs) -> Progress {
    if let Some(task) = scene.tasks().next() {
        return Progress::waiting(format!("node {} is {}", task.name(), scene.progress(&task).what));
    }
    // Unlike a turn, that may last without a warning.
    if let Some(sds) = scene.state.all_sds().find(|sds| sds.protected.is_some()) {
        return stop(upgrade, format!("server {} is in protected maintenance; end that", sds.name));
    }
    if let Some(node) = scene.nodes.iter().find(|node| node.is_in_maintenance) {
        return Progress::waiting(format!("node {} is in maintenance", node.name));
    }
    let label = |daemon: &Daemon| scene.state.nodes().label_of(daemon.key());
    let mut due = Vec::new();
    let mut unheard = Vec::new();
    let mut left_out: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (node, daemon) in scene.nodes.iter().flat_map(|node| node.daemons.iter().map(move |daemon| (node, daemon))) {
        match judge(scene, upgrade, daemon, programs.get(&daemon.process)) {
            Verdict::Done => {}
            Verdict::Unheard => unheard.push(label(daemon)),
            Verdict::Due => due.push((node, daemon)),
            Verdict::LeftOut(why) => left_out.entry(why).or_default().push(label(daemon)),
            Verdict::Problem(why) => return stop(upgrade, format!("{} on node {} {why}", label(daemon), node.name)),
        }
    }
    // A problem anywhere shows before the next restart.
    if !unheard.is_empty() {
        // The text changes seldom, because the command prints each one.
        let whom = if unheard.len() <= MAX_UNHEARD_NAMES { format_names(&unheard) } else { "the daemons".to_owned() };
        return Progress::waiting(format!("waiting for reports from {whom}"));
    }
    // The leader goes last, so that there is only one election.
    let leads = |daemon: &Daemon| daemon.kind == Kind::Mdm && scene.quorum.leader == Some(MdmId(daemon.id));
    let Some((node, daemon)) = due.iter().min_by_key(|(_, daemon)| leads(daemon)) else {
        left_out.extend(Some(clients_on_no_node(scene, upgrade)).filter(|it| !it.is_empty()).map(|it| (EMBEDDED, it)));
        let left_out = left_out.iter().map(|(why, names)| format!("{}: {why}", format_names(names))).collect();
        let finished = Upgrade { state: UpgradeState::Finished.into(), left_out, ..upgrade.clone() };
        return Progress::proposing("finishing", change(finished));
    };
    if let Some(why) = describe_obstacle(scene, node) {
        return Progress::waiting(format!("{} is next, but {why}", label(daemon)));
    }
    let begin = proto::BeginRestart { daemon: Some(daemon.key()), process_id: daemon.process.as_bytes().to_vec() };
    let what = format!("node {} is restarting {}", node.name, label(daemon));
    Progress::proposing(what, node.command(Change::BeginRestart(begin)))
}

/// Returns the command that sets the state of the upgrade.
pub fn change(upgrade: Upgrade) -> Body {
    Body::ChangeUpgrade(proto::ChangeUpgrade { upgrade: Some(upgrade) })
}

/// Returns where the restart of one daemon stands. It ends once a new process is in service.
pub(super) fn restarting(scene: &Scene<'_>, task: &Task<'_>) -> Progress {
    let mut daemons = scene.nodes.iter().flat_map(|node| &node.daemons);
    let Some(daemon) = daemons.find(|daemon| task.chore.daemons.contains(&daemon.key())) else {
        return Progress::proposing("restarting", task.command_for(Default::default(), Change::ExitMaintenance(true)));
    };
    let label = scene.state.nodes().label_of(daemon.key());
    let what = format!("restarting {label}");
    let is_new = daemon.process.as_bytes()[..] != task.chore.process_id[..];
    let is_unconfirmed =
        daemon.kind == Kind::Mdm && scene.quorum.member(MdmId(daemon.id)).is_some_and(|it| !it.is_up());
    let absence = match is_new && !is_unconfirmed {
        true => absence(scene, std::slice::from_ref(daemon)),
        false => Some(Absence::Down(label.clone())),
    };
    let problem = match absence {
        Some(absence @ Absence::Resyncing(_)) if absence.may_last(scene, task, RESTART_MS) => {
            return Progress::waiting(format!("{what}: {absence}"));
        }
        Some(absence) if absence.may_last(scene, task, RESTART_MS) => return Progress::waiting(what),
        Some(Absence::Down(down)) => Some(format!("{down} is not back after {}; see its log", format_ms(RESTART_MS))),
        Some(Absence::Resyncing(_)) => Some(format!("the replicas of {label} are still not in sync")),
        None => None,
    };
    if let Some((upgrade, problem)) = scene.state.nodes().running_upgrade().zip(problem) {
        return Progress { what, ..stop(upgrade, format!("node {}: {problem}", task.name())) };
    }
    let alone = Node { daemons: vec![daemon.clone()], ..Node::default() };
    Progress::proposing(what, task.command_for(alone.for_command(), Change::ExitMaintenance(true)))
}

fn judge(scene: &Scene<'_>, upgrade: &Upgrade, daemon: &Daemon, report: Option<&Option<InstalledProgram>>) -> Verdict {
    let release = &upgrade.release;
    let is_client = daemon.kind == Kind::Sdc;
    if !daemon.is_active {
        let is_voter = daemon.kind == Kind::Mdm && scene.quorum.voters().any(|voter| voter.id == MdmId(daemon.id));
        return match is_voter || daemon.kind == Kind::Sds {
            true => Verdict::Problem("is down; start it, or remove it".to_owned()),
            false => Verdict::LeftOut("not running"),
        };
    }
    let is_gateway = || scene.state.sdc(SdcId(daemon.id as u32)).is_some_and(|sdc| sdc.nvme_gateway.is_some());
    match report {
        None => Verdict::Unheard,
        Some(None) if daemon.version == *release => Verdict::Done,
        Some(None) if is_client => Verdict::LeftOut("part of an application, or too old to restart itself"),
        Some(None) => Verdict::Problem(format!("runs {}, which cannot restart itself; restart it", daemon.version)),
        Some(Some(program)) if !program.problem.is_empty() => {
            Verdict::Problem(format!("cannot run the installed program: {}", program.problem))
        }
        // It learns of the upgrade from the reply to that report, and only then looks at the new program.
        Some(Some(program)) if program.version.is_empty() => Verdict::Unheard,
        Some(Some(program)) if !program.is_replaced && program.version == *release => Verdict::Done,
        Some(Some(program)) if is_client && !upgrade.with_clients && (program.has_connections || is_gateway()) => {
            Verdict::LeftOut("applications would lose their connections; --clients restarts those too")
        }
        Some(Some(program)) if program.version != *release => {
            Verdict::Problem(format!("would run {}; install {release} there", program.version))
        }
        Some(Some(_)) => Verdict::Due,
    }
}

/// Returns the clients that run another release, and have no address to place them by.
fn clients_on_no_node(scene: &Scene<'_>, upgrade: &Upgrade) -> Vec<String> {
    let is_missed = |sdc: &&Sdc| {
        sdc.registration.as_ref().is_some_and(|it| it.addresses.control.is_empty() && it.version != upgrade.release)
            && scene.state.nodes().active_client_since(&sdc.name).is_some()
    };
    scene.state.all_sdcs().filter(is_missed).map(|sdc| format!("client {}", sdc.name)).collect()
}

/// Says why no daemon of `node` can restart now.
fn describe_obstacle(scene: &Scene<'_>, node: &Node) -> Option<String> {
    if let Some(behind) = scene.quorum.voters().find(|voter| !voter.is_up() || voter.lag > MAX_LAG) {
        return Some(format!("{} is catching up", behind.name()));
    }
    if scene.quorum.voters().count() >= 3 && scene.quorum.failures_survived() == Some(0) {
        return Some("links between the MDMs are down".to_owned());
    }
    let unrecorded = || node.id.is_none().then(|| "its node is not recorded yet".to_owned());
    scene.state.nodes().describe_degradation().or_else(unrecorded)
}

fn stop(upgrade: &Upgrade, problem: String) -> Progress {
    let stopped = Upgrade { state: UpgradeState::Stopped.into(), problem: problem.clone(), ..upgrade.clone() };
    Progress::proposing(problem, change(stopped))
}
