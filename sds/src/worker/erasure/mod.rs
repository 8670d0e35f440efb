//! What the data thread does for a coded pool (`docs/dev/erasure-design.md`, whose rules the comments cite).
//!
//! For the replication cores it runs the `codec`, reads `rows`, and serves as a `holder`. It also makes the decisions
//! that span PGs: what to seal (`seal_walk`, `seal_rate`, `sealer`), and how fast to audit and rebuild (`audits`).
//! `io::space` admits the writes. `event_loop::erasure_steps` connects these. In a replicated pool none of them runs.

pub(super) mod audits;
pub(super) mod codec;
pub(super) mod holder;
pub(super) mod rows;
mod seal_rate;
mod seal_walk;
pub(super) mod sealer;

use std::time::Duration;

use pflex_erasure::SealPolicy;

use self::{audits::AuditPacer, holder::ShardServer, rows::RowReader, sealer::Sealer};
use crate::worker::io::space::PoolSpace;

/// The default of `seal_age_ms`: the least score at which the policy seals.
pub(crate) const SEAL_AGE: Duration = Duration::from_secs(30);

/// The components of erasure coding on one device.
#[derive(Debug)]
pub(crate) struct Erasure {
    /// That of the device's pool; `None` unless the pool is coded.
    pub(crate) policy: Option<SealPolicy>,
    pub(crate) holder: ShardServer,
    pub(crate) rows: RowReader,
    pub(crate) sealer: Sealer,
    pub(crate) space: PoolSpace,
    pub(crate) audits: AuditPacer,
}

impl Erasure {
    pub(crate) fn new(seal_age: Duration) -> Self {
        let (holder, rows, space, audits) = Default::default();
        Self { policy: None, holder, rows, sealer: Sealer::new(seal_age), space, audits }
    }
}
