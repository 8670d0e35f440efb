//! Accounting of token usage and of refused tokens, buffered until it is reported to the MDM.

use std::collections::HashMap;

use pflex_proto::{ids::TokenId, pb::TokenUse};

use super::{command::Report, worker::Worker};
use crate::admission::{BadTokens, told};

/// Maximum number of tokens in one usage report. In per-io mode every operation has its own token.
const MOST_USES: usize = 16_384;

/// Token usage and token refusals since the last report.
#[derive(Debug, Default)]
pub(super) struct Accounts {
    uses: HashMap<TokenId, TokenUse>,
    pub(super) bad_tokens: BadTokens,
}

impl Worker {
    /// Records an operation that was executed under `token`.
    pub(super) fn note_use(&mut self, token: TokenId, wrote: bool, bytes: u64) {
        if self.accounts.uses.len() >= MOST_USES {
            self.send_uses();
        }
        let used =
            self.accounts.uses.entry(token).or_insert_with(|| TokenUse { token_id: token.0, ..Default::default() });
        if wrote {
            used.writes += 1;
            used.written_bytes += bytes;
        } else {
            used.reads += 1;
            used.read_bytes += bytes;
        }
    }

    pub(super) fn send_uses(&mut self) {
        if !self.accounts.uses.is_empty() {
            let uses = self.accounts.uses.drain().map(|(_, used)| used).collect();
            // Accounting must never slow IO: if the report queue is full, the report is dropped with a warning.
            if self.reports.try_send(Report::Uses(uses)).is_err() {
                tracing::warn!(device = %self.own.device, "token uses were not reported: too many reports wait");
            }
        }
        let bad: Vec<_> = self.accounts.bad_tokens.take().into_iter().map(told).collect();
        if !bad.is_empty() && self.reports.try_send(Report::BadTokens(bad)).is_err() {
            tracing::warn!(device = %self.own.device, "refused tokens were not reported: too many reports wait");
        }
    }
}
