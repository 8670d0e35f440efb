//! Records the register operations in the run's journal, and in memory for the checker.
//!
//! An operation's id is the index of its invocation in the journal, so a violation names the lines that prove it.
//! Values are `[block, value]` pairs, as in Jepsen's tests of independent registers.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard},
};

use serde_json::{Value as Json, json};

use super::{CLIENTS, LAST_READER, NAME};
use crate::{
    chaos::journal::{Journal, Outcome},
    history::{Action, Block, Content, Event, OperationId, ProcessId, Record, What},
};

/// About 14 hours of the workload, in 1 GiB. Later events go only to the journal; a prefix is still a valid history.
pub(super) const MAX_EVENTS: usize = 20_000_000;

pub(super) struct JournalRecorder {
    journal: Arc<Journal>,
    /// Locked around each append to the journal, so that both have the same order.
    history: Mutex<History>,
}

#[derive(Default)]
struct History {
    events: Vec<Event>,
    /// At most one operation per client.
    in_flight: HashMap<OperationId, (Block, Action)>,
}

impl JournalRecorder {
    pub(super) fn new(journal: Arc<Journal>) -> Self {
        Self { journal, history: Mutex::default() }
    }

    /// Removes and returns the events so far. They have no timestamps, which the checker does not need.
    pub(super) fn take_events(&self) -> Vec<Event> {
        std::mem::take(&mut self.lock().events)
    }

    fn lock(&self) -> MutexGuard<'_, History> {
        self.history.lock().expect("no code panics while it holds this lock")
    }
}

impl Record for JournalRecorder {
    fn invoke(&self, process: ProcessId, block: Block, action: Action) -> OperationId {
        // A client's process id grows by `CLIENTS` after an unknown outcome, but its number in the journal stays.
        let client = if process == LAST_READER { CLIENTS } else { process.0 % CLIENTS };
        let operation = if action == Action::Read { "read" } else { "write" };
        let mut history = self.lock();
        let op = OperationId(self.journal.invoke(NAME, client, operation, arguments(block, action)));
        history.in_flight.insert(op, (block, action));
        history.push(What::Invoke { op, process, block, action });
        op
    }

    fn record(&self, what: What) {
        let mut history = self.lock();
        let (op, outcome) = match &what {
            What::Ok { op, .. } => (*op, Outcome::Ok),
            What::Fail { op, .. } => (*op, Outcome::Fail),
            What::Unknown { op, .. } => (*op, Outcome::Unknown),
            What::Invoke { .. } | What::Fault { .. } => return,
        };
        // A completion without an invocation stays in the history, where the checker reports it.
        if let Some((block, action)) = history.in_flight.remove(&op) {
            self.journal.complete(op.0, outcome, result(block, action, &what));
        }
        history.push(what);
    }
}

impl History {
    fn push(&mut self, what: What) {
        if self.events.len() < MAX_EVENTS {
            self.events.push(Event { at_us: 0, what });
        }
    }
}

fn arguments(block: Block, action: Action) -> Json {
    match action {
        Action::Read => json!([block, null]),
        Action::Write(value) => json!([block, value]),
    }
}

fn result(block: Block, action: Action, completion: &What) -> Json {
    match completion {
        What::Ok { content: Some(Content::Whole(value)), .. } => json!([block, value]),
        What::Ok { content: Some(Content::Broken(what)), .. } => json!([block, what]),
        What::Fail { why, .. } | What::Unknown { why, .. } => json!(why),
        What::Ok { content: None, .. } | What::Invoke { .. } | What::Fault { .. } => arguments(block, action),
    }
}
