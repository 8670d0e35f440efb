//! The worker's heartbeat: a long poll of the MDM leader that reports status and receives assignments.

use std::sync::Arc;
use std::time::Duration;

use pflex_common::mdm::{CallTimeouts, MdmError};
use pflex_common::volume_wrapping_keys::wrapped_id;
use pflex_proto::pb::{WorkerAssignments, WorkerPoll, transfer_workers_client::TransferWorkersClient};
use pflex_sdc::daemon::WrappingKeys;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{debug, warn};

use crate::context::Context;

/// The timeout of an attempt while a target or peer names this client: the leader then answers within about a second.
const WORKER_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout of an attempt otherwise: the leader holds the call for up to 15 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Minimum interval between polls that fail or bring no change.
const MIN_INTERVAL: Duration = Duration::from_millis(200);
/// The pause after a refusal, as from an MDM of a release without workers.
const REFUSAL_PAUSE: Duration = Duration::from_secs(5);
/// Assignments list every volume of every recovery point, which can exceed gRPC's default limit of 4 MiB.
const MAX_REPLY_BYTES: usize = 64 << 20;

/// Polls for ever, and publishes each change of the assignments.
pub(crate) async fn run(context: &Context, keys: &WrappingKeys, assignments: &watch::Sender<Arc<WorkerAssignments>>) {
    let mut digest = 0;
    let mut is_worker = false;
    let mut was_refused = false;
    loop {
        let started = Instant::now();
        let attempt = if is_worker { WORKER_TIMEOUT } else { IDLE_TIMEOUT };
        let call = |connection| {
            let opens =
                assignments.borrow().standby_keys.iter().map(|key| (wrapped_id(key), keys.opens(key))).collect();
            let request = WorkerPoll { has_keys: keys.has_file(), opens, ..context.status.poll(context.sdc, digest) };
            let mut client = TransferWorkersClient::new(connection).max_decoding_message_size(MAX_REPLY_BYTES);
            async move { client.poll(request).await }
        };
        let outcome = context.mdm.read(CallTimeouts { deadline: IDLE_TIMEOUT + WORKER_TIMEOUT, attempt }, call).await;
        match outcome {
            Ok(reply) => {
                was_refused = false;
                let is_unchanged = std::mem::replace(&mut digest, reply.digest) == reply.digest;
                let has_work = !reply.jobs.is_empty() || !reply.peers.is_empty();
                is_worker = has_work || (started.elapsed() < WORKER_TIMEOUT && (is_worker || is_unchanged));
                publish(assignments, reply);
                if !is_unchanged {
                    continue;
                }
            }
            Err(MdmError::Refused(status)) => {
                if !std::mem::replace(&mut was_refused, true) {
                    warn!(
                        code = ?status.code(),
                        why = status.message(),
                        "the MDM refuses this client as a worker for backups and replication"
                    );
                }
                tokio::time::sleep(REFUSAL_PAUSE).await;
            }
            Err(error @ (MdmError::NoLeader { .. } | MdmError::Unknown { .. })) => {
                debug!(%error, "cannot poll the MDM for transfers");
            }
        }
        tokio::time::sleep_until(started + MIN_INTERVAL).await;
    }
}

/// Stores the reply, and notifies the receivers if the work differs.
fn publish(assignments: &watch::Sender<Arc<WorkerAssignments>>, new: WorkerAssignments) {
    assignments.send_if_modified(|old| {
        let differs = old.jobs != new.jobs
            || old.queries != new.queries
            || old.peers != new.peers
            || old.replications != new.replications;
        *old = Arc::new(new);
        differs
    });
}
