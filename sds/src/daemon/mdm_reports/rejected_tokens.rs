//! Reports the counts of refused tokens to the MDM, summed over all devices by source.
//!
//! Counts that cannot be delivered are kept and accumulate, so none is lost while this process runs. A report may be
//! counted twice if its reply is lost for longer than the call's timeout.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use pflex_common::mdm::{CallTimeouts, MdmError};
use pflex_proto::pb::{BadTokens, NoteBadTokensRequest, refused_tokens_client::RefusedTokensClient};
use tokio::sync::mpsc;
use tracing::warn;

use crate::daemon::Server;

/// Capacity of the queue of rejected IO token reports: a minute's worth from 64 devices, one every 5 s.
pub(crate) const QUEUE_CAPACITY: usize = 1_024;
/// Maximum number of senders of rejected IO tokens tracked while no MDM answers, the same as the MDM's limit. Further
/// senders are counted as one.
const MAX_SOURCES: usize = 4_096;
/// Timeout for one report of rejected IO tokens to the MDM. The retry includes the counts that arrived meanwhile.
const REPORT_TIMEOUT: CallTimeouts = CallTimeouts::within(Duration::from_secs(10));
/// Delay before a failed report of rejected IO tokens is sent to the MDM again.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Reports the counts of rejected IO tokens from `queue` to the MDM until all data threads have ended.
pub(crate) async fn run(server: Arc<Server>, mut queue: mpsc::Receiver<Vec<BadTokens>>) {
    let mut waiting = UnreportedCounts::default();
    loop {
        if waiting.0.is_empty() {
            let Some(more) = queue.recv().await else { return };
            waiting.add(more);
        }
        while let Ok(more) = queue.try_recv() {
            waiting.add(more);
        }
        match report(&server, waiting.0.values().cloned().collect()).await {
            Ok(()) => waiting.0.clear(),
            Err(error) if queue.is_closed() => {
                return warn!(%error, "cannot report refused IO tokens to the MDM; dropping the counts");
            }
            Err(error) => {
                warn!(%error, "cannot report refused IO tokens to the MDM; retrying");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

async fn report(server: &Server, sources: Vec<BadTokens>) -> Result<(), MdmError> {
    let call = |connection, id| {
        let request = NoteBadTokensRequest { request: Some(id), sds_id: server.id.0, sources: sources.clone() };
        async move { RefusedTokensClient::new(connection).note(request).await }
    };
    server.client.write(REPORT_TIMEOUT, call).await.map(drop)
}

/// The counts of rejected IO tokens that the MDM has not received yet, by client id and address.
#[derive(Debug, Default)]
struct UnreportedCounts(BTreeMap<(u32, String), BadTokens>);

impl UnreportedCounts {
    fn add(&mut self, more: Vec<BadTokens>) {
        for more in more {
            let own = (more.sdc_id, more.address.clone());
            let fits = self.0.len() < MAX_SOURCES || self.0.contains_key(&own);
            // Once the table is full, further senders of rejected IO tokens share one entry without an address.
            let key = if fits { own } else { Default::default() };
            let (sdc_id, address) = key.clone();
            let sum = self.0.entry(key).or_insert_with(|| BadTokens { sdc_id, address, ..Default::default() });
            for (sum, more) in [
                (&mut sum.forged, more.forged),
                (&mut sum.expired, more.expired),
                (&mut sum.revoked, more.revoked),
                (&mut sum.replayed, more.replayed),
                (&mut sum.foreign, more.foreign),
                (&mut sum.unknown_key, more.unknown_key),
            ] {
                *sum = sum.saturating_add(more);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn forged(sdc_id: u32, forged: u64) -> BadTokens {
        BadTokens { sdc_id, address: "10.0.0.1".into(), forged, ..Default::default() }
    }

    #[test]
    fn counts_are_summed_by_source_and_bounded() {
        let mut waiting = UnreportedCounts::default();
        waiting.add(vec![forged(1, 2), BadTokens { replayed: 1, ..forged(1, 0) }]);
        waiting.add(vec![forged(1, 3)]);
        let sum: Vec<_> = waiting.0.values().cloned().collect();
        assert_eq!(sum, [BadTokens { replayed: 1, ..forged(1, 5) }]);
        for sdc in 0..10_000 {
            waiting.add(vec![forged(sdc, 1)]);
        }
        assert_eq!(waiting.0.len(), MAX_SOURCES + 1);
        let all: u64 = waiting.0.values().map(|source| source.forged).sum();
        assert_eq!(all, 5 + 10_000, "no count is dropped");
        assert_eq!(waiting.0[&(0, String::new())].forged, 10_000 - MAX_SOURCES as u64);
    }
}
