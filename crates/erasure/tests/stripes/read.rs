//! Plans, reads and rebuilds, with missing and with wrong shards.

use std::ops::Range;

use pflex_erasure::*;

use crate::testing::{Random, Sample, erasures, format, formats, positions};

fn check_read(sample: &Sample, wanted: BlockBitmap, avoided: PositionSet) {
    let plan = ReadPlan::new(&sample.header, wanted, avoided).expect("k shards are left");
    assert!(plan.fetches().iter().all(|range| !avoided.contains(range.position)));
    let (value, checksums) = sample.expected(wanted);
    let read = assemble(&sample.header, wanted, &checksums, &sample.fetch(&plan));
    assert!(read == Ok(Verified { value, bad: PositionSet::EMPTY }), "{:?} {wanted:?} {avoided:?}", sample.header);
}

#[test]
fn any_blocks_and_shards_come_from_any_k_shards() {
    let mut random = Random(4);
    for format in formats(32) {
        for count in [1, 2, 9, 17 + random.below(239), 256] {
            let sample = Sample::mixed(format, count, &mut random);
            let header = &sample.header;
            let blocks = sample.header.blocks();
            assert!(count < 256 || header.compression() == format.compression);
            for avoided in erasures(format.scheme) {
                let some = 1 + random.below(count.min(12));
                let start = random.below(count);
                let run = blocks.iter().skip(start).take(1 + random.below(count)).collect();
                for wanted in [blocks, run, random.subset(blocks, 1), random.subset(blocks, some)] {
                    check_read(&sample, wanted, avoided);
                }
                for position in avoided.iter() {
                    let fragments = sample.fetch(&ReadPlan::for_shard(header, position, avoided).unwrap());
                    assert_eq!(fragments.len(), format.scheme.data_shards());
                    let rebuilt = rebuild_shard(header, position, &fragments).unwrap();
                    assert_eq!(rebuilt.value, sample.shards[position.index()]);
                }
            }
        }
    }
}

#[test]
fn a_whole_chunk_of_standard_blocks_is_read_with_two_holders_down() {
    for compression in Compression::ALL {
        let sample = Sample::mixed(format("4+2", compression, 4096), 256, &mut Random(5));
        assert_eq!(sample.header.compression(), compression);
        check_read(&sample, BlockBitmap::FULL, positions([0, 2]));
    }
}

#[test]
fn plans_fetch_the_smallest_ranges() {
    let sample = Sample::mixed(format("4+2", Compression::None, 8), 256, &mut Random(6));
    let plan = |wanted: &[u8], avoided: &[u8]| {
        ReadPlan::new(&sample.header, wanted.iter().copied().collect(), positions(avoided.iter().copied()))
    };
    let ranges = |plan: ReadPlan| -> Vec<(usize, Range<u16>)> {
        plan.fetches().iter().map(|range| (range.position.index(), range.offsets.clone())).collect()
    };
    assert_eq!(ranges(plan(&[], &[]).unwrap()), []);
    assert_eq!(ranges(plan(&[70], &[0, 2, 3, 4, 5]).unwrap()), [(1, 6..7)]);
    assert_eq!(ranges(plan(&[60, 63, 64], &[]).unwrap()), [(0, 60..64), (1, 0..1)]);
    assert_eq!(ranges(plan(&[3, 70], &[1]).unwrap()), [(0, 3..7), (2, 6..7), (3, 6..7), (4, 6..7)]);
    assert_eq!(ranges(plan(&[3, 70], &[0, 1]).unwrap()), [(2, 3..7), (3, 3..7), (4, 3..7), (5, 3..7)]);
    assert_eq!(ranges(plan(&[70], &[]).unwrap().widened(positions([0]))), [1, 2, 3, 4, 5].map(|at| (at, 6..7)));
    assert_eq!(plan(&[70], &[1, 2, 5]), Err(ReadError::TooFewShards { position: ShardPosition::new(1) }));
    assert_eq!(
        ranges(ReadPlan::for_shard(&sample.header, ShardPosition::new(5), positions([])).unwrap()),
        [(5, 0..64)]
    );
}

#[test]
fn a_read_within_one_shard_is_not_copied() {
    let sample = Sample::mixed(format("4+2", Compression::None, 8), 256, &mut Random(7));
    let wanted = (70..80).collect();
    let fragments = sample.fetch(&ReadPlan::new(&sample.header, wanted, PositionSet::EMPTY).unwrap());
    let read = assemble(&sample.header, wanted, &sample.expected(wanted).1, &fragments).unwrap();
    assert_eq!(read.value.as_ptr(), fragments[0].data.as_ptr());
}

