//! One writer whose writes each depend on the one before, like those of a database and its log.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    thread,
};

use super::{PATIENCE, RETRY_PAUSE, VOLUMES};
use crate::{
    history::{Block, Value},
    nbd::{Address, NbdClient},
    workload::{BLOCK_BYTES, stamp},
};

/// Of one chain. Each is in a chunk of its own, so most neighbours have different primaries.
pub(super) const CELLS: u64 = 16;
pub(super) const VOLUME_BYTES: u64 = CELLS << 20;

/// Where a write goes.
pub(super) struct Cell {
    pub(super) volume: usize,
    pub(super) offset: u64,
    pub(super) block: Block,
}

pub(super) struct Chain {
    number: u64,
    acknowledged: AtomicU64,
}

impl Chain {
    pub(super) const fn new(number: u64) -> Self {
        Self { number, acknowledged: AtomicU64::new(0) }
    }

    pub(super) fn acknowledged(&self) -> u64 {
        self.acknowledged.load(SeqCst)
    }

    /// No later write has been sent.
    pub(super) fn issued(&self) -> u64 {
        self.acknowledged() + 1
    }

    /// The chains share their chunks.
    pub(super) const fn cell(&self, write: u64) -> Cell {
        let cell = write % CELLS;
        let offset = (cell << 20) + self.number * BLOCK_BYTES as u64;
        Cell { volume: cell as usize % VOLUMES.len(), offset, block: Block(self.number * CELLS + cell) }
    }

    /// A write that fails is sent again. A cell is always written through the same SDC, which orders the two.
    pub(super) fn write_until(&self, done: &AtomicBool, servers: &[Address], seed: u64) {
        let mut disks = HashMap::new();
        while !done.load(SeqCst) {
            let write = self.issued();
            let Cell { volume, offset, block } = self.cell(write);
            let server = block.0 as usize / VOLUMES.len() % servers.len();
            let open = || NbdClient::open(servers[server].clone(), VOLUMES[volume], PATIENCE).ok();
            if let Some(mut disk) = disks.remove(&(server, volume)).or_else(open)
                && disk.write(offset, &stamp::write(seed, block, Value(write)), false).is_ok()
            {
                self.acknowledged.store(write, SeqCst);
                disks.insert((server, volume), disk);
            } else {
                thread::sleep(RETRY_PAUSE);
            }
        }
    }
}
