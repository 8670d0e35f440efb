//! Fetches single-operation tokens for volumes in per-io mode (safety rule S21).
//!
//! Each attempt of an operation needs a single-use token that names the operation and the target device. Operations
//! that arrive while a request to the MDM is in flight are batched into the next one, so a deep queue costs one Raft
//! command for many operations.

use std::time::Duration;

use pflex_proto::auth::io_token::Rights;
use pflex_proto::ids::{ByteOffset, DeviceId, OperationId, VolumeId};
use tokio::sync::{Mutex, mpsc, oneshot};
use tracing::debug;

use super::TokenSource;

/// Maximum operations per IO token request to the MDM, which makes a Raft command of about 20 KiB.
const BATCH: usize = 512;
/// Delay after a batch in which the MDM refused every IO token: a refusal also costs a Raft command.
const REFUSAL_DELAY: Duration = Duration::from_millis(50);
/// Capacity of the queue of IO token requests; further callers block.
const QUEUE_CAPACITY: usize = 4096;

/// The operation that a single-use IO token is requested for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Plan {
    /// The volume that the single-use IO token is requested for.
    pub volume: VolumeId,
    /// The device that will execute the operation that the single-use IO token authorises.
    pub device: DeviceId,
    /// The operation id of the write that the single-use IO token is for; 0 for reads and queries.
    pub operation: OperationId,
    /// The access that the single-use IO token must grant: `ReadWrite` for a write, otherwise `Read`.
    pub rights: Rights,
    /// Start of the volume's byte range that the single-use IO token must cover.
    pub from: ByteOffset,
    /// Exclusive end of the volume's byte range that the single-use IO token must cover.
    pub to: ByteOffset,
}

/// A signed IO token, or the reason why the MDM issued none.
pub type TokenResult = Result<Vec<u8>, String>;

#[derive(Debug)]
struct TokenRequest {
    plan: Plan,
    reply: oneshot::Sender<TokenResult>,
}

/// The queue of requests for single-use IO tokens, served by [`crate::engine::TokenKeeper::run`].
#[derive(Debug)]
pub struct PerIoTokenQueue {
    sender: mpsc::Sender<TokenRequest>,
    receiver: Mutex<mpsc::Receiver<TokenRequest>>,
}

impl Default for PerIoTokenQueue {
    fn default() -> Self {
        let (sender, waiting) = mpsc::channel(QUEUE_CAPACITY);
        Self { sender, receiver: Mutex::new(waiting) }
    }
}

impl PerIoTokenQueue {
    /// Requests a token for one operation. Waits while no MDM is available, so the caller must apply a timeout.
    ///
    /// # Errors
    /// The reason why no token was issued.
    pub async fn token(&self, plan: Plan) -> TokenResult {
        let (reply, answered) = oneshot::channel();
        let ended = || "this client is shutting down".to_owned();
        self.sender.send(TokenRequest { plan, reply }).await.map_err(|_closed| ended())?;
        answered.await.unwrap_or_else(|_dropped| Err(ended()))
    }

    /// Forwards queued IO token requests to `source` in batches. Never returns.
    pub(in crate::engine) async fn serve(&self, source: &impl TokenSource) {
        let mut waiting = self.receiver.lock().await;
        let mut batch = Vec::new();
        while waiting.recv_many(&mut batch, BATCH).await > 0 {
            // Request no IO token for operations that were cancelled while queued.
            batch.retain(|request| !request.reply.is_closed());
            let plans: Vec<_> = batch.iter().map(|request| request.plan).collect();
            if plans.is_empty() {
                continue;
            }
            let results = source.issue_for(&plans).await;
            debug!(asked = plans.len(), ok = results.is_ok(), "requested per-io tokens");
            match results {
                Ok(results) => {
                    let all_refused = results.iter().all(Result::is_err);
                    // A token request that the MDM's reply omits is dropped, and its caller retries.
                    for (request, results) in batch.drain(..).zip(results) {
                        let _ = request.reply.send(results);
                    }
                    if all_refused {
                        tokio::time::sleep(REFUSAL_DELAY).await;
                    }
                }
                Err(error) => {
                    for request in batch.drain(..) {
                        let _ = request.reply.send(Err(format!("{error:#}")));
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex as StdMutex};

    use super::*;
    use crate::engine::tokens::VolumeToken;

    /// A token source with a fixed delay that refuses odd operation ids and records the batch sizes.
    struct SlowSource(Duration, Arc<StdMutex<Vec<usize>>>);

    impl TokenSource for SlowSource {
        async fn issue(&self, _volumes: &[VolumeId]) -> anyhow::Result<Vec<VolumeToken>> {
            Ok(Vec::new())
        }

        async fn issue_for(&self, plans: &[Plan]) -> anyhow::Result<Vec<TokenResult>> {
            self.1.lock().unwrap().push(plans.len());
            tokio::time::sleep(self.0).await;
            let results = |plan: &Plan| match plan.operation.0 {
                odd if odd % 2 == 1 => Err("odd".to_owned()),
                even => Ok(vec![even as u8]),
            };
            Ok(plans.iter().map(results).collect())
        }
    }

    fn plan(operation: u64) -> Plan {
        Plan {
            volume: VolumeId(1),
            device: DeviceId(1),
            operation: OperationId(operation),
            rights: Rights::ReadWrite,
            from: ByteOffset(0),
            to: ByteOffset(4096),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn queued_requests_are_batched_and_each_gets_its_own_result() {
        let queue = Arc::new(PerIoTokenQueue::default());
        let batch_sizes = Arc::new(StdMutex::default());
        let served = Arc::clone(&queue);
        let source = SlowSource(Duration::from_secs(1), Arc::clone(&batch_sizes));
        let serving = tokio::spawn(async move { served.serve(&source).await });
        let first = queue.token(plan(2));
        let given_up = tokio::time::timeout(Duration::from_millis(500), queue.token(plan(4)));
        let (first, given_up, rest) = tokio::join!(first, given_up, async {
            tokio::time::sleep(Duration::from_millis(100)).await;
            futures::future::join_all((5..100).map(|operation| queue.token(plan(operation)))).await
        });
        assert_eq!(first, Ok(vec![2]));
        assert!(given_up.is_err());
        for (operation, answer) in (5_u64..100).zip(rest) {
            assert_eq!(answer, if operation % 2 == 1 { Err("odd".into()) } else { Ok(vec![operation as u8]) });
        }
        let batch_sizes = batch_sizes.lock().unwrap().clone();
        assert_eq!(batch_sizes.last(), Some(&95), "{batch_sizes:?}: all queued requests except the cancelled ones");
        serving.abort();
    }

    #[tokio::test(start_paused = true)]
    async fn refused_requests_reach_the_mdm_at_most_every_50_ms() {
        let queue = PerIoTokenQueue::default();
        let batch_sizes = Arc::new(StdMutex::default());
        let source = SlowSource(Duration::from_millis(1), Arc::clone(&batch_sizes));
        let retrying = async { while queue.token(plan(1)).await.is_err() {} };
        let second = tokio::time::timeout(Duration::from_secs(1), async {
            tokio::join!(retrying, queue.serve(&source));
        });
        assert!(second.await.is_err());
        let requests = batch_sizes.lock().unwrap().len();
        assert!((10..=20).contains(&requests), "{requests} requests");
    }
}
