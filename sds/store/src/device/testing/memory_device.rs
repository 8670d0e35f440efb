//! An in-memory device for crash tests. It tracks each page's durable content and its unsynced writes. By default
//! operations complete immediately; in manual mode they wait until [`MemoryDevice::step`] runs them in a seeded order.
//!
//! A crash keeps, independently for each 512-byte sector, either the durable bytes or those of any unsynced write,
//! which covers lost, torn and reordered writes. Operations that were submitted but not run may take partial effect.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use bytes::{Bytes, BytesMut};
use rand::{Rng, RngExt};

use crate::device::{ALIGNMENT, Completion, Device, DeviceError, Done, Op, OpKind, Outcome};

/// The unit that disks write atomically.
const SECTOR: usize = 512;
/// Disk sectors per 4 KiB page of the simulated device.
pub const SECTORS: usize = ALIGNMENT / SECTOR;

/// A page that was written and not synced when power failed.
#[derive(Clone, Copy, Debug)]
pub struct UnsyncedPage {
    /// The page's position among the writes that were unsynced at the simulated power loss.
    pub number: usize,
    /// The total number of page writes that were unsynced at the simulated power loss.
    pub total: usize,
}

/// How often in a row the simulation's random choice must hit an operation of the slow kind before it runs.
const SLOW_TRIES: usize = 4;

/// Shared until it is written, because the crash tests copy a whole device at every IO boundary.
type Page = Arc<[u8; ALIGNMENT]>;

/// An in-memory device that can simulate power loss.
pub struct MemoryDevice {
    capacity: u64,
    state: Mutex<State>,
}

/// A durability guarantee that the device violates on purpose, to prove that a crash checker notices.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DurabilityBug {
    /// Injected disk bug: writes that should be durable on completion are not.
    WriteDurable,
    /// Injected disk bug: syncs make nothing durable.
    Sync,
}

#[derive(Default)]
struct State {
    durability_bug: Option<DurabilityBug>,
    durable: BTreeMap<u64, Page>,
    /// The page contents that reads see; pages not here are as in `durable`.
    visible: BTreeMap<u64, Page>,
    /// Page images since the last sync, oldest first, each with the number of the write that made it.
    unsynced: Vec<(u64, u64, Page)>,
    /// The pages whose reads fail until they are written.
    unreadable: BTreeSet<u64>,
    writes: u64,
    boundary: u64,
    manual: bool,
    slow: Option<OpKind>,
    dead: bool,
    /// Operations that were submitted and have not run yet; a sync remembers which writes it covers.
    queue: Vec<(Op, u64, Completion)>,
}

impl MemoryDevice {
    /// Creates a simulated in-memory device that is all zeros.
    pub fn new(capacity: u64) -> Arc<Self> {
        Arc::new(Self { capacity, state: Mutex::default() })
    }

    /// Sets whether the simulated device queues operations until the test calls [`Self::step`].
    pub fn set_manual(&self, manual: bool) {
        self.state().manual = manual;
    }

    /// Makes the simulated device usually run this kind of operation last, so that rare orderings become common.
    pub fn set_slow(&self, kind: Option<OpKind>) {
        self.state().slow = kind;
    }

    /// Makes the simulated device violate the given durability guarantee.
    pub fn set_durability_bug(&self, bug: DurabilityBug) {
        self.state().durability_bug = Some(bug);
    }

    /// Returns the number of operations that the simulated device has queued and not run yet.
    pub fn queued(&self) -> usize {
        self.state().queue.len()
    }

    /// Runs one random waiting operation; durable writes keep their order. Returns `false` if none is waiting.
    pub fn step(&self, random: &mut impl Rng) -> bool {
        let mut state = self.state();
        if state.queue.is_empty() {
            return false;
        }
        let mut choice = random.random_range(0..state.queue.len());
        for _ in 0..SLOW_TRIES {
            if state.slow == Some(state.queue[choice].0.kind()) {
                choice = random.random_range(0..state.queue.len());
            }
        }
        if let Op::WriteDurable { .. } = state.queue[choice].0 {
            let first = state.queue.iter().position(|(op, ..)| matches!(op, Op::WriteDurable { .. }));
            choice = first.unwrap_or(choice);
        }
        state.boundary += 1;
        let (op, covers, done) = state.queue.remove(choice);
        let outcome = state.execute(op, covers);
        drop(state);
        done(outcome);
        true
    }

