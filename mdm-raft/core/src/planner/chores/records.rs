//! Keeps the rows of nodes in step with where their daemons run.

use std::collections::BTreeMap;

use pflex_proto::ids::{NodeId, ProcessId, SdsId};

use super::Scene;
use crate::{
    command::{Body, proto},
    state::{
        Daemon,
        model::{Kind, NodeRecord},
    },
};

/// Bounds the size of a command. The others follow in the next.
const MAX_NODES: usize = 1_024;

/// Returns the command that records what has changed. `random` gives the ids of new nodes.
pub fn command(scene: &Scene<'_>, mut random: impl FnMut() -> u64) -> Option<Body> {
    let state = scene.state;
    // Until then the command would rule out a downgrade. After a restore, the ids are still on their way from the disks.
    if !state.has_content_checks() || state.is_recovering() {
        return None;
    }
    let mut rows: BTreeMap<_, _> = state.nodes().records().map(|row| (row.id, &row.daemons)).collect();
    let mut nodes = Vec::new();
    for node in &scene.nodes {
        // Without a registration, nothing tells an MDM from that of a former machine at its address.
        let registered = node.daemons.iter().filter(|daemon| daemon.process != ProcessId::default());
        let daemons: Vec<_> = registered.map(Daemon::key).collect();
        let is_known_on_disks =
            node.daemons_of(Kind::Sds).all(|sds| state.sds(SdsId(sds.id as u32)).is_some_and(|it| it.node == node.id));
        let row = node.id.and_then(|id| rows.remove(&id.get()));
        if !daemons.is_empty() && (row != Some(&daemons) || !is_known_on_disks) {
            nodes.push(NodeRecord { id: node.id.map_or_else(|| random().max(1), NodeId::get), daemons, chore: None });
        }
    }
    let gone = rows.into_iter().filter(|(_, daemons)| !daemons.is_empty());
    nodes.extend(gone.map(|(id, _)| NodeRecord { id, ..NodeRecord::default() }));
    nodes.truncate(MAX_NODES);
    (!nodes.is_empty()).then_some(Body::RecordNodes(proto::RecordNodes { nodes }))
}
