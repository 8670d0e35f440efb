//! No content of a volume changes how a device opens.

use super::*;
use crate::device::{self, ALIGNMENT, AlignedBuffer, Op, SECTORS};

const HEADER_BYTES: usize = 128;
const RING: u64 = Superblock::JOURNAL_OFFSET;
/// Where a header has its sequence, its position and its count of batches.
const SEQUENCE_AT: usize = 48;
const LSN_AT: usize = 56;
const BATCHES_AT: usize = 80;

fn page(device: &MemoryDevice, offset: u64) -> Vec<u8> {
    device::read_blocking(device, offset, ALIGNMENT).unwrap().to_vec()
}

fn put_page(device: &MemoryDevice, offset: u64, page: &[u8]) {
    device::run(device, Op::WriteDurable { offset, data: AlignedBuffer::padded(page) }).unwrap();
}

fn renew_crc(bytes: &mut [u8], at: usize) {
    bytes[at..at + 4].fill(0);
    let crc = crc32c::crc32c(bytes);
    bytes[at..at + 4].copy_from_slice(&crc.to_le_bytes());
}

/// Returns a copy of a device without the journal's key, hashes and tags, as release 0.6.0 would have written it.
pub(super) fn as_earlier_release(device: &MemoryDevice, geometry: Geometry) -> Arc<MemoryDevice> {
    let copy = device.after_power_loss(|_| [true; SECTORS]);
    for offset in [0, geometry.front_bytes()] {
        let mut superblock = page(&copy, offset);
        superblock[116..148].fill(0);
        renew_crc(&mut superblock, 12);
        put_page(&copy, offset, &superblock);
    }
    for offset in copy.find_pages(|page| page.starts_with(b"pflexJNL")) {
        let mut group = page(&copy, offset);
        // A forged header is part of a payload.
        if group[88..HEADER_BYTES] != [0; 40] {
            group[88..HEADER_BYTES].fill(0);
            renew_crc(&mut group[..HEADER_BYTES], 8);
            put_page(&copy, offset, &group);
        }
    }
    copy
}

/// A device whose groups each have one block, and so take two pages.
struct Journal {
    device: Arc<MemoryDevice>,
    meta: Arc<MemoryMeta>,
    store: Store,
    /// Where a block starts in the first page of its group.
    start: usize,
}

impl Journal {
    fn new() -> Self {
        let (device, meta) = formatted(4);
        let (mut store, _) = Store::open(device.clone(), meta.clone(), CONFIG).unwrap();
        store.mark_registered(DeviceId(12)).unwrap();
        let mut journal = Self { device, meta, store, start: 0 };
        journal.write(1, vec![0xee; ALIGNMENT]);
        journal.start = page(&journal.device, RING).windows(64).position(|bytes| bytes == [0xee; 64]).unwrap();
        journal
    }

    fn write(&mut self, sequence: u64, block: Vec<u8>) {
        self.store.apply(write(pg(0), chunk(0), sequence, Run::data(range(0, 1), block.into()))).unwrap();
        settle(&mut self.store);
    }

    /// Writes the second group, with a header in its second page that has a huge number at `field`.
    fn forge(&mut self, field: usize, keeps_tag: bool) -> Vec<u8> {
        let lsn = 3 * ALIGNMENT as u64;
        let mut header = page(&self.device, RING)[..HEADER_BYTES].to_vec();
        header[LSN_AT..][..8].copy_from_slice(&lsn.to_le_bytes());
        header[field..][..8].copy_from_slice(&1_000_000_u64.to_le_bytes());
        if !keeps_tag {
            header[88..].fill(0);
        }
        renew_crc(&mut header, 8);
        let mut block = vec![1; ALIGNMENT];
        block[ALIGNMENT - self.start..][..HEADER_BYTES].copy_from_slice(&header);
        self.write(2, block.clone());
        assert_eq!(page(&self.device, RING + lsn)[..HEADER_BYTES], header);
        block
    }

    fn open(&self, device: Arc<MemoryDevice>) -> Store {
        Store::open(device, self.meta.clone(), CONFIG).unwrap().0
    }
}

fn first_block(store: &mut Store) -> Bytes {
    read_now(store, chunk(0), range(0, 1)).unwrap().data
}

#[test]
fn a_block_that_looks_like_a_header_is_data() {
    for (field, keeps_tag) in [(SEQUENCE_AT, false), (SEQUENCE_AT, true), (BATCHES_AT, false)] {
        let mut journal = Journal::new();
        let block = journal.forge(field, keeps_tag);
        assert!(first_block(&mut journal.open(journal.device.clone())) == block);
        // So it is without the group around it, as when the ring's next lap ends there.
        put_page(&journal.device, RING + 2 * ALIGNMENT as u64, &[0; ALIGNMENT]);
        assert!(first_block(&mut journal.open(journal.device.clone())) == [0xee; ALIGNMENT][..]);
    }
}

#[test]
fn the_journal_of_an_earlier_release_is_replayed_and_continued() {
    let mut journal = Journal::new();
    let block = journal.forge(SEQUENCE_AT, false);
    // The second round is a downgrade and another upgrade.
    for (sequence, before) in [(3, block), (4, vec![3; ALIGNMENT])] {
        journal.device = as_earlier_release(&journal.device, geometry(4));
        journal.store = journal.open(journal.device.clone());
        assert!(first_block(&mut journal.store) == before);
        journal.write(sequence, vec![sequence as u8; ALIGNMENT]);
        assert!(first_block(&mut journal.open(journal.device.clone())) == [sequence as u8; ALIGNMENT][..]);
    }
}

#[test]
fn a_gap_among_the_groups_of_an_earlier_release_is_still_found() {
    let mut journal = Journal::new();
    journal.write(2, vec![2; ALIGNMENT]);
    let device = as_earlier_release(&journal.device, geometry(4));
    drop(journal.open(device.clone()));
    device.corrupt(RING + 1000);
    let error = Store::open(device, journal.meta, CONFIG).map(drop).unwrap_err();
    assert!(matches!(error, OpenError::Incomplete { .. }), "{error}");
}

#[test]
fn a_torn_group_is_dropped_although_its_stale_sector_has_the_same_crc() {
    let sector = |fill: u8| [&[fill; 508][..], &crc32c::crc32c(&[fill; 508]).to_le_bytes()].concat();
    let mut journal = Journal::new();
    let mut block = vec![1; ALIGNMENT];
    block[1024 - journal.start..][..512].copy_from_slice(&sector(2));
    journal.write(2, block);
    let offset = RING + 2 * ALIGNMENT as u64;
    let mut torn = page(&journal.device, offset);
    assert_eq!(torn[1024..1536], sector(2));
    torn[1024..1536].copy_from_slice(&sector(3));
    put_page(&journal.device, offset, &torn);
    assert!(first_block(&mut journal.open(journal.device.clone())) == [0xee; ALIGNMENT][..]);
}
