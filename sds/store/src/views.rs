//! Narrow views of a [`Store`], so that a component's parameters say what it may change.
//!
//! [`Store::narrow`] makes a view. Every view can query the store and do what [`Reads`] does, but none leads back to
//! `&mut Store`.

use std::{
    ops::{Deref, DerefMut},
    sync::Arc,
};

use pflex_erasure::{Shard, ShardPosition, StripeHeader, StripeId};
use pflex_proto::{
    ids::{ChunkId, PgId, Sequence, Version, VolatilityId, VtreeId},
    layer_tree::{Tree, View},
};
use ref_cast::RefCast;

use crate::{
    ApplyError, BlockRange, Client, CodedRun, CodedWrite, DropProgress, Durable, Fix, LayerRun, LocatedRead,
    OperationSnapshot, OrderedWrite, PersistedConfig, Poison, PoolPgCount, Read, ReadError, Run, SmallOutcome,
    SmallRead, Store, Ticket,
};

impl Store {
    /// Lends the store as one of its [views](crate::views).
    pub fn narrow<V: RefCast<From = Self>>(&mut self) -> &mut V {
        V::ref_cast_mut(self)
    }
}

/// Declares views, each with the methods of [`Store`] that it forwards.
macro_rules! views {
    ($($(#[$doc:meta])* $view:ident {
        $(fn $name:ident $(<$life:lifetime>)? ($($argument:ident: $type:ty),*) $(-> $result:ty)?;)*
    })*) => {$(
        $(#[$doc])*
        #[derive(RefCast)]
        #[repr(transparent)]
        pub struct $view(Store);

        impl $view {$(
            #[doc = concat!("See [`Store::", stringify!($name), "`].")]
            #[inline]
            pub fn $name $(<$life>)? (&mut self, $($argument: $type),*) $(-> $result)? {
                self.0.$name($($argument),*)
            }
        )*}
    )*};
}

type Submitted<T = Ticket> = Result<T, ApplyError>;

views! {
    /// Reads blocks, and loads chunk rows. It changes nothing that is stored.
    Reads {
        fn prefetch(id: ChunkId) -> bool;
        fn read_ahead(id: ChunkId) -> bool;
        fn read(chunk: ChunkId, range: BlockRange) -> Read;
        fn read_through(view: &View, stack: ChunkId, range: BlockRange) -> Read;
        fn read_located(view: Option<&View>, stack: ChunkId, range: BlockRange) -> LocatedRead;
        fn start_small_read(read: SmallRead) -> bool;
        fn next_small_read() -> Option<(SmallRead, SmallOutcome)>;
        fn take_changed_chunks() -> Option<Vec<ChunkId>>;
        fn note_compared(id: ChunkId);
    }
    /// Reserves space for the writes of clients.
    Reservations {
        fn reserve(pg: PgId, chunk: ChunkId, keep: usize) -> bool;
        fn release_reservation(pg: PgId, chunk: ChunkId);
    }
    /// Makes the changes that a PG's primary has ordered.
    Changes {
        fn apply(write: OrderedWrite) -> Submitted;
        fn apply_or_replace(write: OrderedWrite) -> Submitted;
        fn apply_through(write: OrderedWrite, view: &View) -> Submitted;
        fn apply_coded(write: CodedWrite) -> Submitted;
        fn fix_chunk(fix: Fix) -> Submitted;
        fn fix_coded_stack(fix: Fix, above: Vec<LayerRun>, coded: Vec<CodedRun>) -> Submitted;
        fn mark_unsynced(pg: PgId, chunk: ChunkId) -> Submitted;
        fn write_blocks(pg: PgId, chunk: ChunkId, runs: Vec<Run>) -> Submitted;
        fn write_coded_layers(pg: PgId, stack: ChunkId, runs: Vec<LayerRun>, coded: Vec<CodedRun>) -> Submitted;
        fn set_version(pg: PgId, chunk: ChunkId, version: Option<Version>) -> Submitted;
        fn repair(pg: PgId, chunk: ChunkId, version: Version, run: Run) -> Submitted;
        fn replace_operations(pg: PgId, all: OperationSnapshot, watermark: Sequence, of: VolatilityId, last: Sequence)
            -> Submitted;
        fn merge_stack(id: ChunkId, tree: &Tree) -> Submitted<()>;
    }
    /// Stores, reads and deletes a holder's shards.
    Shards {
        fn put_shard(pg: PgId, chunk: ChunkId, header: Arc<StripeHeader>, shard: Shard, keep: usize) -> Submitted;
        fn read_shard(chunk: ChunkId, id: StripeId, at: Option<BlockRange>) -> Result<(ShardPosition, Read), ReadError>;
        fn delete_shard(pg: PgId, chunk: ChunkId, id: StripeId) -> Submitted<Option<Ticket>>;
        fn discard_damaged_shards(pg: PgId, stack: ChunkId) -> Submitted<Option<Ticket>>;
    }
    /// Merges snapshot layers and compacts their units. What a volume reads stays the same.
    Merges {
        fn merge_some<'a>(trees: impl Fn(VtreeId) -> Option<&'a Tree>, is_excluded: impl Fn(PgId, ChunkId) -> bool,
            after: Option<ChunkId>, limit: usize) -> Submitted<Option<ChunkId>>;
        fn compact_some(after: Option<ChunkId>, limit: usize) -> Option<ChunkId>;
        fn set_spare_units(spare: usize);
        fn set_pressure_units(units: Option<usize>);
    }
    /// Removes the data of deleted volumes and of stale replicas.
    Purges {
        fn trim_tree(vtree: VtreeId, limit: usize) -> Submitted<usize>;
        fn forget_clients(is_deleted: impl Fn(Client) -> bool);
        fn drop_some(pg: PgId, limit: usize) -> Submitted<DropProgress>;
        fn remove_some(pg: PgId, limit: usize) -> Submitted<()>;
        fn replace_operations(pg: PgId, all: OperationSnapshot, watermark: Sequence, of: VolatilityId, last: Sequence)
            -> Submitted;
    }
    /// Prepares and executes a PG split.
    Splits {
        fn set_split_pending(due: bool);
        fn split_pgs(into: PoolPgCount, from: u32, configs: &[(PgId, PersistedConfig)])
            -> impl Future<Output = Result<Vec<Durable>, Poison>>;
    }
}

impl Deref for Reads {
    type Target = Store;

    fn deref(&self) -> &Store {
        &self.0
    }
}

macro_rules! also_read {
    ($($view:ident),*) => {$(
        impl Deref for $view {
            type Target = Reads;

            fn deref(&self) -> &Reads {
                Reads::ref_cast(&self.0)
            }
        }

        impl DerefMut for $view {
            fn deref_mut(&mut self) -> &mut Reads {
                self.0.narrow()
            }
        }
    )*};
}

also_read!(Reservations, Changes, Shards, Merges, Purges, Splits);
