//! Fuzzes the NBD server's input: a handshake, then requests.

#![no_main]

use bytes::BytesMut;
use libfuzzer_sys::fuzz_target;
use pflex_proto::ids::ByteCount;
use pflex_sdc::{
    block::{ExportInfo, ExportSummary, OpenError},
    nbd::{
        handshake::{Event, Handshake, Tls},
        request::{Command, Parsed, parse},
    },
};

const SIZE: u64 = 1 << 20;

fuzz_target!(|bytes: &[u8]| {
    let Some((&first, rest)) = bytes.split_first() else { return };
    let export = ExportInfo {
        name: "demo".into(),
        description: "a volume".into(),
        size: ByteCount(SIZE),
        read_only: first & 1 != 0,
        minimum_block: 1,
    };
    let tls = [Tls::Disabled, Tls::Forced, Tls::Started][usize::from(first >> 1) % 3];
    let mut input = BytesMut::from(rest);
    let mut output = BytesMut::new();
    let mut handshake = Handshake::begin(tls, &mut output);
    loop {
        let Ok(event) = handshake.advance(&mut input, &mut output) else { return };
        match event {
            Event::NeedInput | Event::Close | Event::StartTls => return,
            Event::List => {
                let exports = [ExportSummary { name: "demo".into(), description: String::new() }];
                handshake.reply_list(&exports, &mut output);
                handshake.finish_list(&mut output);
            }
            Event::Meta(request) => {
                let unknown = OpenError::Unknown { name: request.name.clone() };
                let is_known = ["demo", ""].contains(&&*request.name);
                handshake.reply_meta(&request, is_known.then_some(&export).ok_or(&unknown), &mut output);
            }
            Event::Open(request) => {
                let unknown = OpenError::Unknown { name: request.name.clone() };
                let is_known = ["demo", ""].contains(&&*request.name);
                let opened = handshake.reply_open(&request, is_known.then_some(&export).ok_or(&unknown), &mut output);
                if opened.is_err() {
                    return;
                }
                if is_known && request.enters_transmission() {
                    break;
                }
            }
        }
    }
    loop {
        let before = input.len();
        let range = match parse(&mut input, &export, handshake.agreed()) {
            Err(_) => return,
            Ok(Parsed::Incomplete(more)) => {
                assert!(more > before, "the parser asks for bytes that it already has");
                return;
            }
            Ok(Parsed::Request(request)) => match request.command {
                Ok(Command::Read(range) | Command::Trim(range, _) | Command::WriteZeroes(range, _)) => Some(range),
                _ => None,
            },
        };
        assert!(input.len() < before, "each request consumes input");
        assert!(range.is_none_or(|range| range.length.0 > 0 && range.end().0 <= SIZE), "beyond the export");
    }
});
