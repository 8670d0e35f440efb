//! The steps of chores: turns, removals, and the restarts of an upgrade.
//!
//! Each step follows from the state alone, so a chore survives both its command and its leader. The same functions say
//! what a chore waits for, which is what every view shows.

pub mod records;
mod removal;
pub mod requests;
mod turn;
pub mod upgrade;

use pflex_proto::ids::{LogTime, MdmId};

use crate::{
    command::{
        Body,
        proto::{self, change_node::Change},
    },
    quorum::Quorum,
    state::{
        Node, State,
        model::{Chore, ChoreKind},
    },
};

/// The cluster as the planners of chores see it.
pub struct Scene<'a> {
    /// The replicated state.
    pub state: &'a State,
    /// The Raft group.
    pub quorum: &'a Quorum,
    /// All nodes.
    pub nodes: Vec<Node>,
    /// The log time.
    pub now: LogTime,
}

/// Where a chore stands.
#[derive(Debug)]
pub struct Progress {
    /// In words that follow the name of the node.
    pub what: String,
    /// What the leader is to do now; `None` if the chore waits.
    pub step: Option<Step>,
    /// The command that ends a wait which would not end by itself.
    pub remedy: Option<String>,
}

/// An action of the leader.
#[derive(Debug)]
pub enum Step {
    /// Propose this command.
    Propose(Box<Body>),
    /// Change the membership of the Raft group.
    RemoveMdm(MdmId),
}

/// One chore, with its node.
pub struct Task<'a> {
    /// The chore.
    pub chore: &'a Chore,
    /// The key of the node's row.
    pub id: u64,
    /// `None` once the node has no daemons left.
    pub node: Option<&'a Node>,
}

impl<'a> Scene<'a> {
    /// Finds the nodes, which visits all daemons.
    pub fn new(state: &'a State, quorum: &'a Quorum, now: LogTime) -> Self {
        Self { state, quorum, nodes: state.nodes().all(quorum), now }
    }

    /// Returns all chores.
    pub fn tasks(&self) -> impl Iterator<Item = Task<'_>> {
        let node = |id| self.nodes.iter().find(|node| node.id.is_some_and(|own| own.get() == id));
        self.state.nodes().with_chores().map(move |(id, chore)| Task { chore, id, node: node(id) })
    }

    /// Returns where a chore stands.
    pub fn progress(&self, task: &Task<'_>) -> Progress {
        match task.chore.kind() {
            ChoreKind::Turn => turn::in_turn(self, task),
            ChoreKind::Return => turn::returning(self, task),
            ChoreKind::Removal => removal::progress(self, task),
            ChoreKind::Restart => upgrade::restarting(self, task),
        }
    }

    const fn age_ms(&self, chore: &Chore) -> u64 {
        self.now.get().saturating_sub(chore.log_time_ms)
    }
}

impl Task<'_> {
    /// Returns the name of the node.
    pub fn name(&self) -> &str {
        self.node.map_or(&self.chore.name, |node| &node.name)
    }

    /// Returns a command that is rejected if the chore has ended meanwhile.
    pub fn command(&self, change: Change) -> Body {
        self.command_for(self.node.map(Node::for_command).unwrap_or_default(), change)
    }

    fn command_for(&self, daemons: proto::Daemons, change: Change) -> Body {
        Body::ChangeNode(proto::ChangeNode {
            name: self.name().to_owned(),
            daemons: Some(daemons),
            change: Some(change),
            node_id: self.id,
            chore_revision: self.chore.revision,
        })
    }
}

impl Progress {
    fn waiting(what: impl Into<String>) -> Self {
        Self { what: what.into(), step: None, remedy: None }
    }

    fn proposing(what: impl Into<String>, body: Body) -> Self {
        Self { step: Some(Step::Propose(Box::new(body))), ..Self::waiting(what) }
    }
}
