//! The journal of a chaos run: every workload's operations, the faults and the leaders, in one total order.
//!
//! It is written as JSON lines and never held in memory, so a run's length is limited only by the disk. The report is
//! made from it. Each workload keeps what its own checker needs.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, BufRead as _, BufReader, BufWriter, Write as _},
    path::Path,
    sync::{Mutex, MutexGuard},
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The journal's file name in a run's directory.
pub const FILE: &str = "history.jsonl";

/// One line of the journal.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Entry {
    /// The line's position, from 0. Checkers order events by this, never by time.
    pub index: u64,
    /// The time since the run began.
    pub at_us: u64,
    /// What happened.
    #[serde(flatten)]
    pub event: Event,
}

/// What a journal entry records.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum Event {
    /// A client is about to send a request.
    Invoke {
        /// The workload's name.
        workload: String,
        /// The client's number within its workload. A client has one operation at a time.
        client: u32,
        /// The operation's name, such as `read` or `rename`.
        operation: String,
        /// The operation's arguments.
        value: Value,
    },
    /// A client's operation ended.
    Complete {
        /// The index of the operation's `Invoke` entry.
        invoke: u64,
        /// Whether the operation took effect.
        outcome: Outcome,
        /// The result, or the error.
        value: Value,
    },
    /// A nemesis begins a round. Rounds never overlap.
    FaultBegin {
        /// The nemesis's name.
        nemesis: String,
    },
    /// The round's faults have been undone.
    FaultEnd,
    /// The cluster is healthy again after a round.
    Healthy,
    /// Another MDM leads.
    Leader {
        /// The leader's name; `None` if no MDM names one.
        name: Option<String>,
    },
    /// A step of a nemesis or of the run, such as "kill mdm2".
    Note {
        /// The step, for people.
        text: String,
    },
}

/// How an operation ended, in Jepsen's three classes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The operation took effect, or read a value.
    Ok,
    /// The operation certainly had no effect.
    Fail,
    /// The operation may have taken effect, may do so later, or never.
    Unknown,
}

/// The writer of the journal, shared by all threads of a run.
#[derive(Debug)]
pub struct Journal {
    started: Instant,
    writer: Mutex<Writer>,
}

#[derive(Debug)]
struct Writer {
    file: BufWriter<File>,
    next_index: u64,
    /// The workload and start of each operation in flight, of which a client has at most one.
    open: BTreeMap<u64, (String, Instant)>,
    /// The first write error, which [`Journal::flush`] reports.
    error: Option<io::Error>,
}

impl Journal {
    /// Creates the file; times count from now.
    ///
    /// # Errors
    /// If it cannot be created.
    pub fn create(path: &Path) -> io::Result<Self> {
        let writer =
            Writer { file: BufWriter::new(File::create(path)?), next_index: 0, open: BTreeMap::new(), error: None };
        Ok(Self { started: Instant::now(), writer: Mutex::new(writer) })
    }

    /// Records an invocation and returns its index. Call it before the request is sent.
    pub fn invoke(&self, workload: &str, client: u32, operation: &str, value: Value) -> u64 {
        self.record(Event::Invoke { workload: workload.to_owned(), client, operation: operation.to_owned(), value })
    }

    /// Records a completion and returns its index. Call it after the reply arrived.
    pub fn complete(&self, invoke: u64, outcome: Outcome, value: Value) -> u64 {
        self.record(Event::Complete { invoke, outcome, value })
    }

    /// Records a step of a nemesis or of the run.
    pub fn note(&self, text: impl Into<String>) {
        self.record(Event::Note { text: text.into() });
    }

    /// Appends an event and returns its index.
    pub fn record(&self, event: Event) -> u64 {
        // Operations are buffered. Other events are flushed, so that `tail -f` shows the run's progress.
        let flush = !matches!(event, Event::Invoke { .. } | Event::Complete { .. });
        let mut writer = self.lock();
        let entry = Entry { index: writer.next_index, at_us: self.started.elapsed().as_micros() as u64, event };
        writer.next_index += 1;
        if let Event::Invoke { workload, .. } = &entry.event {
            writer.open.insert(entry.index, (workload.clone(), Instant::now()));
        } else if let Event::Complete { invoke, .. } = &entry.event {
            writer.open.remove(invoke);
        }
        let written = serde_json::to_writer(&mut writer.file, &entry)
            .map_err(io::Error::from)
            .and_then(|()| writer.file.write_all(b"\n"))
            .and_then(|()| if flush { writer.file.flush() } else { Ok(()) });
        if let Err(error) = written {
            writer.error.get_or_insert(error);
        }
        entry.index
    }

    /// Returns the index and the age of a workload's oldest operation in flight.
    pub(super) fn oldest_open(&self, workload: &str) -> Option<(u64, Duration)> {
        self.lock().open.iter().find(|(_, (own, _))| own == workload).map(|(index, (_, at))| (*index, at.elapsed()))
    }

    /// Writes the buffered entries.
    ///
    /// # Errors
    /// If this or any earlier write failed.
    pub fn flush(&self) -> io::Result<()> {
        let mut writer = self.lock();
        writer.error.take().map_or_else(|| writer.file.flush(), Err)
    }

    fn lock(&self) -> MutexGuard<'_, Writer> {
        self.writer.lock().expect("no code panics while it holds this lock")
    }
}

/// Reads a journal, one entry at a time.
///
/// # Errors
/// If the file cannot be opened.
pub fn read(path: &Path) -> io::Result<impl Iterator<Item = io::Result<Entry>> + use<>> {
    Ok(BufReader::new(File::open(path)?).lines().map(|line| Ok(serde_json::from_str(&line?)?)))
}
