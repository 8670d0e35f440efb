//! Checks linearizability while the history is recorded, by just-in-time linearization (Lowe, "Testing for
//! linearizability", 2017).
//!
//! The checker keeps every configuration that explains the history so far: a state, and the open operations that have
//! already taken effect in it. Clients retry a change until they know its outcome, so each has at most one operation
//! open. The work per operation therefore depends on the number of clients, and not on the history's length.

use std::collections::{BTreeMap, BTreeSet, HashSet, VecDeque};

use super::model::{Reply, Request, State};

/// The most configurations to visit for one completion. Four concurrent changes can take effect in 65 orders.
pub(super) const MAX_CONFIGURATIONS: usize = 10_000;
/// The most events that may wait behind an unanswered operation: those of more than half an hour.
pub(super) const MAX_BACKLOG: usize = 400_000;

/// What a client learned of its operation.
#[derive(Clone, Debug)]
pub(super) enum Completion {
    Answered(Reply),
    /// The operation certainly had no effect, and observed nothing.
    NotExecuted(String),
    /// The client gave up on a change that may have taken effect.
    Unknown(String),
}

/// Why checking ended before the history did.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Finding {
    Violation(String),
    Inconclusive(String),
}

/// The checker of one history. Operations are named by the journal index of their invocation.
pub(super) struct Linearizability {
    /// The events not checked yet. An invocation waits here until its operation has ended.
    backlog: VecDeque<Event>,
    endings: BTreeMap<u64, Completion>,
    open: BTreeMap<u64, (Request, Reply)>,
    /// The open mappings that a concurrent change may have overtaken. Any other must wait for a fence, not be refused.
    overtaken: BTreeSet<u64>,
    configurations: HashSet<Configuration>,
    checked: u64,
    ended: bool,
}

#[derive(Clone, Copy)]
enum Event {
    Invoke(u64, Request),
    Complete(u64),
}

#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct Configuration {
    state: State,
    linearized: BTreeSet<u64>,
}

impl Default for Linearizability {
    fn default() -> Self {
        Self {
            backlog: VecDeque::new(),
            endings: BTreeMap::new(),
            open: BTreeMap::new(),
            overtaken: BTreeSet::new(),
            configurations: HashSet::from([Configuration::default()]),
            checked: 0,
            ended: false,
        }
    }
}

impl Linearizability {
    /// Returns the number of answered operations that were checked.
    pub(super) fn checked(&self) -> u64 {
        self.checked
    }

    /// Whether every event was checked, or a finding says why not.
    pub(super) fn is_settled(&self) -> bool {
        self.ended || self.backlog.is_empty()
    }

    pub(super) fn invoke(&mut self, operation: u64, request: Request) {
        if !self.ended {
            self.backlog.push_back(Event::Invoke(operation, request));
        }
    }

    /// Checks as much of the history as has become known. After a finding the state is unknown, so checking ends.
    pub(super) fn complete(&mut self, operation: u64, ending: Completion) -> Result<(), Finding> {
        if self.ended {
            return Ok(());
        }
        self.endings.insert(operation, ending);
        self.backlog.push_back(Event::Complete(operation));
        self.advance().inspect_err(|_| self.ended = true)
    }

    fn advance(&mut self) -> Result<(), Finding> {
        while let Some(&event) = self.backlog.front() {
            match event {
                Event::Invoke(operation, request) => match self.endings.remove(&operation) {
                    Some(Completion::Answered(reply)) => self.open(operation, request, reply),
                    Some(Completion::NotExecuted(_)) => {}
                    Some(Completion::Unknown(why)) => {
                        return Err(Finding::Inconclusive(format!(
                            "the history after operation {operation} was not checked: its outcome is unknown ({why})"
                        )));
                    }
                    None if self.backlog.len() > MAX_BACKLOG => {
                        return Err(Finding::Inconclusive(format!(
                            "operation {operation} had no reply after {MAX_BACKLOG} later events, the checker's bound"
                        )));
                    }
                    None => break,
                },
                Event::Complete(operation) if self.open.contains_key(&operation) => self.linearize(operation)?,
                Event::Complete(_) => {}
            }
            self.backlog.pop_front();
        }
        Ok(())
    }

    fn open(&mut self, operation: u64, request: Request, reply: Reply) {
        for (&other, (other_request, other_reply)) in &self.open {
            if reply.is_change() && request.can_overtake(*other_request) {
                self.overtaken.insert(other);
            }
            if other_reply.is_change() && other_request.can_overtake(request) {
                self.overtaken.insert(operation);
            }
        }
        self.open.insert(operation, (request, reply));
    }

    /// Extends each configuration in every way that makes the completed `operation` take effect.
    fn linearize(&mut self, operation: u64) -> Result<(), Finding> {
        let mut unvisited: Vec<_> = self.configurations.iter().cloned().collect();
        let mut visited = HashSet::new();
        let mut extended = HashSet::new();
        while let Some(mut configuration) = unvisited.pop() {
            // Reads and rejections change nothing, so taking them as early as they fit rules out no order.
            for (&other, (request, reply)) in self.open.iter().filter(|(_, (_, reply))| !reply.is_change()) {
                let fits = |state: &State| {
                    state.step(*request, reply).is_some()
                        || self.overtaken.contains(&other) && state.is_refused_for_fence(*request, reply)
                };
                if !configuration.linearized.contains(&other) && fits(&configuration.state) {
                    configuration.linearized.insert(other);
                }
            }
            if configuration.linearized.remove(&operation) {
                extended.insert(configuration);
            } else if visited.insert(configuration.clone()) {
                unvisited.extend(self.successors(&configuration));
            }
            if visited.len() + extended.len() > MAX_CONFIGURATIONS {
                return Err(Finding::Inconclusive(format!(
                    "operation {operation} has more than {MAX_CONFIGURATIONS} possible orders, the checker's bound"
                )));
            }
        }
        self.checked += 1;
        if extended.is_empty() {
            return Err(Finding::Violation(self.describe_violation(operation)));
        }
        self.configurations = extended;
        self.open.remove(&operation);
        self.overtaken.remove(&operation);
        Ok(())
    }

    /// Returns the configurations in which one more open change has taken effect.
    fn successors(&self, from: &Configuration) -> impl Iterator<Item = Configuration> {
        let changes =
            self.open.iter().filter(|(other, (_, reply))| reply.is_change() && !from.linearized.contains(other));
        changes.filter_map(|(&other, (request, reply))| {
            let state = from.state.step(*request, reply)?;
            Some(Configuration { state, linearized: from.linearized.iter().copied().chain([other]).collect() })
        })
    }

    fn describe_violation(&self, operation: u64) -> String {
        let (request, reply) = &self.open[&operation];
        let concurrent: Vec<_> = self.open.keys().filter(|other| **other != operation).collect();
        let state = &self.configurations.iter().next().expect("checking ends when none is left").state;
        format!(
            "not linearizable: operation {operation}, {request:?}, returned {reply:?}, which no order of the earlier \
             operations and of the concurrent ones {concurrent:?} explains; a possible state was {state:?}"
        )
    }
}
