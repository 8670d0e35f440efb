//! The codec through its public interface. The data comes from fixed seeds.

use pflex_erasure::{CodecError, Scheme, ShardPosition};

fn at(index: usize) -> ShardPosition {
    ShardPosition::new(index.try_into().expect("a small index"))
}

/// Returns k shards of random data, followed by their parity.
fn stripe(scheme: Scheme, length: usize) -> Vec<Vec<u8>> {
    let mut state = length as u32;
    let mut random = || {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (state >> 24) as u8
    };
    let mut shards: Vec<Vec<u8>> = scheme.positions().map(|_| (0..length).map(|_| random()).collect()).collect();
    let (data, parity) = shards.split_at_mut(scheme.data_shards());
    scheme.encode(data, parity).expect("a whole stripe");
    shards
}

/// For each set of up to m lost shards, reconstructs each alone, and both in either order.
fn check_every_erasure(scheme: Scheme, shards: &[Vec<u8>], offset: usize, length: usize) {
    let range = |position: ShardPosition| &shards[position.index()][offset..][..length];
    for first in scheme.positions() {
        for second in scheme.positions().filter(|second| *second == first || scheme.parity_shards() == 2) {
            let others = scheme.positions().filter(|position| ![first, second].contains(position));
            let mut available: Vec<_> = others.map(|position| (position, range(position))).collect();
            let turn = (offset + first.index()) % available.len();
            available.rotate_left(turn);
            for count in 1..=if first == second { 1 } else { 2 } {
                let mut missing = [first, second].map(|position| (position, vec![0xa5; length]));
                assert_eq!(scheme.reconstruct(&available, &mut missing[..count]), Ok(()));
                for (position, bytes) in &missing[..count] {
                    let correct = bytes == range(*position);
                    assert!(correct, "{scheme} without {first} and {second}: shard {position}, {length} at {offset}");
                }
            }
        }
    }
}

#[test]
fn parity_equals_that_of_isal() {
    let byte = |hex: &str, i: usize| u8::from_str_radix(&hex[2 * i..][..2], 16).unwrap();
    for scheme in Scheme::ALL {
        let prefix = format!("{scheme} ");
        let lines = include_str!("isal_vectors.txt").lines().filter_map(|line| line.strip_prefix(&prefix));
        let shards: Vec<Vec<u8>> = lines.map(|hex| (0..hex.len() / 2).map(|i| byte(hex, i)).collect()).collect();
        assert_eq!(shards.len(), scheme.total_shards());
        let (data, expected) = shards.split_at(scheme.data_shards());
        let mut parity = vec![vec![0; data[0].len()]; scheme.parity_shards()];
        scheme.encode(data, &mut parity).unwrap();
        assert_eq!(parity, expected, "{scheme}");
        check_every_erasure(scheme, &shards, 0, data[0].len());
    }
}

#[test]
fn every_erasure_is_reconstructed_over_any_range() {
    for scheme in Scheme::ALL {
        let shards = stripe(scheme, 5001);
        for (offset, length) in [(0, 0), (5000, 1), (3, 15), (1, 31), (7, 33), (64, 64), (13, 257), (901, 4099)] {
            check_every_erasure(scheme, &shards, offset, length);
        }
    }
}

#[test]
fn surplus_shards_are_not_read() {
    let scheme = Scheme::new(4, 2).unwrap();
    let mut shards = stripe(scheme, 99);
    shards[5].fill(0);
    let mut missing = [(at(2), [0; 99])];
    scheme.reconstruct(&[5, 4, 3, 1, 0].map(|i| (at(i), &shards[i])), &mut missing).unwrap();
    assert_eq!(missing[0].1[..], shards[2]);
}

#[test]
fn verification_finds_a_flipped_bit_in_any_shard() {
    for scheme in Scheme::ALL {
        let k = scheme.data_shards();
        let verify = |shards: &[Vec<u8>]| scheme.verify(&shards[..k], &shards[k..]);
        assert_eq!(verify(&stripe(scheme, 0)), Ok(()));
        let mut shards = stripe(scheme, 5001);
        for shard in 0..scheme.total_shards() {
            for offset in [0, 2047, 2048, 5000] {
                shards[shard][offset] ^= 0x10;
                assert_eq!(verify(&shards), Err(CodecError::ParityMismatch { position: at(shard.max(k)), offset }));
                shards[shard][offset] ^= 0x10;
            }
        }
        assert_eq!(verify(&shards), Ok(()));
    }
}

