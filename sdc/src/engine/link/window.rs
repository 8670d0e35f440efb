//! Flow control on the connection to one device. A deep queue waits here, where it delays only its own volume, and not
//! in the socket, the server or the disks, where it would delay every request.
//!
//! Reads and writes have separate windows, so that reads do not wait here for stalled writes. Of the volumes that wait,
//! the one with the fewest bytes in flight goes first.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use pflex_proto::data::WriteKind;
use pflex_proto::ids::VolumeId;
use tokio::time::Instant;

use super::{Operation, Request, Submission, planted_bugs};

/// Bytes in flight of one volume: a chunk each for the network, the primary's disk, the secondary's, and the sync.
pub(super) const VOLUME_BYTES: u32 = 4 << 20;
/// Bytes in flight of all volumes. More than one volume can use, because a snapshot or a move may hold its requests.
const LINK_BYTES: u32 = 6 << 20;
/// Bytes that a volume may always have in flight, so that a few small requests never wait for other volumes.
const GUARANTEED_BYTES: u32 = 128 << 10;
/// What a small request counts as. It limits a volume to 128 requests.
const MIN_COST: u32 = 32 << 10;

/// The requests that wait for their turn, and the bytes of those in flight.
#[derive(Debug, Default)]
pub(super) struct Window {
    /// The bytes in flight of all reads, and of all writes.
    totals: [Arc<AtomicU32>; 2],
    in_flight: BTreeMap<Flow, Arc<InFlight>>,
    /// In the order of their turns. No queue is empty. The front ends bound the number of requests.
    waiting: VecDeque<(Flow, VecDeque<Submission>)>,
    /// The device has asked for no background requests until then.
    paused_until: Option<Instant>,
}

/// The reads or the writes of one volume.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Flow {
    volume: VolumeId,
    writes: bool,
}

#[derive(Debug)]
struct InFlight {
    own: AtomicU32,
    total: Arc<AtomicU32>,
}

/// A request's part of the window. It is freed on drop, however the request ends.
#[derive(Debug)]
pub(super) struct Slot {
    bytes: u32,
    /// The bytes that count towards the link's window. Guaranteed ones do not, or many volumes could keep it full.
    shared: u32,
    flow: Arc<InFlight>,
}

impl Slot {
    /// Frees the request's part of the link's window, but not that of its volume.
    pub(super) fn release_shared(&mut self) {
        self.flow.total.fetch_sub(std::mem::take(&mut self.shared), Relaxed);
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.flow.own.fetch_sub(self.bytes, Relaxed);
        self.release_shared();
    }
}

impl Window {
    /// Returns the request if it may be sent at once, and otherwise queues it for [`Self::release`].
    pub(super) fn admit(&mut self, submission: Submission, now: Instant) -> Option<Submission> {
        let Some((flow, bytes)) = cost(&submission.request) else { return Some(submission) };
        if (self.waiting.is_empty() && self.fits(&submission.request, now)) || planted_bugs::has_no_flow_control() {
            return Some(self.occupy(submission, flow, bytes));
        }
        match self.waiting.iter_mut().find(|(queued, _)| *queued == flow) {
            Some((_, queue)) => queue.push_back(submission),
            None => self.waiting.push_back((flow, [submission].into())),
        }
        None
    }

    /// Removes the next queued request that may be sent.
    pub(super) fn release(&mut self, now: Instant) -> Option<Submission> {
        let may_start = |queue: &VecDeque<Submission>| queue.front().is_some_and(|head| self.fits(&head.request, now));
        let ready = self.waiting.iter().enumerate().filter(|(_, (_, queue))| may_start(queue));
        let (turn, _) = ready.min_by_key(|(_, (flow, _))| self.used(*flow))?;
        let (flow, mut queue) = self.waiting.remove(turn)?;
        let submission = queue.pop_front()?;
        if !queue.is_empty() {
            self.waiting.push_back((flow, queue));
        }
        let (_, bytes) = cost(&submission.request)?;
        Some(self.occupy(submission, flow, bytes))
    }

    /// Removes the queued requests that match.
    pub(super) fn remove(&mut self, is_match: impl Fn(&Submission) -> bool) -> Vec<Submission> {
        let mut removed = Vec::new();
        self.waiting.retain_mut(|(_, queue)| {
            let (matching, kept): (VecDeque<_>, _) = queue.drain(..).partition(&is_match);
            removed.extend(matching);
            *queue = kept;
            !queue.is_empty()
        });
        removed
    }

    pub(super) const fn pause_background(&mut self, until: Instant) {
        self.paused_until = Some(until);
    }

    /// Forgets idle volumes, and the requests of callers that were cancelled.
    pub(super) fn prune(&mut self) {
        self.in_flight.retain(|_, flow| Arc::strong_count(flow) > 1);
        self.remove(|submission| submission.outcome.is_closed());
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    fn fits(&self, request: &Request, now: Instant) -> bool {
        let Some((flow, bytes)) = cost(request) else { return true };
        let is_paused = request.is_background && self.paused_until.is_some_and(|until| now < until);
        // The last request may exceed the link's window, or small requests would starve large ones.
        let is_link_full = self.totals[usize::from(flow.writes)].load(Relaxed) >= LINK_BYTES;
        !is_paused && self.used(flow) + bytes <= if is_link_full { GUARANTEED_BYTES } else { VOLUME_BYTES }
    }

    fn used(&self, flow: Flow) -> u32 {
        self.in_flight.get(&flow).map_or(0, |in_flight| in_flight.own.load(Relaxed))
    }

    fn occupy(&mut self, submission: Submission, flow: Flow, bytes: u32) -> Submission {
        let total = &self.totals[usize::from(flow.writes)];
        let new = || Arc::new(InFlight { own: AtomicU32::new(0), total: Arc::clone(total) });
        let shared = if self.used(flow) + bytes <= GUARANTEED_BYTES { 0 } else { bytes };
        let flow = Arc::clone(self.in_flight.entry(flow).or_insert_with(new));
        flow.own.fetch_add(bytes, Relaxed);
        total.fetch_add(shared, Relaxed);
        Submission { slot: Some(Slot { bytes, shared, flow }), ..submission }
    }
}

/// Returns the flow of a request and the bytes that it counts as; `None` if it never waits.
fn cost(request: &Request) -> Option<(Flow, u32)> {
    let (writes, bytes) = match &request.operation {
        Operation::Read | Operation::ReplicaRead => (false, request.part.length),
        Operation::Write(write) => match write.kind {
            WriteKind::Data | WriteKind::BulkData | WriteKind::ZeroNoHole => (true, request.part.length),
            WriteKind::Trim | WriteKind::Zero => (true, 0),
        },
        Operation::Allocation
        | Operation::Changes(_)
        | Operation::Zeros(_)
        | Operation::Candidates(_)
        | Operation::Flush(_)
        | Operation::Fence => return None,
    };
    Some((Flow { volume: request.auth.volume(), writes }, bytes.max(MIN_COST)))
}
