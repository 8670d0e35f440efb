//! Flow control for all that a device receives. A connection takes credit before it reads a payload, or passes on a
//! read. Without credit it stops reading, and TCP slows the sender. Connections take turns, a frame each.
//!
//! A client's write holds its credit until it is answered, so the slowest replica limits what is ordered, sent and
//! resent. A replica's data holds it only until the local disk has caught up.
//!
//! **Invariant:** credit for replicas' data never waits for another server's disk or for a client (safety rule S24).

use std::{cell::Cell, collections::VecDeque, rc::Rc};

use crate::{io_authorization::ConnectionId, planted_bugs};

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
pub(super) struct Credits {
    /// Small and large reads, small and large writes, and replicas' data.
    pools: [Pool; 5],
    /// Credit that waits for [`Self::renew`]. A writeback pool answers before the data is on the disk.
    spent: Vec<Credit>,
}

#[derive(Debug)]
struct Pool {
    traffic: Traffic,
    available: Rc<Cell<usize>>,
    /// The connections that wait, each once, with the cost of their next frame.
    waiting: VecDeque<(ConnectionId, usize)>,
}

/// The credit for one frame. It returns to the device on drop.
#[derive(Debug)]
pub(super) struct Credit {
    traffic: Traffic,
    ticks: u8,
    cost: usize,
    pool: Rc<Cell<usize>>,
}

impl Default for Credits {
    fn default() -> Self {
        let unlimited = planted_bugs::has_no_flow_control().then_some(usize::MAX);
        let pool = |(traffic, bytes)| Pool {
            traffic,
            available: Rc::new(unlimited.unwrap_or(bytes).into()),
            waiting: VecDeque::new(),
        };
        let sizes = [
            (Traffic::Read, SMALL_CREDIT),
            (Traffic::Read, READ_CREDIT),
            (Traffic::Write, SMALL_CREDIT),
            (Traffic::Write, WRITE_CREDIT),
            (Traffic::Replica, WRITE_CREDIT),
        ];
        Self { pools: sizes.map(pool), spent: Vec::new() }
    }
}

impl Credits {
    /// Takes the credit for a frame or a read of at most a chunk. With `None`, the connection waits for its turn in
    /// [`Self::next_grant`].
    pub(super) fn take(&mut self, connection: ConnectionId, traffic: Traffic, bytes: u32) -> Option<Credit> {
        let size = usize::from(bytes > SMALL_BYTES);
        let cost = bytes.max(MIN_COST) as usize;
        let pool = &mut self.pools[match traffic {
            Traffic::Read => size,
            Traffic::Write => 2 + size,
            Traffic::Replica => 4,
        }];
        let credit = if pool.waiting.is_empty() { pool.take(cost) } else { None };
        if credit.is_none() {
            pool.waiting.push_back((connection, cost));
        }
        credit
    }

    /// Returns the credit for a connection whose turn has come.
    pub(super) fn next_grant(&mut self) -> Option<(ConnectionId, Credit)> {
        self.pools.iter_mut().find_map(|pool| {
            let credit = pool.take(pool.waiting.front()?.1)?;
            Some((pool.waiting.pop_front()?.0, credit))
        })
    }

    /// Ends the wait of a closed connection.
    pub(super) fn forget(&mut self, connection: ConnectionId) {
        self.pools.iter_mut().for_each(|pool| pool.waiting.retain(|(waiting, _)| *waiting != connection));
    }

    /// Keeps the credit for data that may not be on the disk yet.
    pub(super) fn spend(&mut self, credit: Credit) {
        self.spent.push(credit);
    }

    /// Returns the spent credit, because the disk has caught up. That of replicas is kept while their frames wait.
    pub(super) fn renew(&mut self, replica_frames_wait: bool) {
        self.spent.retain(|credit| replica_frames_wait && credit.traffic == Traffic::Replica);
    }
}

impl Pool {
    fn take(&self, cost: usize) -> Option<Credit> {
        self.available.set(self.available.get().checked_sub(cost)?);
        Some(Credit { traffic: self.traffic, ticks: 0, cost, pool: Rc::clone(&self.available) })
    }
}

impl Drop for Credit {
    fn drop(&mut self) {
        self.pool.update(|available| available + self.cost);
    }
}

impl Credit {
    /// Counts a tick. Returns `false` once the credit has lapsed.
    pub(super) const fn tick(&mut self) -> bool {
        self.ticks += 1;
        self.ticks < if matches!(self.traffic, Traffic::Replica) { REPLICA_LAPSE_TICKS } else { LAPSE_TICKS }
    }
}
