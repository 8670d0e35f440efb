//! One writer whose writes each depend on the one before, like those of a database and its log.

use std::{
    collections::HashMap,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    thread,
};

use super::{RETRY_PAUSE, TIMEOUT, VOLUMES};
use crate::{
    history::{Block, Value},
    nbd::{Address, NbdClient},
    stamp::{self, BLOCK_BYTES},
};

/// The number of blocks (cells) that a chain of dependent writes uses in rotation. Each is in its own chunk, so
/// consecutive writes usually go to different primaries.
pub(super) const CELLS: u64 = 16;
pub(super) const VOLUME_BYTES: u64 = CELLS << 20;

/// The block that one write in a chain of dependent writes goes to.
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

    /// Returns the sequence number of the last write in the chain of dependent writes that may have been sent.
    pub(super) fn issued(&self) -> u64 {
        self.acknowledged() + 1
    }

    /// Returns the block that write number `write` of this chain goes to. All chains use the same chunks, at different
    /// offsets.
    pub(super) const fn cell(&self, write: u64) -> Cell {
        let cell = write % CELLS;
        let offset = (cell << 20) + self.number * BLOCK_BYTES as u64;
        Cell { volume: cell as usize % VOLUMES.len(), offset, block: Block(self.number * CELLS + cell) }
    }

    /// Writes until `done`, retrying failed writes. A block is always written through the same SDC, which orders a
    /// retry after the failed attempt.
    pub(super) fn write_until(&self, done: &AtomicBool, servers: &[Address], seed: u64) {
        let mut disks = HashMap::new();
        while !done.load(SeqCst) {
            let write = self.issued();
            let Cell { volume, offset, block } = self.cell(write);
            let server = block.0 as usize / VOLUMES.len() % servers.len();
            let open = || NbdClient::open(servers[server].clone(), VOLUMES[volume], TIMEOUT).ok();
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
