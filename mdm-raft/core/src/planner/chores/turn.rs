//! A node's turn, and its return from it.
//!
//! The turn lasts until the node is back in service, so that its resync raises no alert and no other node counts on it.

use pflex_proto::ids::SdsId;

use super::{Progress, Scene, Task};
use crate::{
    command::proto::change_node::Change,
    state::{
        Daemon, Node,
        model::{Kind, Pg, Setting},
    },
};

/// How long the daemons of a node that has returned get to start. What is still down then has failed.
const START_MS: u64 = 60_000;

/// What keeps daemons from being in service.
pub(super) enum Absence {
    /// This daemon or device is down.
    Down(String),
    /// So many PGs have yet to bring a replica or shards up to date.
    Resyncing(usize),
}

pub(super) fn in_turn(scene: &Scene<'_>, task: &Task<'_>) -> Progress {
    let what = "in maintenance";
    // `pflex sds maintenance exit` ends a turn too.
    match task.node.is_none_or(|node| has_ended_for_server(scene, node)) {
        true => Progress::proposing(what, task.command(Change::ExitMaintenance(true))),
        false => Progress::waiting(what),
    }
}

pub(super) fn returning(scene: &Scene<'_>, task: &Task<'_>) -> Progress {
    let what = "returning from maintenance";
    let node = task.node.filter(|node| !has_ended_for_server(scene, node));
    match node.and_then(|node| absence(scene, &node.daemons)) {
        Some(absence) if absence.may_last(scene, task, START_MS) => Progress::waiting(format!("{what}: {absence}")),
        Some(_) | None => Progress::proposing(what, task.command(Change::ExitMaintenance(true))),
    }
}

/// Returns the first thing that keeps `daemons` from being in service.
pub(super) fn absence(scene: &Scene<'_>, daemons: &[Daemon]) -> Option<Absence> {
    let state = scene.state;
    if let Some(down) = daemons.iter().find(|daemon| !daemon.is_active) {
        return Some(Absence::Down(state.nodes().label_of(down.key())));
    }
    let servers = daemons.iter().filter(|daemon| daemon.kind == Kind::Sds);
    let devices: Vec<_> = servers.flat_map(|sds| state.devices_of(SdsId(sds.id as u32))).collect();
    if let Some(down) = devices.iter().find(|device| !device.alive && state.rebuild().replicas_on(device.id) > 0) {
        return Some(Absence::Down(format!("device {}", down.id)));
    }
    // No wait brings a PG without a primary up to date.
    let is_behind = |pg: &&Pg| {
        pg.config.primary.is_some() && devices.iter().any(|it| pg.replicas.contains(&it.id) && !pg.is_whole_on(it.id))
    };
    Some(state.all_pgs().filter(is_behind).count()).filter(|pgs| *pgs > 0).map(Absence::Resyncing)
}

impl Absence {
    /// Returns whether the chore waits for it still. A resync gets as long as a turn.
    pub(super) fn may_last(&self, scene: &Scene<'_>, task: &Task<'_>, start_ms: u64) -> bool {
        let limit_ms = match self {
            Self::Down(_) => start_ms,
            Self::Resyncing(_) => scene.state.settings().get(Setting::TurnLimit) * 1_000,
        };
        scene.age_ms(task.chore) < limit_ms
    }
}

impl std::fmt::Display for Absence {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Down(what) => write!(f, "{what} is down"),
            Self::Resyncing(1) => f.write_str("1 replica is resyncing"),
            Self::Resyncing(pgs) => write!(f, "{pgs} replicas are resyncing"),
        }
    }
}

fn has_ended_for_server(scene: &Scene<'_>, node: &Node) -> bool {
    let mut servers = node.daemons_of(Kind::Sds).peekable();
    servers.peek().is_some() && servers.all(|sds| !scene.state.topology().is_in_maintenance(SdsId(sds.id as u32)))
}
