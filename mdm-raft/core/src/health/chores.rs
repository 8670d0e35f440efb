//! Findings about chores. One that goes as planned is a notice; one that needs the operator is a warning.

use std::time::Duration;

use pflex_base::display::format_ms;
use pflex_proto::ids::{LogTime, Revision, SdsId};

use super::{Code, Finding, Noun, Object, Observations};
use crate::{
    planner::chores::{Progress, Scene, Task},
    state::{
        Node,
        model::{ChoreKind, Kind, Sds, Setting, Upgrade, UpgradeState},
    },
};

pub(super) fn findings(seen: &Observations<'_>) -> Vec<Finding> {
    let mut found = Vec::from_iter(seen.state.nodes().upgrade().and_then(upgrade));
    if seen.state.nodes().with_chores().next().is_none() && !seen.state.all_sds().any(is_unprotected) {
        return found;
    }
    let scene = Scene::new(seen.state, seen.quorum, seen.now);
    found.extend(scene.tasks().map(|task| chore(seen, &task, scene.progress(&task))));
    found.extend(scene.nodes.iter().filter_map(|node| overdue(seen, node)));
    found
}

fn chore(seen: &Observations<'_>, task: &Task<'_>, progress: Progress) -> Finding {
    let object = Noun::Node.named(task.name());
    let finding = match progress.remedy {
        Some(remedy) => Finding::warning(Code::ChoreStuck, object, progress.what).with_remedy(remedy),
        None => Finding::notice(Code::NodeChore, object, progress.what),
    };
    let age = seen.since(LogTime(task.chore.log_time_ms));
    Finding { revision: Some(Revision(task.chore.revision)), ..finding.with_age(age) }
}

/// Maintenance keeps alerts and rebuilds away, so a forgotten one must show.
fn overdue(seen: &Observations<'_>, node: &Node) -> Option<Finding> {
    let servers = || node.daemons_of(Kind::Sds).filter_map(|sds| seen.state.sds(SdsId(sds.id as u32)));
    let of_servers = servers().filter(|sds| is_unprotected(sds)).filter_map(|sds| Some(sds.maintenance?.at));
    let turn = node.chore.as_ref().filter(|chore| chore.kind() == ChoreKind::Turn);
    let age = seen.since(of_servers.chain(turn.map(|turn| LogTime(turn.log_time_ms))).min()?);
    let limit = Duration::from_secs(seen.state.settings().get(Setting::TurnLimit));
    let name = &node.name;
    let cause = format!("in maintenance for more than {}", format_ms(limit.as_millis() as u64));
    let remedy =
        format!("run `pflex node maintenance exit {name}`; if it is gone for good, `pflex node remove {name}`");
    let finding = Finding::warning(Code::MaintenanceOverdue, Noun::Node.named(name), cause).with_remedy(remedy);
    Some(finding.with_age(age.checked_sub(limit)?))
}

/// A protected maintenance costs no redundancy, so it may last.
fn is_unprotected(sds: &Sds) -> bool {
    sds.maintenance.is_some() && sds.protected.is_none()
}

fn upgrade(upgrade: &Upgrade) -> Option<Finding> {
    let what = format!("the upgrade to {}", upgrade.release);
    match upgrade.state() {
        UpgradeState::Running => Some(Finding::notice(Code::Upgrading, Object::CLUSTER, format!("{what} is running"))),
        UpgradeState::Stopped => {
            let cause = format!("{what} has stopped: {}", upgrade.problem);
            let remedy = "then resume it with `pflex cluster upgrade`, or give it up with `--cancel`";
            Some(Finding::warning(Code::UpgradeStopped, Object::CLUSTER, cause).with_remedy(remedy))
        }
        UpgradeState::Cancelled | UpgradeState::Finished => None,
    }
}