    /// Simulates a power loss. This device stops responding, and the returned one holds what survived.
    pub fn crash(&self, random: &mut impl Rng) -> Arc<Self> {
        let survivor = self.after_power_loss(|_| {
            let all = random.random_ratio(1, 3);
            let none = random.random_ratio(1, 3);
            let mut kept = [all; SECTORS];
            kept.iter_mut().for_each(|kept| *kept = *kept || (!none && random.random()));
            kept
        });
        let mut state = self.state();
        state.dead = true;
        state.queue.clear();
        survivor
    }

    /// Returns what would survive a power loss at this point, leaving this device running. `keep` chooses the surviving
    /// sectors of each unsynced page; it is called in write order, with in-flight operations last.
    pub fn after_power_loss(&self, mut keep: impl FnMut(UnsyncedPage) -> [bool; SECTORS]) -> Arc<Self> {
        let state = self.state();
        let mut surviving = State {
            durable: state.durable.clone(),
            visible: state.visible.clone(),
            unsynced: state.unsynced.clone(),
            writes: state.writes,
            ..State::default()
        };
        for (op, ..) in &state.queue {
            surviving.execute_as_unsynced(op);
        }
        let unreadable = state.unreadable.clone();
        drop(state);
        let total = surviving.unsynced.len();
        for (number, (_, page, content)) in surviving.unsynced.into_iter().enumerate() {
            let target = Arc::make_mut(surviving.durable.entry(page).or_insert_with(|| Arc::new([0; ALIGNMENT])));
            for (sector, kept) in keep(UnsyncedPage { number, total }).into_iter().enumerate() {
                let bytes = sector * SECTOR..(sector + 1) * SECTOR;
                if kept {
                    target[bytes.clone()].copy_from_slice(&content[bytes]);
                }
            }
        }
        Arc::new(Self {
            capacity: self.capacity,
            state: Mutex::new(State { durable: surviving.durable, unreadable, ..State::default() }),
        })
    }

    /// Returns a counter of IO submissions and completions. If it is unchanged, there is no new point at which to
    /// simulate a crash.
    pub fn boundary(&self) -> u64 {
        self.state().boundary
    }

    /// Silently flips a bit at `offset`, as a bad disk does.
    pub fn corrupt(&self, offset: u64) {
        let mut state = self.state();
        let mut byte = [0];
        state.read(offset, &mut byte);
        let number = state.write(offset, &[byte[0] ^ 0x40]);
        state.make_durable(number);
    }

    /// Makes the page at `offset` a bad sector: reads fail until it is written.
    pub fn spoil(&self, offset: u64) {
        self.state().unreadable.insert(offset / ALIGNMENT as u64);
    }

