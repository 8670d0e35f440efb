//! The stored formats of coded blocks and shards. The samples are written out from the formats' descriptions.

use super::*;
use crate::{
    chunk::Stable,
    erasure::stripes::ShardLayer,
    journal::record::{Kind, Record, UnitId},
    layers::BlockSlot,
};

/// Stripe 1.7 of 2+1, with the blocks 0 and 2, after its length.
const HEADER: &str = "42 01020100 0100000000000000 0700000000000000 05 00*31 0100 0d000000 0d000000 0d000000";

/// Parses groups of hex digits. `00*31` is 31 zeros.
fn bytes(text: &str) -> Vec<u8> {
    let group = |group: &str| {
        let (hex, times) = group.split_once('*').unwrap_or((group, "1"));
        let byte = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        (0..hex.len()).step_by(2).map(byte).collect::<Vec<_>>().repeat(times.parse().unwrap())
    };
    text.split_whitespace().flat_map(group).collect()
}

fn sample_header() -> Arc<StripeHeader> {
    header(7, [0, 2].into_iter().collect(), 13)
}

fn coded_record() -> Record {
    let mut record = Record::new(Kind::Write, pg(2), chunk(3));
    record.version = version(5);
    let coded = CodedBlocks {
        header: sample_header(),
        blocks: [2].into_iter().collect(),
        checksums: vec![Checksum::from_le_bytes(0xaabb_ccdd_u32.to_le_bytes())],
    };
    record.put_coded(vec![CodedRun { layer: LayerId(1), coded }]).unwrap();
    record
}

fn coded_stripes() -> String {
    format!("01000000 01000000 {HEADER} 04 00*31 ddccbbaa 00000000")
}

/// Checks the row that a record leaves in an empty store, and that no other length of it decodes.
fn assert_row(record: &Record, expected: &str) {
    let mut stable = Stable::default();
    let expected = bytes(expected);
    stable.apply(record, None, 6, &mut Vec::new());
    assert_eq!(stable.encode_row(record.pg), expected);
    let (pg, decoded) = Stable::decode_row(&expected).unwrap();
    assert_eq!((decoded.encode_row(pg), decoded.stripes()), (expected.clone(), stable.stripes()));
    assert!((0..expected.len()).all(|length| Stable::decode_row(&expected[..length]).is_err()));
}

#[test]
fn a_row_with_coded_blocks_keeps_its_format() {
    let head = "06 01000000 02000000 0100000000000000 0500000000000000 00 ffffffff 0600000000000000 00*32";
    assert_row(&coded_record(), &format!("{head} 01000000 01000000 00*32 00000000 {}", coded_stripes()));
}

#[test]
fn a_shard_stack_keeps_its_format() {
    let mut record = Record::new(Kind::Write, shard_pg(pg(2)), shard_stack_of(chunk(3)));
    record.put(LayerRun {
        layer: LayerId(1),
        run: Run { checksums: vec![Checksum::from_le_bytes([14, 0, 0, 0])], ..run(0, 1, 1) },
        is_zero_marker: true,
    });
    let upper = record.upper.as_mut().unwrap();
    upper.slots.push(BlockSlot { unit: UnitId(8), at: 9 });
    let shard = ShardLayer { layer: LayerId(1), header: sample_header(), chunk: ChunkIndex(3), position: POSITION };
    upper.stripes.get_or_insert_default().shards.push(shard);
    let head = "06 01000000 02000080 00*16 00 ffffffff 0600000000000000 00*32";
    let layers = "01000000 01000000 00*32 01000000 00 09 08000000 0e000000";
    assert_row(&record, &format!("{head} {layers} 00000000 01000000 01000000 {HEADER} 0300000000000000 01"));
}

#[test]
fn a_coded_write_keeps_its_format_in_the_journal() {
    let head = "d1000000 c1 00 01000000 02000000 0900000000000000 00000000 0300000000000000";
    let expected = bytes(&format!("{head} 0100000000000000 0500000000000000 ffffffff 00*40 {}", coded_stripes()));
    let record = coded_record();
    let mut encoded = Vec::new();
    record.encode_head(None, &mut encoded);
    assert_eq!((&encoded, record.encoded_bytes(false)), (&expected, expected.len()));
    assert_eq!(Record::decode(&mut expected.into()).unwrap(), (record, None));
}

#[test]
fn the_ids_of_shard_stacks_are_part_of_the_format() {
    // The hash of this chunk is 1,989,525,087; see `pg_of`.
    let stack = shard_stack_of(ChunkId { vtree: VtreeId(7), layer: LayerId(4), index: ChunkIndex(1 << 30) });
    let index = ChunkIndex((1 << 15) * 4096 + 1_989_525_087 % 4096);
    assert_eq!(stack, ChunkId { vtree: VtreeId((1 << 63) + 7), layer: LayerId(0), index });
}

#[test]
fn only_the_first_coded_block_or_shard_raises_the_format() {
    let format = |device: &MemoryDevice| crate::device::read_blocking(device, 0, 4096).unwrap()[8];
    let upper = of_layer(chunk(0), LayerId(1));
    let changes: [fn(&mut Store) -> _; 2] = [
        |store| put(store, pg(0), chunk(0), 1, 1),
        |store| store.apply_coded(seal(of_layer(chunk(0), LayerId(1)), 2, Holders::default().code([(0, 7)]))),
    ];
    for change in changes {
        let (device, mut store) = new_store(4);
        store.apply(write(pg(0), upper, 1, run(0, 1, 7))).unwrap();
        flush(&mut store);
        assert_eq!(format(&device), 3);
        change(&mut store).unwrap();
        assert_eq!(format(&device), 4, "before the change is journaled");
        store.apply(write(pg(0), upper, 3, run(0, 1, 8))).unwrap();
        settle(&mut store);
        assert_eq!(store.row(chunk(0)).unwrap().unwrap().stable.encode_row(pg(0))[0], 2, "the row has no stripes");
        assert!(after_power_loss(&device).superblock().coded);

        let (device, meta) = formatted(4);
        let (mut store, _) = Store::open(device, meta, CONFIG).unwrap();
        assert!(matches!(change(&mut store), Err(ApplyError::NotSelfContained { .. })));
        assert!(!store.superblock().layered && store.stats().chunks == 0);
    }
}

#[test]
fn a_stripe_with_new_checksums_raises_the_format_before_the_map_does() {
    let format = pflex_erasure::StripeFormat {
        scheme: "2+1".parse().unwrap(),
        compression: pflex_erasure::Compression::None,
        block_size: BlockSize::STANDARD,
        checksum: ChecksumKind::Xxh3,
    };
    let Run { data, checksums, .. } = run(0, 2, 7);
    let mut stripe =
        pflex_erasure::Stripe::build(format, stripe_id(1), (0..2).collect(), &data.unwrap(), &checksums).unwrap();
    let header = Arc::new(stripe.header);
    let (device, mut holder) = new_store(4);
    holder.put_shard(pg(0), chunk(0), Arc::clone(&header), stripe.shards.remove(0), 0).unwrap();
    let (other, mut replica) = new_store(4);
    let coded = CodedBlocks { blocks: header.blocks(), header, checksums: stripe.checksums };
    replica.apply_coded(seal(chunk(0), 1, coded)).unwrap();
    for device in [device, other] {
        assert_eq!(crate::device::read_blocking(device.as_ref(), 0, 4096).unwrap()[8], 5);
        assert!(after_power_loss(&device).superblock().coded);
    }
}
