//! Replaces the `:authority` header of the requests on an HTTP/2 connection.
//!
//! On a unix socket, many gRPC clients send the socket's path as the authority, raw or percent-encoded. The `h2` crate
//! resets such streams before a service sees them (<https://github.com/hyperium/h2/issues/487>).
//!
//! Header compression (RFC 7541) has a table on each side, but the rewriter needs none, and decodes no string. It
//! replaces each literal authority with one character. The server's table then gets the same entries in the same order,
//! none of them larger than the client's. It evicts none earlier, so every index that the client sends stays valid.
//!
//! Frames that cannot be parsed pass unchanged, so that `h2` handles the error.

use std::io;

use bytes::{Bytes, BytesMut};
use tokio_util::codec::Decoder;

const PREFACE_BYTES: usize = 24;
const FRAME_HEADER_BYTES: usize = 9;
/// The default `SETTINGS_MAX_FRAME_SIZE`. `h2` refuses larger frames, so they need not be buffered.
const MAX_PAYLOAD_BYTES: usize = 16_384;
const TYPE_HEADERS: u8 = 1;
const FLAG_PADDED: u8 = 0x08;
const FLAG_PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;

/// The index of `:authority` in the static table.
const AUTHORITY_INDEX: usize = 1;
/// `:authority` as a string literal, plain and Huffman-coded.
const AUTHORITY_NAMES: [&[u8]; 2] = [b"\x0a:authority", b"\x88\xb8\x3b\x53\x39\xec\x32\x7d\x7f"];
/// `x` as a string literal.
const REPLACEMENT: &[u8] = b"\x01x";

/// Converts the bytes that a client sends to the bytes that the server reads. Holds back at most one frame.
#[derive(Debug)]
pub(super) struct AuthorityRewriter {
    /// How many bytes pass unchanged before the next frame begins.
    passing: usize,
}

impl AuthorityRewriter {
    pub(super) const fn new() -> Self {
        Self { passing: PREFACE_BYTES }
    }
}

impl Decoder for AuthorityRewriter {
    type Item = Bytes;
    type Error = io::Error;

    fn decode(&mut self, input: &mut BytesMut) -> io::Result<Option<Bytes>> {
        if self.passing == 0 {
            let Some(&[high, middle, low, kind, flags, ..]) = input.first_chunk::<FRAME_HEADER_BYTES>() else {
                return Ok(None);
            };
            let payload_bytes = u32::from_be_bytes([0, high, middle, low]) as usize;
            let frame_bytes = FRAME_HEADER_BYTES + payload_bytes;
            // Pseudo-headers come first, so the authority is not in a CONTINUATION frame.
            if kind == TYPE_HEADERS && payload_bytes <= MAX_PAYLOAD_BYTES {
                return Ok((input.len() >= frame_bytes).then(|| rewrite(input.split_to(frame_bytes).freeze(), flags)));
            }
            self.passing = frame_bytes;
        }
        let count = self.passing.min(input.len());
        self.passing -= count;
        Ok((count > 0).then(|| input.split_to(count).freeze()))
    }
}

/// Returns a HEADERS frame with its literal authority replaced, if it has one.
fn rewrite(frame: Bytes, flags: u8) -> Bytes {
    let Some((start, end)) = find_authority(&frame, flags) else { return frame };
    let mut rewritten = [&frame[..start], REPLACEMENT, &frame[end..]].concat();
    let payload_bytes = (rewritten.len() - FRAME_HEADER_BYTES) as u32;
    rewritten[..3].copy_from_slice(&payload_bytes.to_be_bytes()[1..]);
    rewritten.into()
}

/// Returns where the string literal of a non-empty authority starts and ends in a HEADERS frame.
fn find_authority(frame: &[u8], flags: u8) -> Option<(usize, usize)> {
    let mut fields = Fields { bytes: frame, at: FRAME_HEADER_BYTES };
    if flags & FLAG_PADDED != 0 {
        let padding = fields.byte()?;
        fields.bytes = &frame[..frame.len().checked_sub(padding.into())?];
    }
    if flags & FLAG_PRIORITY != 0 {
        fields.at += PRIORITY_BYTES;
    }
    loop {
        let (prefix_bits, is_literal) = match *fields.bytes.get(fields.at)? {
            0x80.. => (7, false), // an indexed field
            0x40.. => (6, true),  // a literal that is added to the table
            0x20.. => (5, false), // a change of the table's size
            _ => (4, true),       // a literal that is not added
        };
        let index = fields.integer(prefix_bits)?;
        if is_literal {
            let is_authority =
                if index == 0 { AUTHORITY_NAMES.contains(&fields.string()?) } else { index == AUTHORITY_INDEX };
            let start = fields.at;
            if fields.string()?.len() >= REPLACEMENT.len() && is_authority {
                return Some((start, fields.at));
            }
        }
    }
}

/// A cursor over compressed header fields. Its methods return `None` at the end of the bytes.
struct Fields<'a> {
    bytes: &'a [u8],
    at: usize,
}

