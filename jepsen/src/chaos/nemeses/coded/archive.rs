//! The archive: a volume that is sealed before the workloads start, and never changes.
//!
//! While it is the pool's only data, the pool's figures prove that all of it is in stripes. So a later read of it
//! without a holder of a data shard must have decoded, or have used a rebuilt shard.

use std::{collections::BTreeSet, ops::Range};

use super::{Pool, pool, scheme};
use crate::{
    chaos::{
        nemeses::{Round, steps::STEP_TIMEOUT},
        workloads::support::{BLOCK, REPLY_TIMEOUT, decode, encode},
    },
    cluster::{ClusterError, Process, Role},
    nbd::NbdClient,
};

const NAME: &str = "archive";
const CHUNKS: u64 = 16;
const CHUNK_BLOCKS: u64 = 256;
/// The value of the even chunks, each of which is one write, and so is coded at once.
const WHOLE: u64 = 1;
/// The writes to each odd chunk, with their values. The first is sealed, and the second makes that stripe obsolete.
const PARTS: [(Range<u64>, u64); 2] = [(0..192, 2), (128..256, 3)];

/// Writes the archive. Fails unless it is sealed, and then resealed.
pub(in crate::chaos) fn create(round: &Round<'_>) -> Result<(), ClusterError> {
    round.journal.note(format!("write the volume {NAME}, and wait until it is sealed"));
    round.cluster.create_volume(NAME, CHUNKS * CHUNK_BLOCKS * BLOCK)?;
    let mut disk = open(round, 0)?;
    let mut write = |chunk: u64, blocks: &Range<u64>, value| {
        let blocks = chunk * CHUNK_BLOCKS + blocks.start..chunk * CHUNK_BLOCKS + blocks.end;
        disk.write(blocks.start * BLOCK, &encode(round.options.seed, blocks, value), true)
            .map_err(|error| ClusterError::Unexpected(format!("write chunk {chunk} of volume {NAME}: {error}")))
    };
    (0..CHUNKS).step_by(2).try_for_each(|chunk| write(chunk, &(0..CHUNK_BLOCKS), WHOLE))?;
    for (blocks, value) in &PARTS {
        (1..CHUNKS).step_by(2).try_for_each(|chunk| write(chunk, blocks, *value))?;
        let bytes = CHUNKS / 2 * (CHUNK_BLOCKS + blocks.end) * BLOCK;
        round.cluster.wait_while_running(STEP_TIMEOUT, || judge_sealed(&pool(round.cluster)?, bytes))?;
    }
    verify(round, "after it was sealed")
}

/// Reads the archive through each client, in whole chunks and in single blocks. No read may fail.
pub(super) fn verify(round: &Round<'_>, when: &str) -> Result<(), ClusterError> {
    for client in round.cluster.processes_of(Role::Sdc) {
        let mut disk = open(round, client.index)?;
        for chunk in 0..CHUNKS {
            let first = chunk * CHUNK_BLOCKS;
            // These blocks lie in different shards from chunk to chunk.
            let single = first + chunk * 37 % CHUNK_BLOCKS;
            for blocks in [single..single + 1, first..first + CHUNK_BLOCKS] {
                let mut data = vec![0; ((blocks.end - blocks.start) * BLOCK) as usize];
                let read = disk.read(blocks.start * BLOCK, &mut data).map_err(|error| error.to_string());
                read.and_then(|()| judge_data(round.options.seed, blocks.start, &data)).map_err(|why| {
                    ClusterError::Unexpected(format!(
                        "violation: the read of blocks {blocks:?} of volume {NAME} through {client} {when}: {why}"
                    ))
                })?;
            }
        }
    }
    round.journal.note(format!("the volume {NAME} is intact {when}"));
    Ok(())
}

/// Returns the servers that have a data shard of the archive.
pub(super) fn data_holders(round: &Round<'_>) -> Result<Vec<Process>, ClusterError> {
    let cluster = &*round.cluster;
    let data_shards = scheme(round)?.data as usize;
    let chunks = cluster.wait_while_running(STEP_TIMEOUT, || cluster.rows("volume chunks -o json", &[NAME]))?;
    let mut pgs = cluster.wait_while_running(STEP_TIMEOUT, || cluster.placements())?;
    pgs.retain(|pg| chunks.iter().any(|chunk| chunk["pg"] == pg.id));
    let names: BTreeSet<_> = pgs.iter().flat_map(|pg| pg.holding_servers().take(data_shards)).collect();
    let mut servers = cluster.processes_of(Role::Sds);
    servers.retain(|server| names.contains(server.to_string().as_str()));
    if servers.len() < data_shards {
        return Err(ClusterError::Unexpected(format!("the data shards of volume {NAME} are only on {names:?}")));
    }
    Ok(servers)
}

/// Opens the archive, which a client that has just restarted may not export yet.
fn open(round: &Round<'_>, client: u32) -> Result<NbdClient, ClusterError> {
    let address = &round.context.access.nbd_servers()[client as usize];
    round.cluster.wait_while_running(STEP_TIMEOUT, || {
        NbdClient::open(address.clone(), NAME, REPLY_TIMEOUT)
            .map_err(|error| ClusterError::Unexpected(format!("open volume {NAME} on sdc{}: {error}", client + 1)))
    })
}

fn judge_sealed(pool: &Pool, bytes: u64) -> Result<(), ClusterError> {
    if [pool.coded_bytes, pool.unsealed_bytes, pool.dead_bytes] == [Some(bytes), Some(0), Some(0)] {
        return Ok(());
    }
    Err(ClusterError::Unexpected(format!("the {bytes} bytes of volume {NAME} were not sealed: {pool:?}")))
}

fn judge_data(seed: u64, first: u64, data: &[u8]) -> Result<(), String> {
    match (first..).zip(decode(seed, first, data)?).find(|(block, value)| *value != expected(*block)) {
        Some((block, value)) => Err(format!("block {block} holds value {value}, expected {}", expected(block))),
        None => Ok(()),
    }
}

fn expected(block: u64) -> u64 {
    let is_odd = block / CHUNK_BLOCKS % 2 == 1;
    let last = PARTS.into_iter().rfind(|(blocks, _)| is_odd && blocks.contains(&(block % CHUNK_BLOCKS)));
    last.map_or(WHOLE, |(_, value)| value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zeros_and_the_data_of_an_obsolete_stripe_are_found() {
        let good = [encode(7, 255..256, 1), encode(7, 256..384, 2), encode(7, 384..512, 3)].concat();
        assert_eq!(judge_data(7, 255, &good), Ok(()));
        assert_eq!(judge_data(7, 384, &encode(7, 384..385, 2)).unwrap_err(), "block 384 holds value 2, expected 3");
        assert!(judge_data(7, 0, &[0; 4096]).is_err());
    }

    #[test]
    fn only_a_pool_with_nothing_but_coded_data_is_sealed() {
        let is_sealed = |[coded_bytes, unsealed_bytes, dead_bytes]: [Option<u64>; 3]| {
            judge_sealed(&Pool { failures_survived: None, coded_bytes, unsealed_bytes, dead_bytes }, 8).is_ok()
        };
        assert_eq!(
            [[8, 0, 0], [6, 0, 0], [8, 1, 0], [8, 0, 1]].map(|it| is_sealed(it.map(Some))),
            [true, false, false, false]
        );
        assert!(!is_sealed([None; 3]));
    }
}
