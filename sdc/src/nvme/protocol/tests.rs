use bytes::BytesMut;
use pflex_proto::ids::ClusterId;
use proptest::{collection::vec, prelude::*};

use super::{
    command::Command,
    pdu::{Data, Framing, Parsed, Pdu, Violation, parse},
    *,
};

fn capsule(framing: Framing, command: [u8; 64], data: &[u8]) -> Vec<u8> {
    let digest = |bytes: &[u8], is_on: bool| crc32c::crc32c(bytes).to_le_bytes()[..4 * usize::from(is_on)].to_vec();
    let data_digest = digest(data, framing.data_digest && !data.is_empty());
    let flags = u8::from(framing.header_digest) | u8::from(!data_digest.is_empty()) << 1;
    let offset = 72 + 4 * u8::from(framing.header_digest);
    let length = (usize::from(offset) + data.len() + data_digest.len()) as u32;
    let header =
        [&[4, flags, 72, if data.is_empty() { 0 } else { offset }], &length.to_le_bytes(), &command[..]].concat();
    [&header, &digest(&header, framing.header_digest), data, &data_digest].concat()
}

fn framings() -> impl Strategy<Value = Framing> {
    any::<[bool; 2]>().prop_map(|[header_digest, data_digest]| Framing { header_digest, data_digest, alignment: 0 })
}

/// Mostly small bytes, so that opcodes, lengths and ids are often valid.
fn bytes(length: impl Into<proptest::collection::SizeRange>) -> impl Strategy<Value = Vec<u8>> {
    vec(prop_oneof![12 => Just(0), 3 => 0..10_u8, 1 => any::<u8>()], length)
}

proptest! {
    #[test]
    fn a_capsule_is_parsed_however_it_is_split(framing in framings(), data in bytes(0..300), step in 1..200_usize) {
        let mut input = BytesMut::new();
        let mut parsed = Parsed::Incomplete(0);
        for part in capsule(framing, [7; 64], &data).chunks(step) {
            prop_assert!(matches!(parsed, Parsed::Incomplete(_)));
            input.extend_from_slice(part);
            parsed = parse(&mut input, Some(framing), false).unwrap();
        }
        let expected = Pdu::Command(Command([7; 64]), Data { bytes: data.into(), is_intact: true });
        prop_assert_eq!((parsed, input.len()), (Parsed::Pdu(expected), 0));
    }

    #[test]
    fn the_digests_find_every_flipped_bit(data in bytes(1..100), bit in any::<prop::sample::Index>()) {
        let framing = Framing { header_digest: true, data_digest: true, alignment: 0 };
        let mut input = BytesMut::from(&capsule(framing, [7; 64], &data)[..]);
        let bit = bit.index(input.len() * 8);
        input[bit / 8] ^= 1 << (bit % 8);
        match parse(&mut input, Some(framing), true) {
            Ok(Parsed::Pdu(Pdu::Command(_, data))) => prop_assert!(!data.is_intact && bit / 8 >= 76),
            other => prop_assert!(other.is_err() && bit / 8 < 76, "{other:?}"),
        }
    }

    #[test]
    fn no_header_makes_the_parser_wait_for_more_than_its_limit(
        start in prop::sample::select(vec![[0, 128], [4, 72], [6, 24]]),
        mut input in bytes(8..200),
        framing in prop::option::of(framings()),
        expects_data: bool,
    ) {
        [input[0], input[2]] = start;
        if let Ok(Parsed::Incomplete(needed)) = parse(&mut BytesMut::from(&input[..]), framing, expects_data) {
            let limit = if expects_data { MAX_TRANSFER } else { MAX_IN_CAPSULE };
            prop_assert!(needed > input.len() && needed <= limit + 260);
        }
    }

    #[test]
    fn a_valid_operation_stays_inside_its_namespace(mut entry in bytes(64), ranges in bytes(0..64)) {
        put(&mut entry, 4, 1_u32.to_le_bytes());
        testing::check_command(field(&entry, 0), &ranges);
    }

    #[test]
    fn arbitrary_admin_commands_and_messages_get_bounded_answers(entry in bytes(64), data in bytes(0..1100)) {
        testing::check_command(field(&entry, 0), &data);
    }
}

#[test]
fn more_changed_namespaces_than_the_page_holds_are_reported_as_all() {
    let page = |count| log_pages::changed_namespaces(&(1..=count).collect());
    assert_eq!((page(1_024).len(), u32_at(&page(1_024), 4092)), (4096, 1_024));
    assert_eq!(page(1_025), [0xff; 4]);
}

#[test]
fn an_oversized_capsule_is_refused_by_its_header() {
    let mut input = BytesMut::from(&capsule(Framing::default(), [0; 64], &[0; MAX_IN_CAPSULE + 1])[..72]);
    assert_eq!(parse(&mut input, Some(Framing::default()), false), Err(Violation::LimitExceeded));
    assert_eq!(parse(&mut input, None, false), Err(Violation::Sequence));
}

#[test]
fn the_derivation_of_identifiers_is_fixed() {
    assert_eq!(
        pflex_proto::pb::HostIdentifiers::Pflex.subsystem_nqn(ClusterId::default(), 1),
        "nqn.2014-08.org.nvmexpress:uuid:f12afb9d-cd7c-871a-9e13-f48034765c2b"
    );
}
