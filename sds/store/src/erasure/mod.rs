//! What erasure coding adds to the store: coded blocks on a replica, and shards on a holder.
//!
//! A block of a layer is *local*, with a slot, or *coded*: its bytes are in a stripe, and the row has only its checksum
//! and the stripe's header. A shard is a layer of a *shard stack*, which is otherwise an ordinary row.
//!
//! **Invariant:** a layer has at most one entry for a block: a slot, a zero marker or a stripe.
//! **Invariant (E11):** no read returns the bytes of a range with a coded block without naming that block.
//!
//! Reading order: `stripes`, `layers::coded`, `counts`, `write`, `read`, `dropped`; then `shard_stack`, `shards`,
//! `audit` and `usage`.

mod audit;
pub(super) mod counts;
pub(super) mod dropped;
pub(super) mod read;
pub(super) mod shard_stack;
pub(super) mod shards;
pub(super) mod stripes;
pub(super) mod usage;
pub(super) mod write;
