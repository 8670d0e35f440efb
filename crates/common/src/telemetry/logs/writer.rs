//! Writes log lines on a thread of their own, so that a log that nobody reads, or a hung disk, stops no daemon. Lines
//! that do not fit into the queue are dropped and counted.

use std::{
    io::{self, Write},
    mem,
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tracing_subscriber::fmt::MakeWriter;

use super::metrics::DROPPED;

/// About 5,000 lines.
const MAX_QUEUED_BYTES: usize = 1 << 20;

/// The queue of a log's thread. Clones share it.
#[derive(Clone, Debug, Default)]
pub(super) struct LogWriter(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    queue: Mutex<Queue>,
    filled: Condvar,
    emptied: Condvar,
}

#[derive(Debug, Default)]
struct Queue {
    lines: Vec<u8>,
    dropped: u64,
    is_writing: bool,
}

impl LogWriter {
    /// Starts the thread, which runs until the process ends.
    pub(super) fn start(mut log: impl Write + Send + 'static) -> io::Result<Self> {
        let writer = Self::default();
        let queue = writer.clone();
        std::thread::Builder::new().name("log".to_owned()).spawn(move || {
            loop {
                let (lines, dropped) = queue.take();
                // Processes may share a pipe, which keeps only short writes in one piece.
                for line in lines.split_inclusive(|byte| *byte == b'\n') {
                    drop(log.write_all(line));
                }
                if dropped > 0 {
                    tracing::warn!(lines = dropped, "log lines were dropped, because the log was not read in time");
                }
            }
        })?;
        Ok(writer)
    }

    /// Returns whether all lines were written in time.
    pub(super) fn wait_until_written(&self, timeout: Duration) -> bool {
        let is_behind = |queue: &mut Queue| queue.is_writing || !queue.lines.is_empty();
        let waited = self.0.emptied.wait_timeout_while(self.queue(), timeout, is_behind);
        !waited.unwrap_or_else(PoisonError::into_inner).1.timed_out()
    }

    /// Waits for lines, and returns them with the number that were dropped after them.
    fn take(&self) -> (Vec<u8>, u64) {
        let mut queue = self.queue();
        queue.is_writing = false;
        self.0.emptied.notify_all();
        let waited = self.0.filled.wait_while(queue, |queue| queue.lines.is_empty());
        let mut queue = waited.unwrap_or_else(PoisonError::into_inner);
        queue.is_writing = true;
        (mem::take(&mut queue.lines), mem::take(&mut queue.dropped))
    }

    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.0.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The formatter writes each line with one call.
impl Write for &LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut queue = self.queue();
        if queue.lines.len() < MAX_QUEUED_BYTES {
            queue.lines.extend_from_slice(line);
            self.0.filled.notify_one();
        } else {
            queue.dropped += 1;
            drop(queue);
            DROPPED.shared([]).increment();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for LogWriter {
    type Writer = &'a Self;

    fn make_writer(&'a self) -> &'a Self {
        self
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};

    use super::*;

    #[test]
    fn a_log_that_is_not_read_loses_whole_lines_and_holds_up_nobody() {
        const LINES: u64 = 4_000;
        let (reader, pipe) = io::pipe().unwrap();
        let writer = LogWriter::start(pipe).unwrap();
        for number in 0..LINES {
            (&writer).write_all(format!("{number:1000}\n").as_bytes()).unwrap();
        }
        assert!(!writer.wait_until_written(Duration::from_millis(1)));

        let reading = std::thread::spawn(|| {
            let lines = BufReader::new(reader).lines().map(Result::unwrap);
            let lines = lines.take_while(|line| line != "end").inspect(|line| assert_eq!(line.len(), 1000));
            Vec::from_iter(lines.map(|line| line.trim().parse::<u64>().unwrap()))
        });
        assert!(writer.wait_until_written(Duration::from_secs(600)));
        (&writer).write_all(b"end\n").unwrap();
        let numbers = reading.join().unwrap();
        assert!(numbers.is_sorted() && (1_000..LINES).contains(&(numbers.len() as u64)), "{}", numbers.len());
    }
}
