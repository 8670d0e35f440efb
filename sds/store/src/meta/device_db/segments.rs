//! Which segments of the area are free, and how much of each other one is still needed.

use super::{area::SEGMENT, key::Location};

/// Cleaning a fuller segment would gain too little.
const MAX_VICTIM_BYTES: u32 = SEGMENT as u32 / 5 * 4;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Free,
    /// Being filled, part of the manifest, or unreadable: neither cleaned nor freed.
    Held,
    /// A heap segment that is not written any more.
    Closed,
}

/// The state of every segment. It is not stored: the directory and the manifest imply it.
#[derive(Debug, Default)]
pub(super) struct Segments {
    states: Vec<State>,
    /// The bytes of the records in each segment that the directory refers to.
    live: Vec<u32>,
    free: Vec<u32>,
    total_live: u64,
}

pub(super) const fn start_of(segment: u32) -> u64 {
    segment as u64 * SEGMENT as u64
}

pub(super) const fn segment_of(location: Location) -> u32 {
    (location.address() / SEGMENT as u64) as u32
}

impl Segments {
    /// Returns the state of an area with these records and manifest segments, or `None` if they do not fit it.
    pub(super) fn of(count: usize, records: impl Iterator<Item = Location>, manifest: &[u32]) -> Option<Self> {
        let mut segments = Self { states: vec![State::Closed; count], live: vec![0; count], ..Self::default() };
        for location in records {
            segments.live.get(segment_of(location) as usize)?;
            segments.add(location);
        }
        for segment in manifest {
            *segments.states.get_mut(*segment as usize)? = State::Held;
        }
        (0..count as u32).rev().for_each(|segment| segments.free_if_empty(segment));
        Some(segments)
    }

    pub(super) fn grow_to(&mut self, count: usize) {
        self.free.splice(0..0, (self.states.len() as u32..count as u32).rev());
        self.states.resize(count, State::Free);
        self.live.resize(count, 0);
    }

    pub(super) const fn count(&self) -> usize {
        self.states.len()
    }

    pub(super) const fn free(&self) -> usize {
        self.free.len()
    }

    pub(super) fn live(&self, segment: u32) -> usize {
        self.live[segment as usize] as usize
    }

    pub(super) const fn total_live(&self) -> u64 {
        self.total_live
    }

    /// Takes a free segment, which is held until [`Self::close`].
    pub(super) fn take(&mut self) -> Option<u32> {
        self.free.pop().inspect(|segment| self.hold(*segment))
    }

    pub(super) fn hold(&mut self, segment: u32) {
        self.states[segment as usize] = State::Held;
    }

    /// Lets a segment be reused. The segment's last commit must be durable, or a crash could leave the anchor referring
    /// to overwritten records.
    pub(super) fn close(&mut self, segment: u32) {
        self.states[segment as usize] = State::Closed;
        self.free_if_empty(segment);
    }

    pub(super) fn add(&mut self, location: Location) {
        self.live[segment_of(location) as usize] += location.bytes() as u32;
        self.total_live += location.bytes() as u64;
    }

    /// Notes that a durable commit has replaced a record.
    pub(super) fn remove(&mut self, location: Location) {
        self.live[segment_of(location) as usize] -= location.bytes() as u32;
        self.total_live -= location.bytes() as u64;
        self.free_if_empty(segment_of(location));
    }

    /// Returns up to `limit` segments that are worth cleaning, the emptiest first.
    pub(super) fn victims(&self, limit: usize) -> Vec<u32> {
        let all = (0..).zip(self.states.iter().zip(&self.live));
        let worthwhile = all.filter(|(_, (state, live))| **state == State::Closed && **live <= MAX_VICTIM_BYTES);
        let mut victims: Vec<(u32, u32)> = worthwhile.map(|(segment, (_, live))| (*live, segment)).collect();
        if victims.len() > limit {
            victims.select_nth_unstable(limit);
            victims.truncate(limit);
        }
        victims.sort_unstable();
        victims.into_iter().map(|(_, segment)| segment).collect()
    }

    fn free_if_empty(&mut self, segment: u32) {
        if self.states[segment as usize] == State::Closed && self.live(segment) == 0 {
            self.states[segment as usize] = State::Free;
            self.free.push(segment);
        }
    }
}
