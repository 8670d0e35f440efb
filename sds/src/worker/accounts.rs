//! Accounting of token usage and of refused tokens, buffered until it is reported to the MDM.

use std::collections::HashMap;

use pflex_proto::{ids::TokenId, pb::TokenUse};

use super::{command::Report, env::Env};
use crate::admission::{BadTokens, Flaw, Source, told};

/// Maximum number of tokens in one usage report. In per-io mode every operation has its own token.
const MOST_USES: usize = 16_384;

/// Token usage and token refusals since the last report.
#[derive(Debug, Default)]
pub(super) struct Accounts {
    uses: HashMap<TokenId, TokenUse>,
    bad_tokens: BadTokens,
}

impl Accounts {
    /// Records a refused token.
    pub(super) fn record_bad_token(&mut self, source: Option<Source>, flaw: Flaw) {
        self.bad_tokens.note(source, flaw);
    }

    /// Records an operation that was executed under `token`.
    pub(super) fn record_use(&mut self, env: &Env, token: TokenId, wrote: bool, bytes: u64) {
        if self.uses.len() >= MOST_USES {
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

    pub(super) fn report(&mut self, env: &Env) {
        if !self.uses.is_empty() {
            let uses = self.uses.drain().map(|(_, used)| used).collect();
            // Accounting must never slow IO: if the report queue is full, the report is dropped with a warning.
            if env.reports.try_send(Report::Uses(uses)).is_err() {
                tracing::warn!(device = %env.own.device, "token usage report dropped: the report queue is full");
            }
        }
        let bad: Vec<_> = self.bad_tokens.take().into_iter().map(told).collect();
        if !bad.is_empty() && env.reports.try_send(Report::BadTokens(bad)).is_err() {
            tracing::warn!(device = %env.own.device, "report of refused tokens dropped: the report queue is full");
        }
    }
}
