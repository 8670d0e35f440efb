//! Frames: the independently compressed, checksummed and encrypted units of which packs consist.

use std::cell::RefCell;

use bytes::{Bytes, BytesMut};
use ring::digest::SHA256;
use zstd::bulk::{Compressor, Decompressor};

use super::{
    encryption::{ObjectKey, RepositoryKey},
    records::{Digest, FrameRef},
};
use crate::{Error, Result, store::Content};

/// Higher levels save a few percent on typical volumes, and take up to twice the CPU time.
const ZSTD_LEVEL: i32 = 1;

thread_local! {
    static COMPRESSOR: RefCell<Compressor<'static>> =
        RefCell::new(Compressor::new(ZSTD_LEVEL).expect("the level is valid"));
    static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
}

/// A frame that has no address yet, and is therefore not yet encrypted.
pub(crate) struct EncodedFrame {
    pub(crate) payload: Bytes,
    pub(crate) raw_bytes: u32,
    pub(crate) crc32c: u32,
    pub(crate) digest: Option<Digest>,
    pub(crate) compressed: bool,
}

/// An encrypted frame needs no digest, because its tag covers its content and its address.
pub(crate) fn encode(raw: Bytes, is_encrypted: bool) -> EncodedFrame {
    let compressed = COMPRESSOR.with_borrow_mut(|compressor| compressor.compress(&raw)).ok();
    // A saving below 3% is not worth the decompression.
    let compressed = compressed.filter(|compressed| compressed.len() < raw.len() - raw.len() / 32);
    EncodedFrame {
        raw_bytes: raw.len() as u32,
        crc32c: crc32c::crc32c(&raw),
        digest: (!is_encrypted).then(|| digest(&raw)),
        compressed: compressed.is_some(),
        payload: compressed.map_or(raw, |compressed| compressed.into_boxed_slice().into()),
    }
}

/// Joins the payloads of frames to the content of pack `object`.
pub(crate) fn seal_pack(key: Option<&RepositoryKey>, object: &str, payloads: Vec<Bytes>) -> Content {
    let Some(key) = key.map(|key| key.for_object(object, &[])) else { return Content::new(payloads) };
    let mut pieces = Vec::new();
    let mut offset = 0;
    for payload in payloads {
        let mut payload = BytesMut::from(payload);
        let tag = key.seal(offset, &mut payload);
        offset += (payload.len() + tag.len()) as u32;
        pieces.extend([payload.freeze(), tag.into()]);
    }
    Content::new(pieces)
}

/// Returns the raw bytes of a frame of pack `object`.
pub(crate) fn decode(
    key: Option<&ObjectKey<'_>>,
    object: &str,
    frame: &FrameRef,
    mut stored: BytesMut,
) -> Result<Bytes> {
    let corrupt =
        |cause: &str| Error::damaged(format!("object {object} is corrupt at byte {} ({cause})", frame.offset));
    if let Some(key) = key {
        let length = key.open(frame.offset, &mut stored).ok_or_else(|| corrupt("decryption failed"))?;
        stored.truncate(length);
    }
    let raw: Bytes = if frame.compressed {
        let mut raw = Vec::with_capacity(frame.raw_bytes as usize);
        let result = DECOMPRESSOR.with_borrow_mut(|decompressor| decompressor.decompress_to_buffer(&stored, &mut raw));
        result.map_err(|_| corrupt("decompression failed"))?;
        raw.into()
    } else {
        stored.freeze()
    };
    let is_intact = frame.digest.map_or_else(|| crc32c::crc32c(&raw) == frame.crc32c, |known| digest(&raw) == known);
    if raw.len() != frame.raw_bytes as usize || !is_intact {
        return Err(corrupt("checksum mismatch"));
    }
    Ok(raw)
}

fn digest(raw: &[u8]) -> Digest {
    let digest = ring::digest::digest(&SHA256, raw);
    let words = digest.as_ref().as_chunks().0;
    Digest { first: u64::from_le_bytes(words[0]), second: u64::from_le_bytes(words[1]) }
}