#[test]
fn verification_finds_damage_that_cancels_out_in_p() {
    let scheme = Scheme::new(2, 2).unwrap();
    let mut shards = stripe(scheme, 99);
    for (shard, offset) in [(0, 40), (1, 40), (2, 41)] {
        shards[shard][offset] ^= 1;
    }
    let mismatch = CodecError::ParityMismatch { position: at(3), offset: 40 };
    assert_eq!(scheme.verify(&shards[..2], &shards[2..]), Err(mismatch));
}

#[test]
fn a_malformed_stripe_is_refused_and_nothing_is_written() {
    let scheme = Scheme::new(2, 2).unwrap();
    let count = |data, parity| CodecError::WrongShardCount { scheme, data, parity };
    let unequal = |index, length| CodecError::UnequalLength { position: at(index), length, expected: 40 };
    let cases: [(&[usize], &[usize], _); 7] = [
        (&[], &[], count(0, 0)),
        (&[40; 9], &[40; 2], count(9, 2)),
        (&[40; 2], &[40], count(2, 1)),
        (&[40; 2], &[40; 3], count(2, 3)),
        (&[40, 39], &[40; 2], unequal(1, 39)),
        (&[40; 2], &[0, 40], unequal(2, 0)),
        (&[40; 2], &[40, 41], unequal(3, 41)),
    ];
    for (data, parity, error) in cases {
        let buffers = |lengths: &[usize]| lengths.iter().map(|length| vec![7u8; *length]).collect::<Vec<_>>();
        let mut outputs = buffers(parity);
        assert_eq!(scheme.encode(&buffers(data), &mut outputs), Err(error));
        assert_eq!(outputs, buffers(parity));
        assert_eq!(scheme.verify(&buffers(data), &outputs), Err(error));
    }
}

#[test]
fn a_malformed_reconstruction_is_refused_and_nothing_is_written() {
    let scheme = Scheme::new(2, 1).unwrap();
    let too_few = |available| CodecError::TooFewShards { scheme, available };
    let duplicate = |index| CodecError::DuplicatePosition { position: at(index) };
    let no_such = |index| CodecError::NoSuchPosition { scheme, position: at(index) };
    // The positions available, those missing, and the length of the missing ones.
    let cases: [(&[usize], &[usize], usize, _); 8] = [
        (&[], &[], 40, too_few(0)),
        (&[2], &[0, 1], 40, too_few(1)),
        (&[1, 1], &[0], 40, duplicate(1)),
        (&[1, 2], &[0, 0], 40, duplicate(0)),
        (&[1, 2], &[2], 40, duplicate(2)),
        (&[1, 255], &[0], 40, no_such(255)),
        (&[0, 1], &[3], 40, no_such(3)),
        (&[1, 2], &[0], 41, CodecError::UnequalLength { position: at(0), length: 41, expected: 40 }),
    ];
    let buffers = |indexes: &[usize], length| indexes.iter().map(|i| (at(*i), vec![7u8; length])).collect::<Vec<_>>();
    for (available, missing, length, error) in cases {
        let mut outputs = buffers(missing, length);
        assert_eq!(scheme.reconstruct(&buffers(available, 40), &mut outputs), Err(error));
        assert_eq!(outputs, buffers(missing, length));
    }
    assert_eq!(scheme.reconstruct(&buffers(&[0, 1, 2], 40), &mut buffers(&[], 40)), Ok(()));
}

#[test]
fn only_the_five_schemes_exist_and_the_error_names_them() {
    let names = Scheme::ALL.map(|scheme| scheme.to_string());
    assert_eq!(names, ["2+1", "2+2", "4+1", "4+2", "8+2"]);
    for scheme in Scheme::ALL {
        assert_eq!(scheme.to_string().parse(), Ok(scheme));
        assert_eq!(Scheme::new(scheme.data_shards(), scheme.parity_shards()), Ok(scheme));
    }
    for text in ["", "4", "4+", "8+1", "4+3", "0+0", "4+2+1", "+4+2", "04+2", " 4+2", "260+2"] {
        let message = text.parse::<Scheme>().unwrap_err().to_string();
        assert_eq!(message, format!("unknown erasure scheme {text:?}: use {} or {}", names[..4].join(", "), names[4]));
    }
    assert_eq!(Scheme::new(260, 2), "260+2".parse());
}
