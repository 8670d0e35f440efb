//! `bad-sectors`: makes one sector unreadable in every replica or data shard of each chunk of the canary.
//!
//! No replica is whole then, and more shards are damaged than the pool has parity. But the sectors of a chunk are at
//! different offsets, so every block survives. A client must read the even chunks, and a scrub must repair the others.

use std::collections::BTreeMap;

use rand::seq::SliceRandom as _;

use super::{
    super::damaged_blocks::scrub_until_clean, Canary, NemesisKind, Round, canary, drop_page_cache, failed, own_random,
    steps::kind,
};
use crate::{
    cluster::ClusterError,
    raw_disk::{Drive, SECTOR},
};

pub(super) const KIND: NemesisKind =
    kind!("bad-sectors", round, needs_hosts: true, "makes different sectors unreadable in all replicas or data shards");

/// The blocks in the smallest shard of a whole chunk, that of 8+2. Every other size is a multiple.
const SHARD_BLOCKS: usize = 32;

fn round(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let canary = canary(round)?;
    let mut random = own_random(round);
    let disks = round.cluster.raw_disks();
    disks.iter().for_each(|(_, disk)| disk.drive.watch_for(&canary.marker()));
    canary.write(round.cluster)?;

    let contents: Vec<_> = (0..canary.chunks).map(|chunk| canary.content(chunk)).collect();
    let mut used_offsets = BTreeMap::<u64, Vec<usize>>::new();
    for (_, disk) in &disks {
        for (chunk, mut sectors) in sectors_by_chunk(canary, &disk.drive)? {
            sectors.shuffle(&mut random);
            let used = used_offsets.entry(chunk).or_default();
            let choice = sectors.iter().find_map(|(sector, content)| {
                let block = contents[chunk as usize].chunks(SECTOR as usize).position(|block| block == content)?;
                Some((*sector, block % SHARD_BLOCKS)).filter(|(_, offset)| !used.contains(offset))
            });
            if let Some((sector, offset)) = choice {
                used.push(offset);
                disk.drive.spoil(sector);
            }
        }
        drop_page_cache(disk)?;
    }
    let hit = used_offsets.values().filter(|offsets| offsets.len() > 1).count();
    round.expect(hit > 0, format!("{hit} chunks have bad sectors on several disks"));

    canary.verify_chunks(round.cluster, (0..canary.chunks).step_by(2))?;
    scrub_until_clean(round, canary).map_err(failed("repair the bad sectors"))?;
    canary.verify(round.cluster)?;
    // A repair may write elsewhere, and a scrub does not see stale replicas. What is left could meet a later fault.
    let left: usize = disks.iter().map(|(_, disk)| disk.drive.take_bad_sectors().len()).sum();
    round.journal.note(format!("{left} bad sectors were not written again"));
    Ok(())
}

/// The offsets of sectors, each with its content.
type Sectors = Vec<(u64, Vec<u8>)>;

fn sectors_by_chunk(canary: Canary, drive: &Drive) -> Result<BTreeMap<u64, Sectors>, ClusterError> {
    let mut chunks = BTreeMap::<u64, Sectors>::new();
    for sector in drive.take_marked() {
        let content = drive.content(sector, SECTOR).map_err(failed("read the image of a disk"))?;
        if let Some(chunk) = canary.chunk_of(&content) {
            chunks.entry(chunk).or_default().push((sector, content));
        }
    }
    Ok(chunks)
}