    /// Returns the offset of each page that was written, and whose durable content `is_wanted`.
    pub fn find_pages(&self, is_wanted: impl Fn(&[u8]) -> bool) -> Vec<u64> {
        let state = self.state();
        state.durable.iter().filter(|(_, page)| is_wanted(&page[..])).map(|(at, _)| at * ALIGNMENT as u64).collect()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Device for MemoryDevice {
    fn capacity(&self) -> u64 {
        self.capacity
    }

    fn submit(&self, op: Op, done: Completion) {
        if let Err(error) = op.check(self.capacity) {
            return done(Err(error));
        }
        let mut state = self.state();
        if state.dead {
            return;
        }
        let covers = state.writes;
        state.boundary += 1;
        if state.manual {
            return state.queue.push((op, covers, done));
        }
        let outcome = state.execute(op, covers);
        drop(state);
        done(outcome);
    }

    /// Runs the operation at once, also in manual mode.
    fn run_now(&self, op: Op) -> Outcome {
        op.check(self.capacity)?;
        let mut state = self.state();
        let covers = state.writes;
        state.boundary += u64::from(op.kind() != OpKind::Read);
        state.execute(op, covers)
    }
}

impl State {
    fn execute(&mut self, op: Op, covers: u64) -> Outcome {
        let (offset, length) = op.extent();
        let pages = offset / ALIGNMENT as u64..(offset + length).div_ceil(ALIGNMENT as u64);
        match op {
            Op::Read { .. } if self.unreadable.range(pages).next().is_some() => {
                return Err(DeviceError::io(OpKind::Read, offset, length, &std::io::Error::other("a bad sector")));
            }
            Op::Read { offset, length } => {
                let mut buffer = BytesMut::zeroed(length);
                self.read(offset, &mut buffer);
                return Ok(Done::Read(buffer));
            }
            Op::WriteDurable { .. } if self.durability_bug == Some(DurabilityBug::WriteDurable) => {
                self.execute_as_unsynced(&op)
            }
            Op::Sync if self.durability_bug == Some(DurabilityBug::Sync) => {}
            Op::WriteDurable { offset, data } => {
                let first = self.writes;
                self.write(offset, data.as_slice());
                // Only this write's pages become durable; other unsynced writes stay unsynced.
                for (number, page, content) in std::mem::take(&mut self.unsynced) {
                    if number >= first {
                        self.durable.insert(page, content);
                    } else if !self.unsynced_superseded(page, offset, data.len() as u64) {
                        self.unsynced.push((number, page, content));
                    }
                }
            }
            Op::Sync => self.make_durable(covers),
            // Allocation does nothing: the in-memory device has all its space from the start.
            Op::Allocate { .. } => {}
            other @ (Op::Write { .. } | Op::WriteMany { .. } | Op::Discard { .. }) => self.execute_as_unsynced(&other),
        }
        Ok(Done::Ok)
    }

    fn execute_as_unsynced(&mut self, op: &Op) {
        match op {
            Op::Write { offset, data } => self.write_pieces(*offset, data),
            Op::WriteMany { writes } => writes.iter().for_each(|(offset, data)| self.write_pieces(*offset, data)),
            Op::WriteDurable { offset, data } => {
                self.write(*offset, data.as_slice());
            }
            Op::Discard { offset, length } => {
                self.write(*offset, &vec![0; *length as usize]);
            }
            Op::Read { .. } | Op::Sync | Op::Allocate { .. } => {}
        }
    }

    fn write_pieces(&mut self, mut offset: u64, data: &[Bytes]) {
        for piece in data {
            self.write(offset, piece);
            offset += piece.len() as u64;
        }
    }

    const fn unsynced_superseded(&self, page: u64, offset: u64, length: u64) -> bool {
        let at = page * ALIGNMENT as u64;
        at >= offset && at < offset + length
    }

    /// Makes durable every unsynced page write with a sequence number below `covers`.
    fn make_durable(&mut self, covers: u64) {
        for (number, page, content) in std::mem::take(&mut self.unsynced) {
            if number < covers {
                self.durable.insert(page, content);
            } else {
                self.unsynced.push((number, page, content));
            }
        }
    }

    fn page(&self, page: u64) -> Option<&Page> {
        self.visible.get(&page).or_else(|| self.durable.get(&page))
    }

    /// Fills a zeroed `buffer`. It visits only written pages, because each open reads the mostly empty journal.
    fn read(&self, offset: u64, buffer: &mut [u8]) {
        let end = offset + buffer.len() as u64;
        let page_bytes = ALIGNMENT as u64;
        let pages = offset / page_bytes..end.div_ceil(page_bytes);
        // The visible pages come last, and so replace the durable ones.
        for (page, content) in self.durable.range(pages.clone()).chain(self.visible.range(pages)) {
            let start = *page * page_bytes;
            let from = start.max(offset);
            let to = (start + page_bytes).min(end);
            let wanted = &content[(from - start) as usize..(to - start) as usize];
            buffer[(from - offset) as usize..(to - offset) as usize].copy_from_slice(wanted);
        }
    }

    /// Writes `bytes` as unsynced page images, and returns the next unused image number.
    fn write(&mut self, offset: u64, bytes: &[u8]) -> u64 {
        let mut done = 0;
        while done < bytes.len() {
            let at = offset + done as u64;
            let page = at / ALIGNMENT as u64;
            let inside = (at % ALIGNMENT as u64) as usize;
            let length = (ALIGNMENT - inside).min(bytes.len() - done);
            let mut content = self.page(page).cloned().unwrap_or_else(|| Arc::new([0; ALIGNMENT]));
            Arc::make_mut(&mut content)[inside..inside + length].copy_from_slice(&bytes[done..done + length]);
            self.visible.insert(page, content.clone());
            self.unreadable.remove(&page);
            self.unsynced.push((self.writes, page, content));
            self.writes += 1;
            done += length;
        }
        self.writes
    }
}
