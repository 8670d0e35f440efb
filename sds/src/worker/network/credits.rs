//! Flow control for all that a device receives. A connection takes credit before it reads a payload, or passes on a
//! read. Without credit it stops reading, and TCP slows the sender. Connections take turns, a frame each.
//!
//! A client's write holds its credit until it is answered, so the slowest replica limits what is ordered, sent and
//! resent. A replica's data holds it only until the local disk has caught up.
//!
//! **Invariant:** credit for replicas' data never waits for another server's disk or for a client (safety rule S24).

use std::{cell::RefCell, sync::Arc};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::planted_bugs;

/// Requests up to this size have their own credit, so that they do not wait for other connections' large ones.
const SMALL_BYTES: u32 = 32 << 10;
/// What the smallest request counts as.
const MIN_COST: u32 = 8 << 10;
/// Credit for small reads, and for small writes: up to 512 requests.
const SMALL_CREDIT: usize = 4 << 20;
/// Credit for large writes, and for replicas' data. It sustains 2 GB/s at a latency of 4 ms.
pub(crate) const WRITE_CREDIT: usize = 8 << 20;
/// Credit for large reads. Larger, because a reply holds its credit while a slow client receives it.
const READ_CREDIT: usize = 24 << 20;
/// Credit lapses after this many ticks (2 s), so that a frozen client or a stalled PG does not block the others.
const LAPSE_TICKS: u8 = 40;
/// The same for a replica's frame that has not arrived whole (0.2 s): its server may be frozen, or behind a slow link.
const REPLICA_LAPSE_TICKS: u8 = 4;

/// What credit is taken for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Traffic {
    Read,
    Write,
    Replica,
}

/// The credit of one device, which all its connections share.
#[derive(Debug)]
pub(crate) struct Credits {
    /// For small and for large requests.
    reads: [Arc<Semaphore>; 2],
    writes: [Arc<Semaphore>; 2],
    replicas: Arc<Semaphore>,
    /// Credit that waits for [`Self::renew`]. A writeback pool answers before the data is on the disk.
    spent: RefCell<Vec<Credit>>,
}

/// The credit for one frame. It returns to the device on drop.
#[derive(Debug)]
pub(super) struct Credit {
    traffic: Traffic,
    ticks: u8,
    _permit: OwnedSemaphorePermit,
}

impl Default for Credits {
    fn default() -> Self {
        let unlimited = planted_bugs::has_no_flow_control().then_some(Semaphore::MAX_PERMITS);
        let pool = |bytes| Arc::new(Semaphore::new(unlimited.unwrap_or(bytes)));
        Self {
            reads: [SMALL_CREDIT, READ_CREDIT].map(pool),
            writes: [SMALL_CREDIT, WRITE_CREDIT].map(pool),
            replicas: pool(WRITE_CREDIT),
            spent: RefCell::default(),
        }
    }
}

impl Credits {
    /// Waits for the credit of a frame or a read of at most a chunk.
    pub(super) async fn take(&self, traffic: Traffic, bytes: u32) -> Credit {
        let (size, cost) = (usize::from(bytes > SMALL_BYTES), bytes.max(MIN_COST));
        let pool = match traffic {
            Traffic::Read => &self.reads[size],
            Traffic::Write => &self.writes[size],
            Traffic::Replica => &self.replicas,
        };
        // Awaiting would use up the task's turn in the runtime sooner, and so halve its batches.
        let permit = match Arc::clone(pool).try_acquire_many_owned(cost) {
            Ok(permit) => permit,
            Err(_) => Arc::clone(pool).acquire_many_owned(cost).await.expect("the pool is never closed"),
        };
        Credit { traffic, ticks: 0, _permit: permit }
    }

    /// Keeps the credit for data that may not be on the disk yet.
    pub(super) fn spend(&self, credit: Credit) {
        self.spent.borrow_mut().push(credit);
    }

    /// Returns the spent credit, because the disk has caught up. That of replicas is kept while their frames wait.
    pub(crate) fn renew(&self, replica_frames_wait: bool) {
        self.spent.borrow_mut().retain(|credit| replica_frames_wait && credit.traffic == Traffic::Replica);
    }
}

impl Credit {
    /// Counts a tick. Returns `false` once the credit has lapsed.
    pub(super) const fn tick(&mut self) -> bool {
        self.ticks += 1;
        self.ticks < if matches!(self.traffic, Traffic::Replica) { REPLICA_LAPSE_TICKS } else { LAPSE_TICKS }
    }
}
