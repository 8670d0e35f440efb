//! `bad-journal`: while a server is stopped, one copy of its superblock and an unused sector of its journal become
//! unreadable. The disk must open, and both sectors must be written again.

use rand::RngExt as _;

use super::{
    super::wait_until,
    NemesisKind, POLL_INTERVAL, Round, UNIT_BYTES, any_disk, canary, device, drop_page_cache, failed,
    steps::{self, kind},
};
use crate::{
    cluster::ClusterError,
    raw_disk::{Drive, SECTOR},
};

pub(super) const KIND: NemesisKind =
    kind!("bad-journal", round, needs_hosts: true, "makes a superblock and an unused sector of a journal unreadable");

/// The journal's ring on a disk of up to 4 GiB. A copy of the superblock precedes it by one unit, and one follows it.
const RING_START: u64 = UNIT_BYTES;
const RING_BYTES: u64 = 64 << 20;
/// Sectors after the start of the last group: beyond the longest group, and before the oldest one that is in use.
const UNUSED: std::ops::Range<u64> = 2_048..3_072;
const GROUP_MAGIC: &[u8] = b"pflexJNL";
const SEQUENCE_AT: usize = 48;

fn round(round: &mut Round<'_>) -> Result<(), ClusterError> {
    let (server, disk) = any_disk(round);
    let canary = canary(round)?;
    let superblock = steps::pick(round, &[0, RING_START + RING_BYTES]);
    let ahead = round.random.random_range(UNUSED);
    canary.write(round.cluster)?;
    steps::restarting(round, &[server], |round| {
        round.cluster.terminate(server)?;
        let unused = RING_START + (last_group(&disk.drive)? + ahead * SECTOR) % RING_BYTES;
        round.journal.note(format!("stop {server}, and make the sectors at {superblock} and {unused} unreadable"));
        [superblock, unused].into_iter().for_each(|sector| disk.drive.spoil(sector));
        drop_page_cache(&disk)?;
        steps::start(round, server)
    })?;
    wait_until(&format!("the disk of {server} is in service"), POLL_INTERVAL, || {
        let device = device(round.cluster, &disk)?;
        device.refused.map_or(Ok(device.in_service), |why| Err(failed(format!("{server} refuses its disk"))(why)))
    })?;
    let left = disk.drive.take_bad_sectors();
    round.expect(left.is_empty(), format!("{} of the 2 bad sectors were written again", 2 - left.len()));
    canary.verify(round.cluster)
}

/// Returns the offset in the ring of the group with the highest sequence.
fn last_group(drive: &Drive) -> Result<u64, ClusterError> {
    let ring = drive.content(RING_START, RING_BYTES).map_err(failed("read the journal"))?;
    let sectors = (0..).step_by(SECTOR as usize).zip(ring.chunks(SECTOR as usize));
    let groups = sectors.filter(|(_, sector)| sector.starts_with(GROUP_MAGIC));
    let last = groups.max_by_key(|(_, header)| header[SEQUENCE_AT..].first_chunk().copied().map(u64::from_le_bytes));
    last.map(|(offset, _)| offset).ok_or_else(|| failed("read the journal")("it has no group"))
}
