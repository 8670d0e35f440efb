//! Accounting of used and refused IO tokens, buffered until it is reported to the MDM.

use pflex_common::fast_map::FastMap;
use pflex_proto::{ids::TokenId, pb::TokenUse};

use crate::{
    io_authorization::{BadTokens, Source, TokenFault, to_proto},
    worker::context::{commands::Report, env::Env},
};

/// Maximum number of IO tokens in one usage report. In per-io mode every operation has its own token.
const MAX_TOKENS_PER_REPORT: usize = 16_384;

/// The IO tokens used and refused since the last report to the MDM.
#[derive(Debug, Default)]
pub(crate) struct TokenUsage {
    uses: FastMap<TokenId, TokenUse>,
    bad_tokens: BadTokens,
}

impl TokenUsage {
    /// Records that a client's IO token (volume access credential) was refused, for the next report to the MDM.
    pub(crate) fn record_bad_token(&mut self, source: Option<Source>, fault: TokenFault) {
        self.bad_tokens.record(source, fault);
    }

    /// Records a client operation that was executed under this IO token.
    pub(crate) fn record_use(&mut self, env: &Env, token: TokenId, wrote: bool, bytes: u64) {
        if self.uses.len() >= MAX_TOKENS_PER_REPORT {
            self.report(env);
        }
        let used = self.uses.entry(token).or_insert_with(|| TokenUse { token_id: token.0, ..Default::default() });
        if wrote {
            used.writes += 1;
            used.written_bytes += bytes;
        } else {
            used.reads += 1;
            used.read_bytes += bytes;
        }
    }

    pub(crate) fn report(&mut self, env: &Env) {
        if !self.uses.is_empty() {
            let uses = self.uses.drain().map(|(_, used)| used).collect();
            // Accounting must never slow IO: if the report queue is full, the report is dropped with a warning.
            if env.reports.try_send(Report::TokenUses(uses)).is_err() {
                tracing::warn!(device = %env.own.device, "IO token usage report dropped: the report queue is full");
            }
        }
        let bad: Vec<_> = self.bad_tokens.drain().into_iter().map(to_proto).collect();
        if !bad.is_empty() && env.reports.try_send(Report::BadTokens(bad)).is_err() {
            tracing::warn!(device = %env.own.device, "report of refused IO tokens dropped: the report queue is full");
        }
    }
}
