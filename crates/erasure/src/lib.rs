//! The erasure codec. A [`Scheme`] encodes, reconstructs and verifies shards in the caller's buffers, of any length and
//! alignment, and never allocates. The stored format is defined in `format.rs`.
//!
//! No library fits: `reed-solomon-simd` has another format and slow small decodes, `rusty_erasure` allocates in each
//! decode, others build C or lack NEON, and a SIMD crate (`fearless_simd`, 125,000 lines) would replace only 150.
//!
//! ```
//! use pflex_erasure::{Scheme, ShardPosition};
//!
//! let scheme: Scheme = "2+1".parse()?;
//! let (mut parity, mut lost) = ([0; 4], [0; 2]);
//! scheme.encode(&[b"abcd", b"efgh"], &mut [&mut parity])?;
//!
//! // Bytes 1 and 2 of shard 0, from the same bytes of the other shards.
//! let available = [(ShardPosition::new(1), &b"fg"[..]), (ShardPosition::new(2), &parity[1..3])];
//! scheme.reconstruct(&available, &mut [(ShardPosition::new(0), &mut lost)])?;
//! assert_eq!(&lost, b"bc");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod codec;
mod field;
mod format;
mod kernel;
mod scheme;

pub use codec::CodecError;
pub use kernel::instruction_set;
pub use scheme::{Scheme, ShardPosition, UnknownScheme};
