//! Merges the token usage of all devices, and reports it to the MDM. Usage that arrives meanwhile waits for the next
//! report.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use pflex_common::mdm::CallTimeouts;
use pflex_proto::{
    pb::{AckTokensRequest, TokenUse, tokens_client::TokensClient},
    rpc,
};
use tokio::sync::Notify;
use tracing::warn;

use crate::daemon::Server;

/// The most tokens that the MDM accepts in a report. In per-io mode every operation has its own token.
const BATCH: usize = 16_384;
/// The MDM has records of no more tokens than this.
const MAX_WAITING: usize = 262_144;
/// The leader answers after its next batch, within 5 s. A report outlasts an outage of the quorum.
const TIMEOUTS: CallTimeouts = CallTimeouts { deadline: Duration::from_secs(3_600), attempt: Duration::from_secs(10) };
/// The interval of each device's usage, so that a report has that of all.
const INTERVAL: Duration = Duration::from_secs(5);

/// The usage that has not been sent yet, by token.
#[derive(Debug, Default)]
pub(super) struct UnreportedUsage {
    uses: Mutex<BTreeMap<u64, TokenUse>>,
    added: Notify,
}

impl UnreportedUsage {
    pub(super) fn add(&self, uses: Vec<TokenUse>) {
        let mut waiting = self.lock();
        for more in uses {
            let used = waiting.entry(more.token_id).or_default();
            used.token_id = more.token_id;
            used.reads += more.reads;
            used.writes += more.writes;
            used.read_bytes += more.read_bytes;
            used.written_bytes += more.written_bytes;
        }
        while waiting.len() > MAX_WAITING {
            waiting.pop_first();
        }
        self.added.notify_one();
    }

    /// Takes the usage of the oldest tokens.
    fn take(&self) -> Vec<TokenUse> {
        let mut waiting = self.lock();
        std::iter::from_fn(|| waiting.pop_first()).take(BATCH).map(|(_, used)| used).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, TokenUse>> {
        self.uses.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Sends the reports until the server begins to stop.
pub(super) async fn run(server: Arc<Server>, usage: Arc<UnreportedUsage>) {
    while !server.stopping.is_cancelled() {
        let uses = usage.take();
        if uses.is_empty() {
            usage.added.notified().await;
            continue;
        }
        let next = tokio::time::sleep(INTERVAL);
        let call = |connection, id| {
            let request = AckTokensRequest { request: Some(id), sds_id: server.id.0, uses: uses.clone() };
            async move { TokensClient::new(connection).ack(request).await }
        };
        if let Err(error) = server.client.write(TIMEOUTS, call).await {
            warn!(%error, "cannot report IO token usage to the MDM");
        }
        if uses.len() < BATCH {
            next.await;
        }
    }
}

/// Sends what a stopping server has left. Without a request id, the leader answers before its next batch.
pub(super) async fn report_last(server: &Server, usage: &UnreportedUsage) {
    let report = AckTokensRequest { request: None, sds_id: server.id.0, uses: usage.take() };
    if !report.uses.is_empty() {
        drop(server.client.call(TIMEOUTS, rpc::Tokens::ack, &report).await);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_usage_of_all_devices_adds_up_until_it_is_taken() {
        let usage = UnreportedUsage::default();
        for _ in 0..12 {
            usage.add(
                (0..=BATCH as u64).map(|token_id| TokenUse { token_id, reads: 2, ..Default::default() }).collect(),
            );
        }
        let reports = [usage.take(), usage.take(), usage.take()];
        assert_eq!(reports.each_ref().map(Vec::len), [BATCH, 1, 0]);
        assert!(reports.concat().iter().all(|used| used.reads == 24));
    }
}