#[test]
fn up_to_m_wrong_or_missing_shards_are_read_around() {
    let mut random = Random(8);
    for format in formats(32) {
        for faulty in erasures(format.scheme) {
            let mut sample = Sample::mixed(format, 40, &mut random);
            let intact = sample.shards.clone();
            let avoided: PositionSet = faulty.iter().skip(1).filter(|_| random.below(2) == 0).collect();
            for position in faulty.iter() {
                sample.damage(position, |bytes| bytes.copy_from_slice(&random.bytes(bytes.len())));
            }
            let header = &sample.header;
            for wanted in [header.blocks(), random.subset(header.blocks(), 2)] {
                let (data, checksums) = sample.expected(wanted);
                let plan = ReadPlan::new(header, wanted, avoided).unwrap();
                let mut fragments = sample.fetch(&plan);
                let read = assemble(header, wanted, &checksums, &fragments).or_else(|error| {
                    assert!(matches!(error, ReadError::BlockMismatch { .. }));
                    fragments.extend(sample.fetch(&plan.widened(avoided)));
                    assemble(header, wanted, &checksums, &fragments)
                });
                let read = read.unwrap();
                assert_eq!(read.value, data, "{format:?} {faulty:?}");
                assert!(read.bad.iter().all(|position| faulty.contains(position)), "{:?} {faulty:?}", read.bad);
            }
            for position in faulty.iter().filter(|position| !avoided.contains(*position)) {
                let plan = ReadPlan::for_shard(header, position, avoided).unwrap();
                let copied = rebuild_shard(header, position, &sample.fetch(&plan));
                assert_eq!(copied, Err(ReadError::DigestMismatch { position }));
                let rebuilt = rebuild_shard(header, position, &sample.fetch(&plan.widened(avoided))).unwrap();
                assert_eq!(rebuilt.value, intact[position.index()]);
                assert!(rebuilt.bad.contains(position));
            }
        }
    }
}

#[test]
fn any_number_of_flipped_bits_gives_the_data_or_an_error() {
    let mut random = Random(9);
    for format in formats(32) {
        let mut sample = Sample::mixed(format, 40, &mut random);
        let wanted = sample.header.blocks();
        let intact = sample.shards.clone();
        let (data, checksums) = sample.expected(wanted);
        let plan = ReadPlan::new(&sample.header, wanted, PositionSet::EMPTY).unwrap().widened(PositionSet::EMPTY);
        let mut failed = false;
        for position in format.scheme.positions().chain(format.scheme.positions()) {
            sample.damage(position, |bytes| bytes[random.below(bytes.len())] ^= 1 << random.below(8));
            let fragments = sample.fetch(&plan);
            match assemble(&sample.header, wanted, &checksums, &fragments) {
                Ok(read) => assert_eq!(read.value, data),
                Err(_) => failed = true,
            }
            if let Ok(rebuilt) = rebuild_shard(&sample.header, position, &fragments) {
                assert_eq!(rebuilt.value, intact[position.index()]);
            }
        }
        assert!(failed, "{format:?}");
    }
}

#[test]
fn answers_and_arguments_that_do_not_fit_are_errors() {
    let sample = Sample::of(format("2+1", Compression::None, 2), (0..4).collect(), b"aabbccdd".to_vec());
    let header = &sample.header;
    let wanted = BlockBitmap::from_iter([0]);
    let checksums = sample.expected(wanted).1;
    for (position, offset, data) in [(0, 0, "a"), (0, 1, "aa"), (0, u16::MAX, "aa"), (1, 0, "aa"), (200, 0, "aa")] {
        let fragment = Fragment { position: ShardPosition::new(position), offset, data: data.into() };
        let read = assemble(header, wanted, &checksums, &[fragment.clone(), fragment]);
        assert_eq!(read, Err(ReadError::TooFewShards { position: ShardPosition::new(0) }));
    }
    assert_eq!(assemble(header, wanted, &[], &[]), Err(ReadError::WrongChecksumCount { blocks: 1, checksums: 0 }));
    assert_eq!(
        assemble(header, (4..5).collect(), &[Default::default()], &[]),
        Err(ReadError::NoSuchBlock { block: 4 })
    );
    let position = ShardPosition::new(3);
    assert_eq!(
        rebuild_shard(header, position, &[]),
        Err(ReadError::NoSuchPosition { scheme: header.scheme(), position })
    );
}
