//! Records the history in memory for the checkers, and as JSON lines on disk for inspection, also after a crash.

use std::{
    fs::File,
    io::{self, BufRead as _, BufReader, BufWriter, Write as _},
    path::Path,
    sync::Mutex,
    time::Instant,
};

use super::{Action, Block, Event, OperationId, ProcessId, Record, What};

/// Records the history of operations and faults, for all clients and the fault injector. Its lock totally orders the
/// events.
#[derive(Debug)]
pub struct Recorder {
    started: Instant,
    inner: Mutex<Inner>,
}

#[derive(Debug)]
struct Inner {
    file: BufWriter<File>,
    events: Vec<Event>,
    next: u64,
}

impl Recorder {
    /// Creates the file; times count from now.
    ///
    /// # Errors
    /// When it cannot be created.
    pub fn create(path: &Path) -> io::Result<Self> {
        let inner = Inner { file: BufWriter::new(File::create(path)?), events: Vec::new(), next: 0 };
        Ok(Self { started: Instant::now(), inner: Mutex::new(inner) })
    }

    /// Records in the Jepsen history that a test client is about to send a read or write.
    pub fn invoke(&self, process: ProcessId, block: Block, action: Action) -> OperationId {
        self.with(|inner| {
            let op = OperationId(inner.next);
            inner.next += 1;
            (What::Invoke { op, process, block, action }, op)
        })
    }

    /// Appends an operation's completion or an injected fault to the Jepsen history.
    pub fn record(&self, what: What) {
        self.with(|_| (what, ()));
    }

    /// Appends an injected fault or a progress note to the Jepsen history.
    pub fn fault(&self, text: impl Into<String>) {
        self.record(What::Fault { text: text.into() });
    }

    /// Returns the time since the test run began, on the clock that timestamps the history's events.
    pub fn now_us(&self) -> u64 {
        self.started.elapsed().as_micros() as u64
    }

    /// All events so far; flushes the file.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn events(&self) -> io::Result<Vec<Event>> {
        let mut inner = self.inner.lock().expect("no code panics while it holds this lock");
        inner.file.flush()?;
        Ok(inner.events.clone())
    }

    fn with<T>(&self, make: impl FnOnce(&mut Inner) -> (What, T)) -> T {
        let mut inner = self.inner.lock().expect("no code panics while it holds this lock");
        let (what, result) = make(&mut inner);
        // Read the clock inside the lock, so that timestamps agree with the order of events.
        let at_us = self.started.elapsed().as_micros() as u64;
        let event = Event { at_us, what };
        // The checkers use the history's in-memory copy; an error writing its file surfaces at the flush.
        if serde_json::to_writer(&mut inner.file, &event).is_ok() {
            drop(inner.file.write_all(b"\n"));
        }
        // Flush at each fault, so that a person tailing the history file sees the test's progress.
        if let What::Fault { .. } = event.what {
            drop(inner.file.flush());
        }
        inner.events.push(event);
        result
    }
}

impl Record for Recorder {
    fn invoke(&self, process: ProcessId, block: Block, action: Action) -> OperationId {
        Self::invoke(self, process, block, action)
    }

    fn record(&self, what: What) {
        Self::record(self, what);
    }
}

/// Loads a recorded history, so that it can be checked again.
///
/// # Errors
/// If the file cannot be read or a line is not a valid event.
pub fn load(path: &Path) -> io::Result<Vec<Event>> {
    let lines = BufReader::new(File::open(path)?).lines();
    lines.map(|line| serde_json::from_str(&line?).map_err(io::Error::from)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Content, Value};

    #[test]
    fn what_was_recorded_is_read_back_in_the_same_order() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history.jsonl");
        let recorder = Recorder::create(&path).unwrap();
        let first = recorder.invoke(ProcessId(1), Block(2), Action::Write(Value::for_client(1, 1)));
        let second = recorder.invoke(ProcessId(2), Block(2), Action::Read);
        recorder.fault("kill sds1");
        recorder.record(What::Unknown { op: first, why: "closed".into() });
        recorder.record(What::Ok { op: second, content: Some(Content::Whole(Value::for_client(1, 1))) });
        let events = recorder.events().unwrap();
        assert_eq!(load(&path).unwrap(), events);
        assert_eq!((first, second, events.len()), (OperationId(0), OperationId(1), 5));
        assert!(events.is_sorted_by_key(|event| event.at_us));
    }
}
