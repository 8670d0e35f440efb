//! Checks a store's derived state against its chunk rows: the index, the listings and the saved slot bitmap.

#![allow(clippy::unwrap_used, reason = "only tests call this")]

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::ids::{ChunkId, LayerId, Sequence};

use crate::{
    ChunkFilter, ChunkSummary, Store, Table,
    chunk::{Stable, chunk_of_key},
    chunk_table::saved_index::Key,
};

impl Store {
    /// Panics unless the derived state is what the rows and the cached chunks imply. This holds at any time.
    pub fn assert_matches_rows(&self) {
        let rows = self.meta.rows(self.superblock.uuid, Table::Chunks).unwrap();
        let decode = |(key, row): &(Vec<u8>, Vec<u8>)| (chunk_of_key(key).unwrap(), Stable::decode_row(row).unwrap());
        let rows: BTreeMap<_, _> = rows.iter().map(decode).collect();
        let listed = self.summaries(.., ChunkFilter::All).map(|summary| summary.id);
        let ids: BTreeSet<_> = rows.keys().copied().chain(listed).collect();
        let visible = |id: ChunkId| match self.chunks.cache.get(&id) {
            Some(chunk) if !chunk.pending.is_empty() => ChunkSummary::of(id, chunk.pg, &chunk.with_pending()),
            Some(chunk) => ChunkSummary::of(id, chunk.pg, &chunk.stable),
            None => {
                let (pg, stable) = rows.get(&id).unwrap_or_else(|| panic!("chunk {id} is indexed but has no row"));
                ChunkSummary::of(id, self.splits.pg_of(*pg, id), stable)
            }
        };
        self.assert_lists(&ids.into_iter().map(visible).filter(ChunkSummary::exists).collect::<Vec<_>>());
        self.assert_slot_bitmap_of(rows.values().map(|(_, stable)| stable));
    }

    fn assert_lists(&self, all: &[ChunkSummary]) {
        let list = |filter| self.summaries(.., filter).collect::<Vec<_>>();
        let select =
            |is_wanted: &dyn Fn(&ChunkSummary) -> bool| all.iter().copied().filter(is_wanted).collect::<Vec<_>>();
        assert_eq!(list(ChunkFilter::All), all, "the index equals the rows");
        for (nth, summary) in all.iter().enumerate() {
            assert_eq!(self.summary(summary.id), Some(*summary));
            assert_eq!(self.summaries(summary.id.., ChunkFilter::All).nth(1), all.get(nth + 1).copied());
        }
        for layer in all.iter().map(ChunkSummary::top_layer).chain([LayerId(1)]).collect::<BTreeSet<_>>() {
            assert_eq!(list(ChunkFilter::LayerAtLeast(layer)), select(&|summary| summary.top_layer() >= layer));
        }
        for pg in self.pgs.keys().copied().chain(all.iter().map(|summary| summary.pg)).collect::<BTreeSet<_>>() {
            let of_pg = select(&|summary| summary.pg == pg);
            assert_eq!(list(ChunkFilter::Pg(pg)), of_pg);
            assert_eq!(self.pgs[&pg].chunks(), of_pg.len(), "the chunk count of {pg}");
            let sequence = |summary: &ChunkSummary| summary.entry().version.map(|version| version.sequence);
            for above in of_pg.iter().map(sequence).chain([None, Some(Sequence(0))]) {
                let newer = of_pg.iter().filter(|summary| sequence(summary).is_none_or(|own| Some(own) > above));
                let mut versions = self.versions(pg, above);
                versions.sort_unstable();
                assert_eq!(versions, newer.map(ChunkSummary::entry).collect::<Vec<_>>(), "{pg} above {above:?}");
            }
        }
        if self.stats().pending_changes == 0 {
            assert_eq!(self.stats().chunks, all.len() as u64);
        }
    }

    fn assert_slot_bitmap_of<'a>(&self, rows: impl Iterator<Item = &'a Stable>) {
        let table = self.meta.rows(self.superblock.uuid, Table::Index).unwrap();
        if table.is_empty() {
            // The store is standing in for an older build.
            return;
        }
        let mut expected = BTreeSet::new();
        for slot in rows.flat_map(Stable::slots) {
            let slot = (slot.unit.0, u32::from(slot.at));
            if !expected.remove(&slot) {
                expected.insert(slot);
            }
        }
        let mut saved = BTreeSet::new();
        for (key, page) in table.iter().filter(|(key, _)| key[0] == Key::Slots as u8) {
            let first = u32::from_be_bytes(key[1..].try_into().unwrap());
            let bits = (0..page.len() as u32 * 8).filter(|bit| page[*bit as usize / 8] >> (bit % 8) & 1 == 1);
            saved.extend(bits.map(|bit| (first + bit / 256, bit % 256)));
        }
        assert_eq!(saved, expected, "the saved slot bitmap is the XOR of the rows' slots");
    }
}
