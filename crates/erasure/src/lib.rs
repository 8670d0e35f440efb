//! The pure parts of erasure coding. `docs/dev/erasure-design.md` has the terms and the rules E1 to E18.
//!
//! | to | use |
//! |---|---|
//! | seal blocks | [`Stripe::build`], which gives a [`StripeHeader`] and the shards |
//! | read them | [`ReadPlan::new`], then [`assemble`] |
//! | rebuild a shard | [`ReadPlan::for_shard`], then [`rebuild_shard`] |
//! | scrub a stripe | [`check_parity`] |
//! | decide what to seal | [`SealPolicy`], [`WriteAges`] |
//! | admit and slow writes | [`WorkingSpace`], [`PgLimit`], [`Credit`] |
//!
//! ```
//! use pflex_erasure::*;
//!
//! let scheme = "4+2".parse()?;
//! let checksum = pflex_checksum::ChecksumKind::Xxh3;
//! let format = StripeFormat { scheme, compression: Compression::Lz4, block_size: BlockSize::STANDARD, checksum };
//! let data = bytes::Bytes::from(vec![7; 1 << 20]);
//! let checksums: Vec<_> = checksum.of_blocks(&data);
//! let id = StripeId { epoch: 3, counter: 1 };
//! let Stripe { header, shards, .. } = Stripe::build(format, id, BlockBitmap::FULL, &data, &checksums)?;
//!
//! // Block 5, while the first holder is down.
//! let wanted = BlockBitmap::from_iter([5]);
//! let plan = ReadPlan::new(&header, wanted, PositionSet::from_iter([ShardPosition::new(0)]))?;
//! let fetch = |range: &ShardRange| Fragment {
//!     position: range.position,
//!     offset: range.offsets.start,
//!     data: shards[range.position.index()].data.slice(range.bytes(header.block_size())),
//! };
//! let fragments: Vec<Fragment> = plan.fetches().iter().map(fetch).collect();
//! assert_eq!(assemble(&header, wanted, &checksums[5..6], &fragments)?.value, data[5 * 4096..6 * 4096]);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # The codec
//!
//! A [`Scheme`] encodes, reconstructs and verifies shards in the caller's buffers, of any length and alignment, and
//! never allocates. The stored format is defined in `format.rs`.
//!
//! No library fits: `reed-solomon-simd` has another format and slow small decodes, `rusty_erasure` allocates in each
//! decode, others build C or lack NEON, and a SIMD crate (`fearless_simd`, 125,000 lines) would replace only 150.
//!
//! ```
//! use pflex_erasure::{Scheme, ShardPosition};
//!
//! let scheme: Scheme = "2+1".parse()?;
//! let mut parity = [0; 4];
//! let mut lost = [0; 2];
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
mod policy;
mod position_set;
mod read;
mod scheme;
mod space;
mod stripe;

pub use codec::CodecError;
pub use kernel::instruction_set;
pub use policy::{HolderSpace, LayerUsage, Pace, SealPolicy, WriteAges, settled_blocks};
pub use position_set::PositionSet;
pub use read::{
    Fragment, ParityCheck, ReadError, ReadPlan, ShardRange, Verified, assemble, check_parity, rebuild_shard,
};
pub use scheme::{Scheme, ShardPosition, UnknownScheme};
pub use space::{Admission, Credit, PgLimit, Pressure, WorkingSpace};
pub use stripe::{
    BlockBitmap, BlockSize, BuildError, Compression, HeaderError, Shard, Stripe, StripeFormat, StripeHeader, StripeId,
    UnknownCompression, shard_digest,
};

/// The most trees with lost stripes that a device reports, the lowest first. A list of this length counts as cut. The
/// lists of a server's 64 devices fit one request.
pub const MAX_DAMAGED_TREES: usize = 2048;