impl<'a> Fields<'a> {
    fn byte(&mut self) -> Option<u8> {
        let byte = *self.bytes.get(self.at)?;
        self.at += 1;
        Some(byte)
    }

    /// Reads an integer that begins in the low `prefix_bits` of a byte (RFC 7541, section 5.1).
    fn integer(&mut self, prefix_bits: u8) -> Option<usize> {
        let mask = (1 << prefix_bits) - 1;
        let mut value = usize::from(self.byte()?) & mask;
        if value < mask {
            return Some(value);
        }
        // Like `h2`, read at most four more bytes.
        for shift in [0, 7, 14, 21] {
            let byte = self.byte()?;
            value += usize::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Some(value);
            }
        }
        None
    }

    /// Reads a string literal, and returns it as it was sent, with its length (RFC 7541, section 5.2).
    fn string(&mut self) -> Option<&'a [u8]> {
        let start = self.at;
        let length = self.integer(7)?;
        self.at += length;
        self.bytes.get(start..self.at)
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags, 0, 0, 0, 1], payload].concat()
    }

    /// Returns what the server reads after the preface, if `frames` arrive in pieces of `piece` bytes.
    fn rewritten(frames: &[u8], piece: usize) -> Vec<u8> {
        let mut rewriter = AuthorityRewriter::new();
        let mut input = BytesMut::new();
        let mut output = Vec::new();
        for piece in [&[0; PREFACE_BYTES], frames].concat().chunks(piece) {
            input.extend_from_slice(piece);
            while let Some(bytes) = rewriter.decode(&mut input).unwrap() {
                output.extend_from_slice(&bytes);
            }
            assert!(input.len() < FRAME_HEADER_BYTES + MAX_PAYLOAD_BYTES, "more than one frame is held back");
        }
        output.split_off(PREFACE_BYTES)
    }

    #[test]
    fn every_encoding_of_an_authority_is_replaced_however_the_bytes_arrive() {
        let long = [b"\x7f\x49".as_slice(), &[b'/'; 200]].concat();
        type Bytes<'a> = &'a [u8];
        let cases: [(u8, Bytes<'_>, Bytes<'_>, Bytes<'_>); 7] = [
            (0, b"\x83\x86\x41", b"\x02/s", b"\x5f\x01a"),
            (0, b"\x3f\xe1\x1f\x44\x02\x41\x01\x01", &long, b""),
            (0, b"\x11", b"\x89\x60\x88\x33\x04\x41\x97\x41\xc9\xd7", b""),
            (0, b"\x40\x0a:authority", b"\x02/s", b""),
            (0, b"\x00\x88\xb8\x3b\x53\x39\xec\x32\x7d\x7f", b"\x02/s", b""),
            (FLAG_PADDED, b"\x02\x41", b"\x02/s", b"\0\0"),
            (FLAG_PADDED | FLAG_PRIORITY, b"\x01\0\0\0\0\x41\x41", b"\x02/s", b"\0"),
        ];
        for (flags, before, authority, after) in cases {
            let with = |authority: &[u8]| frame(TYPE_HEADERS, flags, &[before, authority, after].concat()).repeat(2);
            for piece in [1, 7, 1000] {
                assert_eq!(rewritten(&with(authority), piece), with(REPLACEMENT), "{before:x?}");
            }
        }
    }

    #[test]
    fn other_frames_and_malformed_ones_pass_unchanged() {
        let authority = b"\x41\x02/s";
        for frame in [
            frame(0, 0, &frame(TYPE_HEADERS, 0, authority)),
            frame(TYPE_HEADERS, 0, &authority.repeat(MAX_PAYLOAD_BYTES)),
            frame(TYPE_HEADERS, 0, b""),
            frame(TYPE_HEADERS, 0, b"\x41\x00"),
            frame(TYPE_HEADERS, 0, b"\x41\x03/s"),
            frame(TYPE_HEADERS, 0, b"\x41\x7f\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01"),
            frame(TYPE_HEADERS, FLAG_PADDED, b"\xff\x41\x02/s"),
            frame(TYPE_HEADERS, FLAG_PADDED, b"\x04\x41\x02/s"),
        ] {
            assert_eq!(rewritten(&frame, 100), frame);
        }
    }

    #[test]
    fn random_headers_keep_their_framing() {
        let mut rng = StdRng::seed_from_u64(1);
        for _ in 0..20_000 {
            let payload: Vec<u8> = (0..rng.random_range(0..24)).map(|_| rng.random::<u8>() & 0xc7).collect();
            let flags = rng.random();
            let output = rewritten(&frame(TYPE_HEADERS, flags, &payload), 1000);
            assert_eq!(output, frame(TYPE_HEADERS, flags, &output[FRAME_HEADER_BYTES..]));
            assert!(output.len() <= FRAME_HEADER_BYTES + payload.len());
        }
    }
}
