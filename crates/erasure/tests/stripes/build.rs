//! Building stripes, with and without compression.

use bytes::Bytes;
use pflex_checksum::{Checksum, ChecksumKind};
use pflex_erasure::*;

use crate::testing::{ID, Random, Sample, format, formats};

#[test]
fn data_shards_are_the_padded_stream_and_share_its_buffer() {
    let sample = Sample::of(format("4+2", Compression::None, 2), (10..15).collect(), b"aabbccddee".to_vec());
    let data: Vec<_> = sample.shards[..4].iter().map(|shard| &shard.data[..]).collect();
    assert_eq!(data, [b"aabb", b"ccdd", b"ee\0\0", b"\0\0\0\0"]);
    assert_eq!(sample.shards[1].data.as_ptr(), sample.data[4..].as_ptr());
}

#[test]
fn a_block_that_differs_from_its_checksum_is_not_sealed() {
    for format in formats(32) {
        let checksums = [ChecksumKind::Crc32c.of(&[5; 32]); 100];
        for rank in [0, 50, 99] {
            let mut data = vec![5; 3200];
            data[rank * 32 + 31] ^= 1;
            let built = Stripe::build(format, ID, (100..200).collect(), &data.into(), &checksums);
            assert_eq!(built, Err(BuildError::BlockMismatch { block: 100 + rank as u8 }), "{format:?}");
        }
    }
}

#[test]
fn arguments_that_do_not_fit_are_refused() {
    let build = |blocks: u8, bytes: usize, checksums: usize| {
        let data = Bytes::from(vec![0; bytes]);
        Stripe::build(
            format("2+1", Compression::Lz4, 8),
            ID,
            (0..blocks).collect(),
            &data,
            &vec![Checksum::default(); checksums],
        )
    };
    assert_eq!(build(0, 0, 0), Err(BuildError::NoBlocks));
    assert_eq!(build(2, 15, 2), Err(BuildError::WrongLength { blocks: 2, bytes: 15, checksums: 2 }));
    assert_eq!(build(2, 16, 1), Err(BuildError::WrongLength { blocks: 2, bytes: 16, checksums: 1 }));
}

#[test]
fn incompressible_data_is_stored_as_without_compression() {
    let mut random = Random(2);
    for format in formats(64) {
        for count in [1, 9, 256] {
            let blocks = random.subset(BlockBitmap::FULL, count);
            let data = random.bytes(count * 64);
            let plain = Sample::of(StripeFormat { compression: Compression::None, ..format }, blocks, data.clone());
            let sample = Sample::of(format, blocks, data);
            assert_eq!((sample.header, sample.shards), (plain.header, plain.shards));
        }
    }
}

#[test]
fn a_trial_frame_and_the_width_must_shrink_by_an_eighth() {
    for compression in [Compression::Lz4, Compression::Zstd] {
        let is_compressed = |is_zero: fn(usize) -> bool| {
            let mut data = Random(3).bytes(256 * 128);
            data.chunks_mut(1024).enumerate().filter(|(frame, _)| is_zero(*frame)).for_each(|(_, bytes)| bytes.fill(0));
            Sample::of(format("4+2", compression, 128), BlockBitmap::FULL, data).header.compression() == compression
        };
        assert!(is_compressed(|frame| frame < 5));
        assert!(is_compressed(|frame| (16..21).contains(&frame)));
        assert!(!is_compressed(|frame| frame < 4));
        assert!(!is_compressed(|frame| frame != 0 && frame != 16));
    }
}

#[test]
fn compressions_are_parsed_by_name() {
    assert_eq!(["none", "lz4", "zstd"].map(|name| name.parse()), Compression::ALL.map(Ok));
    let error = "gzip".parse::<Compression>().unwrap_err();
    assert_eq!(error.to_string(), r#"unknown compression "gzip": use none, lz4 or zstd"#);
}
