//! A simulated client. It runs a few operations at once and resends each under its id until it is answered (safety rule
//! S7).

use std::collections::BTreeMap;

use pflex_proto::ids::{ChunkId, LayerId, OperationId, PgId, SdcId, Version, VolatilityId, VolumeId};

use super::{
    linearizability::{Moment, Register},
    store::{BLOCK, Data},
};
use crate::{ClientKey, Extent};

/// The kind of IO that a simulated client issues.
#[derive(Clone, Debug)]
pub(super) enum Action {
    Read,
    Write(OperationId, Data),
    /// A FLUSH, with the chunk versions that must be durable on every in-sync replica when it completes.
    Flush(VolatilityId, BTreeMap<ChunkId, Version>),
}

/// A simulated client's IO operation that has been issued and has not returned yet.
#[derive(Clone, Debug)]
pub(super) struct Pending {
    pub(super) pg: PgId,
    pub(super) chunk: ChunkId,
    /// The number of the simulated volume, in simulations with snapshots.
    pub(super) volume: u32,
    pub(super) block: usize,
    pub(super) blocks: usize,
    pub(super) action: Action,
    pub(super) called: Moment,
    pub(super) tries: u64,
    /// The simulated client's write must be durable when it is acknowledged.
    pub(super) fua: bool,
}

/// A client's writes to one PG since its last FLUSH (safety rule S14).
#[derive(Clone, Debug)]
pub(super) struct Dirty {
    pub(super) volatility: VolatilityId,
    pub(super) chunks: BTreeMap<ChunkId, Version>,
    /// The blocks and values of a simulated client's writes that are acknowledged but not flushed.
    pub(super) values: Vec<(Register, u64)>,
}

impl Pending {
    pub(super) fn extent(&self) -> Extent {
        Extent { offset: self.block as u32 * BLOCK, length: self.blocks as u32 * BLOCK }
    }

    /// Returns the key of this volume's chunk in the history that is checked for linearizability.
    pub(super) fn register(&self) -> ChunkId {
        ChunkId { layer: LayerId(self.volume), ..self.chunk }
    }
}

/// A simulated client's pending operations and unflushed writes.
pub(super) struct Client {
    pub(super) key: ClientKey,
    next_operation: u64,
    next_pending: u64,
    pub(super) pending: BTreeMap<u64, Pending>,
    pub(super) dirty: BTreeMap<PgId, Dirty>,
}

impl Client {
    pub(super) fn new(index: u64) -> Self {
        let key = ClientKey { sdc: SdcId(index as u32 + 1), volume: VolumeId(1) };
        Self {
            key,
            next_operation: super::aging::first() + 1,
            next_pending: 0,
            pending: BTreeMap::new(),
            dirty: BTreeMap::new(),
        }
    }

    pub(super) fn next_operation(&mut self) -> OperationId {
        self.next_operation += 1;
        OperationId(self.next_operation)
    }

    pub(super) fn call(&mut self, pending: Pending) -> u64 {
        self.next_pending += 1;
        self.pending.insert(self.next_pending, pending);
        self.next_pending
    }

    /// Records an acknowledged write. Keeps the oldest volatility id, so that a FLUSH fails if the id changed (safety
    /// rule S14).
    pub(super) fn acknowledged(
        &mut self,
        pg: PgId,
        chunk: ChunkId,
        volatility: VolatilityId,
        version: Version,
        values: impl Iterator<Item = (Register, u64)>,
    ) {
        let new = || Dirty { volatility, chunks: BTreeMap::new(), values: Vec::new() };
        let dirty = self.dirty.entry(pg).or_insert_with(new);
        dirty.volatility = dirty.volatility.min(volatility);
        let newest = dirty.chunks.entry(chunk).or_insert(version);
        *newest = (*newest).max(version);
        dirty.values.extend(values);
    }

    /// Returns the low-water mark: all operations below it are answered and will not be resent.
    pub(super) fn low_water(&self) -> OperationId {
        let open = self.pending.values().filter_map(|pending| match pending.action {
            Action::Write(operation, _) => Some(operation),
            Action::Read | Action::Flush(..) => None,
        });
        open.min().unwrap_or(OperationId(self.next_operation + 1))
    }
}
