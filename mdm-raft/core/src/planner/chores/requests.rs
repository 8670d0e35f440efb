//! Turns an operator's request into the change that begins or ends a chore. An error says why it is refused.

use super::{Scene, turn::absence};
use crate::{
    command::proto::{self, change_node::Change},
    state::{
        Daemon, Node,
        model::{ChoreKind, Kind},
    },
};

/// Gives `node` its turn, if the quorum can do without it. The command checks the data.
///
/// # Errors
/// If the quorum needs the node.
pub fn enter_maintenance(scene: &Scene<'_>, node: &Node) -> Result<Change, String> {
    if let Some(why) = node.describe_quorum_need(scene.quorum) {
        return Err(why);
    }
    if let Some(Node { name, .. }) = node.voter_at_other_address(&scene.nodes, scene.quorum) {
        return Err(format!(
            "node {name} has the same host name, and a vote; run `pflex node maintenance enter {name}` first"
        ));
    }
    Ok(Change::EnterMaintenance(scene.state.nodes().in_maintenance()))
}

/// Ends the turn: at once if the node is in service or has not come back, and otherwise once it is in service.
pub fn exit_maintenance(scene: &Scene<'_>, node: &Node) -> Change {
    let is_in_turn = matches!(node.chore_kind(), Some(ChoreKind::Turn | ChoreKind::Return));
    // A client or a console counts as active for a while after it has stopped.
    let has_come_back = node.daemons.iter().any(|it| it.is_active && matches!(it.kind, Kind::Sds | Kind::Mdm));
    match is_in_turn && has_come_back && absence(scene, &node.daemons).is_some() {
        true => Change::BeginReturn(true),
        false => Change::ExitMaintenance(true),
    }
}

/// Begins the removal of `node`, which the operator has called `name`, or repeats that. `used` is for its drain.
///
/// # Errors
/// If the name may not mean all of the node, or the quorum needs the node.
pub fn remove(scene: &Scene<'_>, node: &Node, name: &str, used: Vec<proto::PoolUse>) -> Result<Change, String> {
    // A repeated request is for the same daemons, not for those of a machine that has taken the node's place.
    if let Some(running) = node.chore.as_ref().filter(|chore| chore.kind() == ChoreKind::Removal) {
        return Ok(Change::BeginRemoval(proto::BeginRemoval { daemons: running.daemons.clone(), used }));
    }
    let is_whole = name == node.address || node.id.is_some_and(|id| id.to_hex() == name);
    // A new machine with the address and the host name of a dead one forms one node with it.
    if !is_whole && [Kind::Sds, Kind::Sdc].iter().any(|kind| node.daemons_of(*kind).count() > 1) {
        return Err(format!(
            "it has several servers or clients; see `pflex node show {name}`; name the node by its address to remove \
             all, or use `pflex sds remove` and `pflex sdc remove`"
        ));
    }
    if scene.quorum.voters().all(|voter| node.runs(voter.id)) {
        return Err("it has all voting MDMs; add another first".to_owned());
    }
    let leaving =
        node.daemons.iter().filter(|daemon| daemon.kind != Kind::Mgmt || can_remove_console(scene, node, daemon));
    let mut daemons: Vec<_> = leaving.map(Daemon::key).collect();
    daemons.sort_by_key(|daemon| daemon.removal_order());
    Ok(Change::BeginRemoval(proto::BeginRemoval { daemons, used }))
}

/// A console that runs stays if it has no token to revoke, or if nothing else would send alerts.
fn can_remove_console(scene: &Scene<'_>, node: &Node, console: &Daemon) -> bool {
    let has_token = || scene.state.auth().all_join_tokens().any(|token| token.console() == Some(&console.name));
    let staying = scene.nodes.iter().filter(|it| it.id != node.id && it.chore_kind() != Some(ChoreKind::Removal));
    let has_successor = staying.flat_map(|other| other.daemons_of(Kind::Mgmt)).any(|other| other.is_active);
    !console.is_active || (has_successor && has_token())
}
