//! Fuzzes the parsers of NVMe/TCP: PDUs, commands and authentication messages.

#![no_main]

use bytes::BytesMut;
use libfuzzer_sys::fuzz_target;
use pflex_sdc::nvme::protocol::{
    MAX_IN_CAPSULE, MAX_TRANSFER,
    pdu::{Parsed, Pdu, parse},
    testing::check_command,
};

/// The longest header with its padding, and a data digest.
const OVERHEAD: usize = 255 + 4;

fuzz_target!(|bytes: &[u8]| {
    let Some((&first, rest)) = bytes.split_first() else { return };
    if first & 2 != 0 {
        return rest.split_first_chunk().map_or((), |(entry, data)| check_command(*entry, data));
    }
    let mut input = BytesMut::from(rest);
    let mut framing = None;
    let expects_data = first & 1 != 0;
    let limit = if expects_data { MAX_TRANSFER } else { MAX_IN_CAPSULE };
    loop {
        let before = input.len();
        match parse(&mut input, framing, expects_data) {
            Err(_) | Ok(Parsed::Pdu(Pdu::Termination)) => return,
            Ok(Parsed::Incomplete(needed)) => return assert!(needed > before && needed <= limit + OVERHEAD),
            Ok(Parsed::Pdu(Pdu::Initialize(chosen))) => assert!(framing.replace(chosen).is_none()),
            Ok(Parsed::Pdu(Pdu::Command(_, data) | Pdu::Data(_, data))) => assert!(data.bytes.len() <= limit),
        }
        assert!(input.len() < before, "each PDU consumes input");
    }
});
