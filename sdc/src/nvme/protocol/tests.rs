use bytes::BytesMut;
use pflex_proto::{
    ids::ClusterId,
    pb::{HostNamespace, HostSecrets},
};
use proptest::{collection::vec, prelude::*};

use super::{
    chap::Exchange,
    command::{Command, Connect},
    identify::{self, Identity},
    io_command::{self, Operation},
    pdu::{Data, Framing, Parsed, Pdu, Violation, parse},
    *,
};

const SIZE: u64 = 4 << 20;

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

fn namespaces() -> [HostNamespace; 1] {
    [HostNamespace { id: 1, volume_id: 7, size_bytes: SIZE, ..Default::default() }]
}

proptest! {
    #[test]
    fn a_capsule_is_parsed_however_it_is_split(framing in framings(), data in bytes(0..300), step in 1..200_usize) {
        let (mut input, mut parsed) = (BytesMut::new(), Parsed::Incomplete(0));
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
        let mut used = io_command::deallocated_ranges(&ranges, SIZE).unwrap_or_default();
        if let Ok((Operation::Read(range) | Operation::Write(range) | Operation::WriteZeroes { range, .. }, _)) =
            Operation::parse(&Command(field(&entry, 0)), &namespaces())
        {
            used.push(range);
        }
        prop_assert!(used.iter().all(|range| range.length.0 > 0 && range.end().0 <= SIZE));
    }

    #[test]
    fn arbitrary_admin_commands_and_messages_get_bounded_answers(entry in bytes(64), data in bytes(0..1100)) {
        let (command, namespaces) = (Command(field(&entry, 0)), namespaces());
        let identity = Identity { cluster: ClusterId::default(), controller: 1, subsystem_nqn: "s", namespaces: &namespaces };
        prop_assert!(identity.identify(&command).map_or(true, |data| data.len() == 4096));
        prop_assert!(log_pages::requested_part(&command, data.clone()).map_or(true, |part| part.len() <= MAX_TRANSFER));
        let secrets = &HostSecrets::default();
        let mut exchange =
            Exchange { secrets, host_nqn: "h", subsystem_nqn: "s", challenge: [1; 32], sequence: 1, transaction: 0 };
        prop_assert!(exchange.verify(&[&[1, 2], &data[..]].concat()).is_err());
        prop_assert!(exchange.challenge(&data).map_or(true, |challenge| challenge.len() == 48));
        let connect = Connect::parse(&command, &Data { bytes: data.into(), is_intact: true });
        prop_assert!(connect.map_or(true, |connect| connect.entries > 0));
    }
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
        identify::subsystem_nqn(ClusterId::default(), 1),
        "nqn.2014-08.org.nvmexpress:uuid:f12afb9d-cd7c-871a-9e13-f48034765c2b"
    );
}
