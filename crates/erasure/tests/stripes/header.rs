//! The stored form of the header.

use pflex_erasure::*;

use crate::testing::{ID, Random, Sample, format, formats};

/// 2+1 with lz4: blocks 0 to 8 and 255, in frames of 4,000 and 5,000 bytes.
const COMPRESSED: &str = "01020101 0700000000000000 0201000000000000 \
    ff01000000000000 0000000000000000 0000000000000000 0000000000000080 0200 11111111 22222222 33333333 a00f 8813";

fn from_hex(text: &str) -> Vec<u8> {
    let digits = text.replace(' ', "");
    (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(&digits[at..at + 2], 16).expect("hex")).collect()
}

fn encoded(header: &StripeHeader) -> Vec<u8> {
    let mut bytes = Vec::new();
    header.encode(&mut bytes);
    assert_eq!(bytes.len(), header.encoded_len());
    assert!(bytes.len() <= StripeHeader::MAX_ENCODED_LEN);
    bytes
}

#[test]
fn the_encoding_is_fixed() {
    let data = [[1; 4096], [2; 4096], [4; 4096]].concat();
    let sample = Sample::of(format("2+2", Compression::None, 4096), BlockBitmap::from_iter([0, 9, 255]), data);
    let golden = "01020200 0700000000000000 0201000000000000 \
        0102000000000000 0000000000000000 0000000000000000 0000000000000080 0200 493731b3 e68b442f 370f1208 44319bc0";
    assert_eq!(encoded(&sample.header), from_hex(golden));

    let header = StripeHeader::decode(&from_hex(COMPRESSED), BlockSize::STANDARD).unwrap();
    assert_eq!((header.id(), header.compression(), header.width()), (ID, Compression::Lz4, 2));
    assert_eq!([0, 8, 9, 255].map(|block| header.rank(block)), [Some(0), Some(8), None, Some(9)]);
    assert_eq!([2, 3].map(|index| header.digest(ShardPosition::new(index))), [Some(0x3333_3333), None]);
    assert_eq!(encoded(&header), from_hex(COMPRESSED));
}

#[test]
fn each_invalid_field_is_refused() {
    let decode = |at: usize, new: &[u8]| {
        let mut bytes = from_hex(COMPRESSED);
        bytes[at..at + new.len()].copy_from_slice(new);
        StripeHeader::decode(&bytes, BlockSize::STANDARD).unwrap_err()
    };
    assert_eq!(decode(0, &[3]), HeaderError::UnknownVersion { version: 3 });
    assert_eq!(decode(1, &[3]), HeaderError::UnknownScheme { data: 3, parity: 1 });
    assert_eq!(decode(3, &[3]), HeaderError::UnknownCompression { code: 3 });
    assert_eq!(decode(20, &[0; 32]), HeaderError::NoBlocks);
    assert_eq!(decode(52, &[3]), HeaderError::WrongWidth { width: 3, expected: 2 });
    assert_eq!(decode(66, &[0, 0]), HeaderError::WrongFrameLength { frame: 0, length: 0, max: 32768 });
    assert_eq!(decode(68, &[1, 32]), HeaderError::WrongFrameLength { frame: 1, length: 8193, max: 8192 });
}

#[test]
fn headers_can_follow_one_another() {
    let bytes = from_hex(COMPRESSED).repeat(2);
    assert_eq!(StripeHeader::decode(&bytes, BlockSize::STANDARD), Err(HeaderError::TrailingBytes { count: 70 }));
    let mut rest = &bytes[..];
    let first = StripeHeader::decode_prefix(&mut rest, BlockSize::STANDARD).unwrap();
    assert_eq!(StripeHeader::decode(rest, BlockSize::STANDARD), Ok(first));
}

#[test]
fn a_damaged_header_is_refused_or_safe_to_use() {
    let mut random = Random(1);
    for format in formats(32) {
        let sample = Sample::mixed(format, 1 + random.below(256), &mut random);
        let intact = encoded(&sample.header);
        assert_eq!(StripeHeader::decode(&intact, format.block_size).as_ref(), Ok(&sample.header));
        for length in 0..intact.len() {
            assert_eq!(StripeHeader::decode(&intact[..length], format.block_size), Err(HeaderError::Truncated));
        }
        let fragments =
            sample.fetch(&ReadPlan::new(&sample.header, sample.header.blocks(), PositionSet::EMPTY).unwrap());
        for round in 0..300 {
            let mut bytes = intact.clone();
            if round % 3 == 0 {
                bytes.truncate(random.below(54));
                bytes.extend(random.bytes(160));
            } else {
                bytes[random.below(intact.len())] ^= 1 << random.below(8);
            }
            let Ok(header) = StripeHeader::decode_prefix(&mut &bytes[..], format.block_size) else { continue };
            assert!(bytes.starts_with(&encoded(&header)));
            let wanted = random.subset(header.blocks(), 1);
            let (data, checksums) = sample.expected(wanted);
            if let Ok(read) = assemble(&header, wanted, &checksums, &fragments) {
                assert_eq!(read.value, data);
            }
        }
    }
}
