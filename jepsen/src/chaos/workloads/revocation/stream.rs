//! A connection that keeps reading or writing during a round.

use std::{
    ops::Range,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use super::{
    super::support::{Disk, Halt},
    checker::{Io, IoKind},
};

/// Keeps the load light.
const IO_INTERVAL: Duration = Duration::from_millis(20);
/// Bounds a round's history, even if its command waits for a leader.
const MAX_IOS: usize = 2_000;

pub(super) struct Stream {
    disk: Disk,
    by_victim: bool,
    blocks: Range<u64>,
    writes: bool,
    pub(super) ios: Vec<Io>,
}

impl Stream {
    pub(super) const fn writer(disk: Disk, by_victim: bool, block: u64) -> Self {
        Self { disk, by_victim, blocks: block..block + 1, writes: true, ios: Vec::new() }
    }

    pub(super) const fn reader(disk: Disk, by_victim: bool, blocks: Range<u64>) -> Self {
        Self { disk, by_victim, blocks, writes: false, ios: Vec::new() }
    }

    /// Sends at least one request, and more until one fails or `stop` is set. Returns the stream's history.
    pub(super) fn run(mut self, stop: &AtomicBool) -> Result<Vec<Io>, Halt> {
        while self.request()? && !stop.load(Ordering::Relaxed) && self.ios.len() < MAX_IOS {
            thread::sleep(IO_INTERVAL);
        }
        Ok(self.ios)
    }

    /// Sends one request, and returns whether it succeeded.
    pub(super) fn request(&mut self) -> Result<bool, Halt> {
        let Self { disk, by_victim, blocks, ios, .. } = self;
        if self.writes {
            let value = ios.len() as u64 + 1;
            let acknowledged = disk.write(blocks.clone(), value).is_ok();
            let kind = IoKind::Write { value, acknowledged };
            ios.push(Io { invoked: disk.invoked, by_victim: *by_victim, block: blocks.start, kind });
            return Ok(acknowledged);
        }
        let values = disk.read(blocks.clone()).ok().transpose();
        let values = values.map_err(|why| Halt::Violation(format!("the read at index {}: {why}", disk.invoked)))?;
        for (position, block) in blocks.clone().enumerate() {
            let kind = IoKind::Read { value: values.as_ref().map(|values| values[position]) };
            ios.push(Io { invoked: disk.invoked, by_victim: *by_victim, block, kind });
        }
        Ok(values.is_some())
    }
}
