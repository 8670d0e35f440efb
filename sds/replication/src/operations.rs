//! The operation table of one placement group (safety rule S7): which resendable operations were executed, and by which
//! write.
//!
//! The store persists the table with the writes; this in-memory copy avoids disk reads. It is bounded: each write
//! carries its client's low-water mark, and operations below the mark are forgotten and rejected from then on.

use std::collections::BTreeMap;

use pflex_base::fast_map::FastMap;
use pflex_proto::ids::{ChunkId, OperationId, Sequence, Version};

use super::{
    limits::{MAX_CLIENTS_PER_PG, MAX_OPERATIONS_PER_CLIENT, MAX_OPERATIONS_PER_PG},
    types::{ClientKey, OperationEntry, OperationSnapshot, OrderedWrite},
};

/// The result of checking whether a client's write is a resend of one already executed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Lookup {
    /// The operation was never executed, so the write is not a resend.
    New,
    /// The operation was already executed, by the write with this version.
    Executed(Version),
    /// The client has promised never to resend this operation id: a late duplicate from the network.
    Old,
    /// The write cannot be recorded for deduplication: its client has too many writes that it may still resend.
    Full,
    /// The table that detects resent writes has reached the maximum size that can be sent and stored.
    TableFull,
}

#[derive(Debug, Default, Clone)]
struct ClientOperations {
    low_water: OperationId,
    executed: BTreeMap<OperationId, (Version, ChunkId)>,
}

/// The table that deduplicates resent writes.
#[derive(Debug, Default, Clone)]
pub(super) struct OperationTable {
    clients: FastMap<ClientKey, ClientOperations>,
    /// The number of executed writes recorded for deduplication, across all clients.
    executed: usize,
}

impl OperationTable {
    pub(super) fn lookup(&self, client: ClientKey, operation: OperationId) -> Lookup {
        planted!(ForgetOperations => return Lookup::New);
        if client.sdc == ClientKey::MOVE {
            return Lookup::New;
        }
        let Some(known) = self.clients.get(&client) else {
            let has_capacity = self.clients.len() < MAX_CLIENTS_PER_PG && self.executed < MAX_OPERATIONS_PER_PG;
            return if has_capacity { Lookup::New } else { Lookup::TableFull };
        };
        match known.executed.get(&operation) {
            Some(&(version, _)) => Lookup::Executed(version),
            None if operation < known.low_water => Lookup::Old,
            None if known.executed.len() >= MAX_OPERATIONS_PER_CLIENT => Lookup::Full,
            None if self.executed >= MAX_OPERATIONS_PER_PG => Lookup::TableFull,
            None => Lookup::New,
        }
    }

    /// Records the write's operation, and drops the client's records below its low-water mark.
    pub(super) fn record<D>(&mut self, write: &OrderedWrite<D>) {
        let known = self.clients.entry(write.client).or_default();
        if write.low_water > known.low_water {
            known.low_water = write.low_water;
            while let Some(first) = known.executed.first_entry()
                && *first.key() < write.low_water
            {
                first.remove();
                self.executed -= 1;
            }
        }
        if known.executed.insert(write.operation, (write.version, write.chunk)).is_none() {
            self.executed += 1;
        }
    }

    /// Returns the records of operations that wrote `chunk`. Scans the whole table, so keep it off the I/O path.
    pub(super) fn entries_for(&self, chunk: ChunkId) -> Vec<OperationEntry> {
        self.entries().filter(|entry| entry.chunk == chunk).collect()
    }

    /// Replaces the records of the operations that wrote a chunk, so that they are rolled back or forward with its
    /// data.
    pub(super) fn replace_chunk(&mut self, chunk: ChunkId, entries: &[OperationEntry]) {
        for known in self.clients.values_mut() {
            let before = known.executed.len();
            known.executed.retain(|_, (_, written)| *written != chunk);
            self.executed -= before - known.executed.len();
        }
        self.insert(entries);
    }

    pub(super) fn snapshot(&self) -> OperationSnapshot {
        OperationSnapshot {
            entries: self.entries().collect(),
            low_waters: self.clients.iter().map(|(client, known)| (*client, known.low_water)).collect(),
        }
    }

