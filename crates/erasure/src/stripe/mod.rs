//! Stripes: their stored format, and how one is made from blocks.

mod blocks;
mod build;
mod compression;
mod header;
mod id;
mod shard;
mod stream;

pub use blocks::{BlockBitmap, BlockSize};
pub use build::{BuildError, Stripe, StripeFormat};
pub use compression::{Compression, UnknownCompression};
pub use header::{HeaderError, StripeHeader};
pub use id::StripeId;
pub use shard::{Shard, shard_digest};
pub(crate) use stream::Stream;
