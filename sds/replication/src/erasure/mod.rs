//! Erasure coding: what a coded PG does beside replication. It implements `docs/dev/erasure-design.md`, whose rules
//! (E1 and so on) the comments cite.
//!
//! Any device of the PG may be a `holder`, which keeps no state here. The primary has a `Coder`: it turns layers and
//! whole chunks into stripes (`seal`), reads them (`fetch`), deletes them (`deletion`), and compares them with the
//! holders' shards (`audit`, `rebuild`, `scrub`). `roster` is its record of the holders, and `calls` has its requests
//! to them.
//!
//! The coder sits beside the primary role and acts after each event, so a replicated PG only tests that it has none. It
//! orders coded writes as a client would, and never queues one behind a lock.
//!
//! **Invariant:** a coder lives only while its device is primary without a break. Meanwhile the local rows only move
//! forward, so a stripe that has left them never returns.

mod audit;
mod calls;
mod coder;
mod deletion;
mod effect;
mod event;
mod fetch;
mod holder;
mod message;
mod rebuild;
mod roster;
mod scrub;
mod seal;
mod sources;
mod types;

pub(super) use coder::{Coder, Scope};
pub use effect::{Caller, CodedEffect, Layout, Piece};
pub use event::{Assembled, CodedEvent, EncodedStripe, PartialRead, SealReason};
pub use message::{ListedStack, ShardError, ShardMessage, ShardPage, ShardReply, ShardRequest};
pub use types::{CodedBlocks, CodedStatus, Coding, Holder, StripeKey, StripeRow};
