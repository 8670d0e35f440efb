//! What a simulated disk does with each request: it has a volatile write cache, slow flushes and discards, and sectors
//! that cannot be read until they are written.
//!
//! The image file has the latest content. The cache has what each sector held at the last flush, for a power cut.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io,
    ops::Range,
    os::unix::fs::FileExt as _,
    path::Path,
    sync::{Condvar, Mutex, MutexGuard},
    thread,
    time::{Duration, Instant},
};

use rand::{Rng, RngExt as _};
use rustix::fs::{FallocateFlags, fallocate};

use super::{Request, Sickness};

/// The unit that is written atomically, and that goes bad.
pub(crate) const SECTOR: u64 = 4096;
/// 35 discards a second, as on SATA SSDs without queued TRIM.
pub(crate) const DISCARD_TIME: Duration = Duration::from_millis(28);
const FLUSH_TIME: Duration = Duration::from_millis(4);
/// A full cache, of 64 MiB, is written back.
const CACHE_SECTORS: usize = 16_384;
const NOT_POISONED: &str = "no code panics while it holds this lock";

/// The medium and the cache of a disk. Sectors are named by their offsets.
#[derive(Debug)]
pub(crate) struct Drive {
    image: File,
    state: Mutex<State>,
    power_changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    power: Power,
    /// The durable content of each sector that was written since the last flush.
    cache: BTreeMap<u64, Vec<u8>>,
    bad: BTreeSet<u64>,
    marker: Vec<u8>,
    marked: BTreeSet<u64>,
    discards: u32,
    /// With the time at which it ends.
    sickness: Option<(Sickness, Instant)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Power {
    #[default]
    On,
    /// The next flush of several sectors will be held.
    Failing,
    /// A flush waits for the cut, and all other requests wait behind it.
    Holding,
    /// Every request fails.
    Off,
}

impl Drive {
    pub(super) fn create(image: &Path, bytes: u64) -> io::Result<Self> {
        let image = File::create_new(image)?;
        image.set_len(bytes)?;
        Ok(Self { image, state: Mutex::default(), power_changed: Condvar::new() })
    }

    /// Holds the next flush of several sectors until [`Self::power_off`], so that there is something to tear.
    pub(crate) fn hold_next_flush(&self) {
        self.lock().power = Power::Failing;
    }

    pub(crate) fn is_holding(&self) -> bool {
        self.lock().power == Power::Holding
    }

    /// Loses each sector of the cache with a probability of a half. Returns how many it lost, and how many it kept.
    pub(crate) fn power_off(&self, random: &mut impl Rng) -> io::Result<(usize, usize)> {
        let mut state = self.lock();
        state.power = Power::Off;
        self.power_changed.notify_all();
        let (lost, kept): (Vec<_>, Vec<_>) =
            std::mem::take(&mut state.cache).into_iter().partition(|_| random.random());
        lost.iter().try_for_each(|(sector, durable)| self.image.write_all_at(durable, *sector))?;
        Ok((lost.len(), kept.len()))
    }

    /// Also ends a sickness.
    pub(crate) fn power_on(&self) {
        let mut state = self.lock();
        state.power = Power::On;
        state.sickness = None;
        self.power_changed.notify_all();
    }

    /// Makes the disk sick until that time, when a request that is still delayed succeeds.
    pub(crate) fn sicken(&self, sickness: Sickness, until: Instant) {
        self.lock().sickness = Some((sickness, until));
    }

    /// Fails every read of this sector until it is written.
    pub(crate) fn spoil(&self, sector: u64) {
        self.lock().bad.insert(sector);
    }

    /// Makes the bad sectors readable again, and returns them.
    pub(crate) fn take_bad_sectors(&self) -> BTreeSet<u64> {
        std::mem::take(&mut self.lock().bad)
    }

    /// Starts to note the sectors that are written with `marker` at their start.
    pub(crate) fn watch_for(&self, marker: &[u8]) {
        self.lock().marker = marker.to_vec();
    }

    /// Ends [`Self::watch_for`], and returns its sectors.
    pub(crate) fn take_marked(&self) -> BTreeSet<u64> {
        let mut state = self.lock();
        state.marker.clear();
        std::mem::take(&mut state.marked)
    }

    /// Returns the number of discards so far.
    pub(crate) fn discards(&self) -> u32 {
        self.lock().discards
    }

    /// Returns the latest content, whatever the state of the drive.
    pub(crate) fn content(&self, offset: u64, length: u64) -> io::Result<Vec<u8>> {
        let mut data = vec![0; length as usize];
        self.image.read_exact_at(&mut data, offset).map(|()| data)
    }

    pub(super) fn read(&self, offset: u64, length: u64) -> io::Result<Vec<u8>> {
        self.suffer(Request::Read)?;
        match powered(self.lock())?.bad.range(sectors(offset, length)).next() {
            Some(_) => Err(io::ErrorKind::InvalidData.into()),
            None => self.content(offset, length),
        }
    }

    pub(super) fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.suffer(Request::Write)?;
        let mut state = powered(self.lock())?;
        if state.cache.len() >= CACHE_SECTORS {
            state.cache.clear();
        }
        for sector in sectors(offset, data.len() as u64).step_by(SECTOR as usize) {
            let before = self.content(sector, SECTOR)?;
            state.cache.entry(sector).or_insert(before);
            state.bad.remove(&sector);
            let start = sector.checked_sub(offset).filter(|_| !state.marker.is_empty());
            if start.is_some_and(|start| data[start as usize..].starts_with(&state.marker)) {
                state.marked.insert(sector);
            }
        }
        self.image.write_all_at(data, offset)
    }

    pub(super) fn flush(&self) -> io::Result<()> {
        self.suffer(Request::Flush)?;
        thread::sleep(FLUSH_TIME);
        let mut state = powered(self.lock())?;
        if state.power == Power::Failing && state.cache.len() > 1 {
            state.power = Power::Holding;
            drop(self.power_changed.wait_while(state, |state| state.power == Power::Holding));
            return Err(io::ErrorKind::NotConnected.into());
        }
        state.cache.clear();
        Ok(())
    }

    /// A discard is durable at once, even before the writes that preceded it.
    pub(super) fn discard(&self, offset: u64, length: u64) -> io::Result<()> {
        thread::sleep(DISCARD_TIME);
        let mut state = powered(self.lock())?;
        state.discards += 1;
        state.cache.retain(|sector, _| !(offset..offset + length).contains(sector));
        Ok(fallocate(&self.image, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, length)?)
    }

    fn suffer(&self, request: Request) -> io::Result<()> {
        let state = self.lock();
        let Some((sickness, until)) = state.sickness.filter(|(it, _)| it.affects.contains(&request)) else {
            return Ok(());
        };
        let left = until.saturating_duration_since(Instant::now());
        drop(self.power_changed.wait_timeout_while(state, sickness.delay.min(left), |state| state.sickness.is_some()));
        if sickness.fails && sickness.delay < left { Err(io::ErrorKind::InvalidData.into()) } else { Ok(()) }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect(NOT_POISONED)
    }
}

fn powered(state: MutexGuard<'_, State>) -> io::Result<MutexGuard<'_, State>> {
    if state.power == Power::Off { Err(io::ErrorKind::NotConnected.into()) } else { Ok(state) }
}

/// Returns the range in which the sectors of a request begin.
const fn sectors(offset: u64, length: u64) -> Range<u64> {
    offset / SECTOR * SECTOR..offset + length
}
