//! Records the register operations in the run's journal, and in memory for the checker.
//!
//! An operation's id is the index of its invocation in the journal, so a violation names the lines that prove it.
//! Values are `[block, value]` pairs, as in Jepsen's tests of independent registers.

use std::{
    collections::HashMap,
    fs::File,
    io::{self, BufRead as _, BufReader},
    path::Path,
    sync::{Arc, Mutex, MutexGuard},
    time::Instant,
};

use serde_json::{Value as Json, from_value, json};

use super::{LAST_READER, NAME};
use crate::{
    chaos::journal::{self, Entry, Journal, Outcome},
    history::{Action, Block, Content, Event, OperationId, ProcessId, Stall, What, stall},
};

/// About 14 hours of the workload, in 1 GiB. Later events go only to the journal; a prefix is still a valid history.
pub(super) const MAX_EVENTS: usize = 20_000_000;

/// Puts the operations of all clients in one total order.
#[derive(Debug)]
pub struct Recorder {
    clients: u32,
    started: Instant,
    journal: Arc<Journal>,
    /// Locked around each append to the journal, so that both have the same order.
    history: Mutex<History>,
}

#[derive(Default, Debug)]
struct History {
    events: Vec<Event>,
    /// At most one operation per client.
    in_flight: HashMap<OperationId, (Block, Action)>,
}

impl Recorder {
    /// Returns a recorder for this number of clients.
    pub fn new(journal: Arc<Journal>, clients: u32) -> Self {
        Self { clients, started: Instant::now(), journal, history: Mutex::default() }
    }

    /// Removes and returns the events so far.
    pub fn take_events(&self) -> Vec<Event> {
        std::mem::take(&mut self.lock().events)
    }

    pub(crate) fn stall_since(&self, since: Instant) -> Stall {
        stall(&self.lock().events, self.micros(since), self.micros(Instant::now()))
    }

    pub(super) fn invoke(&self, process: ProcessId, block: Block, action: Action) -> OperationId {
        // A client's process id grows by `clients` after an unknown outcome, but its number in the journal stays.
        let client = if process == LAST_READER { self.clients } else { process.0 % self.clients };
        let operation = if action == Action::Read { "read" } else { "write" };
        let mut history = self.lock();
        let op = OperationId(self.journal.invoke(NAME, client, operation, arguments(block, action)));
        history.in_flight.insert(op, (block, action));
        history.push(self.micros(Instant::now()), What::Invoke { op, process, block, action });
        op
    }

    pub(super) fn record(&self, what: What) {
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
        history.push(self.micros(Instant::now()), what);
    }

    fn micros(&self, at: Instant) -> u64 {
        at.duration_since(self.started).as_micros() as u64
    }

    fn lock(&self) -> MutexGuard<'_, History> {
        self.history.lock().expect("no code panics while it holds this lock")
    }
}

impl History {
    fn push(&mut self, at_us: u64, what: What) {
        if self.events.len() < MAX_EVENTS {
            self.events.push(Event { at_us, what });
        }
    }
}

/// Loads the register operations of a journal, or a history of plain [`Event`]s, as earlier releases wrote it.
///
/// # Errors
/// If the file cannot be read or a line is not valid.
pub fn load_history(path: &Path) -> io::Result<Vec<Event>> {
    let mut events = Vec::new();
    let mut in_flight = HashMap::new();
    for line in BufReader::new(File::open(path)?).lines() {
        let line: Json = serde_json::from_str(&line?)?;
        if line["index"].is_null() {
            events.push(from_value(line)?);
            continue;
        }
        let Entry { index, at_us, event } = from_value(line)?;
        let what = match event {
            journal::Event::Invoke { workload, client, value, .. } if workload == NAME => {
                let (block, written): (_, Option<_>) = from_value(value)?;
                let action = written.map_or(Action::Read, Action::Write);
                in_flight.insert(index, action);
                What::Invoke { op: OperationId(index), process: ProcessId(client), block, action }
            }
            journal::Event::Complete { invoke, outcome, value } => {
                let Some(action) = in_flight.remove(&invoke) else { continue };
                let op = OperationId(invoke);
                let read = &value[1];
                let content = || from_value(read.clone()).map_or(Content::Broken(read.to_string()), Content::Whole);
                match outcome {
                    Outcome::Ok => What::Ok { op, content: (action == Action::Read).then(content) },
                    Outcome::Fail => What::Fail { op, why: value.to_string() },
                    Outcome::Unknown => What::Unknown { op, why: value.to_string() },
                }
            }
            _ => continue,
        };
        events.push(Event { at_us, what });
    }
    Ok(events)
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