    pub(super) fn replace(&mut self, snapshot: &OperationSnapshot) {
        self.clients.clear();
        self.executed = 0;
        for &(client, low_water) in &snapshot.low_waters {
            self.clients.entry(client).or_default().low_water = low_water;
        }
        self.insert(&snapshot.entries);
    }

    /// Keeps what a child PG inherits: the operations on its own chunks, and all up to `committed`. One of those may name
    /// the chunk from which its volume has moved (layer rule L17). A later one could be undone in the other child alone.
    pub(super) fn retain_inherited(&mut self, committed: Sequence, is_own: impl Fn(ChunkId) -> bool) {
        for known in self.clients.values_mut() {
            known.executed.retain(|_, (version, chunk)| version.sequence <= committed || is_own(*chunk));
        }
        self.executed = self.clients.values().map(|known| known.executed.len()).sum();
    }

    /// Drops the write deduplication records of the clients for which `is_deleted` is true.
    pub(super) fn forget(&mut self, is_deleted: impl Fn(ClientKey) -> bool) {
        self.clients.retain(|client, _| !is_deleted(*client));
        self.executed = self.clients.values().map(|known| known.executed.len()).sum();
    }

    fn insert(&mut self, entries: &[OperationEntry]) {
        for entry in entries {
            let known = self.clients.entry(entry.client).or_default();
            if known.executed.insert(entry.operation, (entry.version, entry.chunk)).is_none() {
                self.executed += 1;
            }
        }
    }

    fn entries(&self) -> impl Iterator<Item = OperationEntry> + '_ {
        self.clients.iter().flat_map(|(&client, known)| {
            known.executed.iter().map(move |(&operation, &(version, chunk))| OperationEntry {
                client,
                operation,
                version,
                chunk,
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::ids::{SdcId, VolumeId};

    use super::*;

    fn client(volume: u64) -> ClientKey {
        ClientKey { sdc: SdcId(1), volume: VolumeId(volume) }
    }

    fn entry(client: ClientKey, operation: u64) -> OperationEntry {
        OperationEntry { client, operation: OperationId(operation), version: Version::ZERO, chunk: ChunkId::default() }
    }

    #[test]
    fn a_table_at_the_message_size_limit_rejects_new_operations() {
        let mut table = OperationTable::default();
        let per_client = MAX_OPERATIONS_PER_CLIENT as u64;
        let volumes = (MAX_OPERATIONS_PER_PG / MAX_OPERATIONS_PER_CLIENT) as u64;
        for volume in 0..volumes {
            assert_eq!(table.lookup(client(volume), OperationId(1)), Lookup::New);
            table.insert(&(0..per_client).map(|id| entry(client(volume), id)).collect::<Vec<_>>());
        }
        assert_eq!(table.executed, MAX_OPERATIONS_PER_PG);
        assert_eq!(table.lookup(client(volumes), OperationId(1)), Lookup::TableFull);
        assert_eq!(table.lookup(client(0), OperationId(1)), Lookup::Executed(Version::ZERO), "resends are answered");
        table.forget(|client| client.volume == VolumeId(0));
        assert_eq!(table.lookup(client(volumes), OperationId(1)), Lookup::New, "a volume was deleted");
        table.replace_chunk(ChunkId::default(), &[]);
        assert_eq!(table.executed, 0);
    }

    #[test]
    fn a_child_pg_inherits_the_committed_operations_of_other_chunks_too() {
        let mut table = OperationTable::default();
        let at = |sequence| Version { sequence: Sequence(sequence), ..Version::ZERO };
        table.insert(&[5, 6].map(|id| OperationEntry { version: at(id), ..entry(client(1), id) }));
        table.retain_inherited(Sequence(5), |_| false);
        assert_eq!([5, 6].map(|id| table.lookup(client(1), OperationId(id))), [Lookup::Executed(at(5)), Lookup::New]);
    }

    #[test]
    fn there_is_a_bound_on_clients_too() {
        let mut table = OperationTable::default();
        let low_waters = (0..MAX_CLIENTS_PER_PG as u64).map(|volume| (client(volume), OperationId(1))).collect();
        table.replace(&OperationSnapshot { entries: Vec::new(), low_waters });
        assert_eq!(table.lookup(client(u64::MAX), OperationId(1)), Lookup::TableFull);
        assert_eq!(table.lookup(client(3), OperationId(1)), Lookup::New);
    }
}
