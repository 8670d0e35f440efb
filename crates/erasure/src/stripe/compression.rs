//! The compression of a stripe's blocks, in frames that are read separately.
//!
//! A frame is stored as an lz4 block or a zstd frame if that is shorter, and otherwise as it is. Neither has a
//! checksum of its own, because every block is checked after decompression (E10).

use std::fmt;
use std::str::FromStr;

use super::blocks::BlockSize;
use super::header::width_of;
use crate::scheme::Scheme;

/// The blocks in a frame, except the last. More would compress better, but a read of one block takes its whole frame.
pub(super) const FRAME_BLOCKS: usize = 8;
/// The fastest regular level, because sealing must keep up with writers. Reading does not depend on it.
const ZSTD_LEVEL: i32 = 1;

/// A pool's compression setting, or how one stripe is stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Compression {
    /// Blocks are stored as they are.
    #[default]
    None,
    /// Fast.
    Lz4,
    /// Smaller.
    Zstd,
}

/// A name that is not that of a [`Compression`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown compression {0:?}: use none, lz4 or zstd")]
pub struct UnknownCompression(String);

impl Compression {
    /// Every setting.
    pub const ALL: [Self; 3] = [Self::None, Self::Lz4, Self::Zstd];

    /// The setting's name, which `parse` accepts.
    pub const fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Lz4 => "lz4",
            Self::Zstd => "zstd",
        }
    }

    pub(super) const fn code(self) -> u8 {
        match self {
            Self::None => 0,
            Self::Lz4 => 1,
            Self::Zstd => 2,
        }
    }

    pub(super) fn from_code(code: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|known| known.code() == code)
    }

    /// Returns the stored frames of `data` without gaps, and their lengths, unless they save too little: the first or
    /// the middle frame must shrink by an eighth, and so must the stripe's width.
    pub(super) fn compress(self, data: &[u8], scheme: Scheme, block_size: BlockSize) -> Option<(Vec<u8>, Box<[u16]>)> {
        let plain_width = width_of(data.len(), scheme, block_size);
        if !saves_an_eighth(1, plain_width) {
            return None;
        }
        let mut compressor = match self {
            Self::None => return None,
            Self::Lz4 => Compressor::Lz4,
            Self::Zstd => Compressor::Zstd(zstd::bulk::Compressor::new(ZSTD_LEVEL).ok()?),
        };
        let frame_len = FRAME_BLOCKS * block_size.bytes();
        let frames = data.chunks(frame_len);
        let mut scratch = vec![0; lz4_flex::block::get_maximum_output_size(frame_len)];
        let mut trials = frames.clone().take(1).chain(frames.clone().skip(1).nth((frames.len() / 2).saturating_sub(1)));
        if !trials.any(|frame| saves_an_eighth(compressor.store(frame, &mut scratch).len(), frame.len())) {
            return None;
        }
        let mut stream = Vec::with_capacity(data.len());
        let mut lengths = Vec::with_capacity(frames.len());
        for frame in frames {
            let stored = compressor.store(frame, &mut scratch);
            stream.extend_from_slice(stored);
            lengths.push(u16::try_from(stored.len()).expect("a frame has at most 32 KiB"));
        }
        saves_an_eighth(width_of(stream.len(), scheme, block_size), plain_width).then(|| (stream, lengths.into()))
    }
}

impl FromStr for Compression {
    type Err = UnknownCompression;

    fn from_str(text: &str) -> Result<Self, UnknownCompression> {
        Self::ALL.into_iter().find(|known| known.name() == text).ok_or_else(|| UnknownCompression(text.to_owned()))
    }
}

impl fmt::Display for Compression {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Decompresses the frames of one read, with one context and one buffer.
#[derive(Default)]
pub(super) struct Decompressor {
    zstd: Option<zstd::bulk::Decompressor<'static>>,
    output: Vec<u8>,
}

impl Decompressor {
    /// Returns the frame's `length` bytes, or `None` if `stored` gives any other number. No size that `stored` claims
    /// is ever allocated.
    pub(super) fn load<'a>(
        &'a mut self,
        compression: Compression,
        stored: &'a [u8],
        length: usize,
    ) -> Option<&'a [u8]> {
        if stored.len() == length {
            return Some(stored);
        }
        self.output.resize(length, 0);
        let output = self.output.as_mut_slice();
        let written = match compression {
            Compression::None => return None,
            Compression::Lz4 => lz4_flex::block::decompress_into(stored, output).ok()?,
            Compression::Zstd => self.zstd.get_or_insert_default().decompress_to_buffer(stored, output).ok()?,
        };
        (written == length).then_some(output)
    }
}

enum Compressor {
    Lz4,
    Zstd(zstd::bulk::Compressor<'static>),
}

impl Compressor {
    /// Returns the frame as it is stored. An error means that the output does not fit, so it does not shrink either.
    fn store<'a>(&mut self, frame: &'a [u8], scratch: &'a mut [u8]) -> &'a [u8] {
        let length = match self {
            Self::Lz4 => lz4_flex::block::compress_into(frame, scratch).ok(),
            Self::Zstd(context) => context.compress_to_buffer(frame, scratch).ok(),
        };
        length.filter(|length| *length < frame.len()).map_or(frame, |length| &scratch[..length])
    }
}

const fn saves_an_eighth(after: usize, before: usize) -> bool {
    after * 8 <= before * 7
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_must_give_exactly_its_length() {
        let lz4 = lz4_flex::block::compress(&[7; 1000]);
        let zstd = zstd::bulk::compress(&[7; 1000], ZSTD_LEVEL).unwrap();
        for (compression, stored) in [(Compression::Lz4, lz4), (Compression::Zstd, zstd)] {
            let mut decompressor = Decompressor::default();
            for length in [100, 999, 1001] {
                assert_eq!(decompressor.load(compression, &stored, length), None);
            }
            assert_eq!(decompressor.load(compression, &stored, 1000), Some(&[7; 1000][..]));
        }
    }
}
