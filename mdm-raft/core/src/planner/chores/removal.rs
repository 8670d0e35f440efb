//! The removal of a node: its servers are drained, and then its daemons are removed one by one.

use pflex_proto::ids::{MdmId, SdsId};

use super::{Progress, Scene, Step, Task};
use crate::{
    command::{
        Body,
        proto::{self, change_node::Change},
    },
    state::model::{Component, DaemonId, JobKind, Kind, Status},
};

const WHAT: &str = "being removed";

pub(super) fn progress(scene: &Scene<'_>, task: &Task<'_>) -> Progress {
    let next = task.chore.daemons.iter().find_map(|daemon| remove(scene, task, *daemon));
    let mut progress = next.unwrap_or_else(|| Progress::proposing(WHAT, task.command(Change::EndRemoval(true))));
    if !task.chore.obstacle.is_empty() && progress.step.is_some() {
        progress.what = format!("{WHAT}, but {}", task.chore.obstacle);
        progress.remedy = Some(format!("see to that, or run `pflex node remove {} --cancel`", task.name()));
    }
    progress
}

/// Returns where the removal of one daemon stands; `None` if it is gone.
fn remove(scene: &Scene<'_>, task: &Task<'_>, daemon: DaemonId) -> Option<Progress> {
    let name = scene.state.nodes().name_of(daemon)?;
    let what = format!("{WHAT}: {} is next", scene.state.nodes().label_of(daemon));
    let delete = |kind: proto::Object| {
        Progress::proposing(&what, Body::Delete(proto::Delete { kind: kind.into(), name: format!("id:{}", daemon.id) }))
    };
    Some(match Kind::from_code(daemon.kind)? {
        Kind::Sds => drain(scene, task, SdsId(daemon.id as u32)).unwrap_or_else(|| delete(proto::Object::Sds)),
        Kind::Sdc => delete(proto::Object::Sdc),
        Kind::Mgmt => remove_console(scene, task, Component { kind: Kind::Mgmt, id: daemon.id as u32 }, name, what),
        Kind::Mdm => {
            let member = scene.quorum.member(MdmId(daemon.id))?;
            Progress { step: Some(Step::RemoveMdm(member.id)), ..Progress::waiting(what) }
        }
    })
}

/// Returns where the drain of a server stands; `None` once it is empty.
fn drain(scene: &Scene<'_>, task: &Task<'_>, sds: SdsId) -> Option<Progress> {
    let state = scene.state;
    let stuck =
        |why: String, remedy| Progress { remedy: Some(remedy), ..Progress::waiting(format!("{WHAT}, but {why}")) };
    let name = task.name();
    if let Some(device) = state.devices_of(sds).find(|device| device.draining.is_none() || device.drain_is_temporary) {
        let remedy = format!("run `pflex node remove {name}` again, or keep the node with `--cancel`");
        return Some(stuck(format!("device {} is not draining", device.id), remedy));
    }
    let left = Some(state.topology().replica_count_of_sds(sds)).filter(|left| *left > 0)?;
    if state.topology().is_in_maintenance(sds) {
        return Some(stuck(
            "its server is in maintenance".to_owned(),
            format!("run `pflex node maintenance exit {name}`"),
        ));
    }
    let mut jobs = state.devices_of(sds).filter_map(|device| state.rebuild().open_job(device.pool?, JobKind::Drain));
    let wait = jobs.find_map(|job| state.rebuild().job_waits_for(job, scene.now).into_iter().next());
    let wait = wait.map_or_else(String::new, |wait| format!(" ({wait})"));
    let replicas = if left == 1 { "replica" } else { "replicas" };
    Some(Progress::waiting(format!("{WHAT}: {left} {replicas} left{wait}")))
}

/// A console would register again. Deleting its join token revokes its certificate, so that it becomes inactive.
fn remove_console(scene: &Scene<'_>, task: &Task<'_>, console: Component, name: String, what: String) -> Progress {
    if let Some(token) = scene.state.auth().all_join_tokens().find(|token| token.console() == Some(&name)) {
        return Progress::proposing(what, Body::DeleteJoinToken(proto::DeleteJoinToken { id: token.id.0 }));
    }
    if scene.state.health_of(console).is_some_and(|health| health.status == Status::Active) {
        // One that was down at the beginning may have had no token.
        let has_started = scene.state.registrations_of(console).any(|it| it.at_wall_ms > task.chore.wall_ms);
        let remedy = has_started.then(|| "stop it".to_owned());
        return Progress { remedy, ..Progress::waiting(format!("{WHAT}: console {name} is still active")) };
    }
    Progress::proposing(what, Body::RemoveConsole(proto::RemoveConsole { name }))
}
