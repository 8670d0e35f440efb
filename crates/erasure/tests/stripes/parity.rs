//! Shards that pass their CRC32C and are wrong, because all blocks end in their own.

use bytes::Bytes;
use pflex_checksum::ChecksumKind;
use pflex_erasure::*;

use crate::testing::{ID, format};

const BLOCK: usize = 32;

fn block(tag: u8) -> Vec<u8> {
    let body: Vec<u8> = (0..BLOCK as u8 - 4).map(|at| tag.wrapping_mul(at | 1) ^ at).collect();
    [&body[..], &crc32c::crc32c(&body).to_le_bytes()].concat()
}

/// Checks a stripe after the first block of some shards was replaced. Asserts that a rebuilt shard is the original.
fn check(scheme: &str, replaced: &[(usize, &[u8])]) -> ParityCheck<()> {
    let data: Bytes = (1..=8).flat_map(block).collect();
    let checksums: Vec<_> = data.chunks(BLOCK).map(|block| ChecksumKind::Crc32c.of(block)).collect();
    let format = format(scheme, Compression::None, BLOCK);
    let Stripe { header, shards, .. } =
        Stripe::build(format, ID, (0..8).collect(), &data, &checksums).expect("it is intact");
    let mut fragments: Vec<_> =
        shards.iter().map(|shard| Fragment { position: shard.position, offset: 0, data: shard.data.clone() }).collect();
    for (at, block) in replaced {
        fragments[*at].data = [block, &fragments[*at].data[BLOCK..]].concat().into();
    }
    check_parity(&header, &fragments).map(|shard| assert_eq!(shard.data, shards[shard.position.index()].data))
}

const fn wrong(position: u8) -> ParityCheck<()> {
    ParityCheck::Wrong(ShardPosition::new(position), ())
}

#[test]
fn parity_that_was_never_written_is_rebuilt() {
    for (scheme, p) in [("2+1", 2), ("4+1", 4), ("4+2", 4)] {
        assert_eq!(check(scheme, &[]), ParityCheck::Passed);
        assert_eq!(check(scheme, &[(p, &[0; BLOCK])]), wrong(p as u8), "{scheme}");
    }
}

#[test]
fn one_parity_shard_cannot_tell_stale_data_from_stale_parity() {
    let stale_parity: Vec<u8> = block(50).iter().zip(block(60)).map(|(a, b)| a ^ b).collect();
    assert_eq!(check("2+1", &[(0, &block(50))]), ParityCheck::Undecided);
    assert_eq!(check("2+1", &[(2, &stale_parity)]), ParityCheck::Undecided);
    assert_eq!(check("2+2", &[(0, &block(50))]), wrong(0));
    assert_eq!(check("2+2", &[(2, &stale_parity)]), wrong(2));
    assert_eq!(check("2+2", &[(0, &block(50)), (1, &block(77))]), ParityCheck::Undecided);
}

#[test]
fn a_shard_that_fails_its_digest_is_left_out() {
    assert_eq!(check("2+1", &[(0, &[9; BLOCK])]), ParityCheck::Passed);
    assert_eq!(check("2+2", &[(3, &[9; BLOCK]), (2, &[0; BLOCK])]), wrong(2));
}

#[test]
fn a_new_stripe_of_old_blocks_decodes_around_a_stale_block_or_unwritten_parity() {
    let data: Bytes = (1..=8).flat_map(block).collect();
    let old: Vec<_> = data.chunks(BLOCK).map(|block| ChecksumKind::Crc32c.of(block)).collect();
    let all = (0..8).collect();
    for compression in Compression::ALL {
        let format = StripeFormat { checksum: ChecksumKind::Xxh3, ..format("2+1", compression, BLOCK) };
        let Stripe { header, shards, checksums } = Stripe::build(format, ID, all, &data, &old).expect("it is intact");
        assert!(checksums.iter().all(|checksum| !checksum.matches(&block(50))));
        let mut encoded = Vec::new();
        header.encode(&mut encoded);
        assert_eq!((encoded[0], StripeHeader::decode(&encoded, format.block_size)), (2, Ok(header.clone())));

        let fragment = |at: usize, data: Bytes| Fragment { position: shards[at].position, offset: 0, data };
        let good = |at: usize| fragment(at, shards[at].data.clone());
        let stale = fragment(0, [&block(50), &shards[0].data[BLOCK..]].concat().into());
        let fragments = [stale, good(1), good(2)];
        assert_eq!(assemble(&header, all, &checksums, &fragments).map(|read| read.value), Ok(data.clone()));
        assert_eq!(rebuild_shard(&header, shards[0].position, &fragments).map(|it| it.value), Ok(shards[0].clone()));
        assert!(
            assemble(&header, all, &checksums, &[good(1), fragment(2, vec![0; header.shard_len()].into())]).is_err()
        );
    }
}
