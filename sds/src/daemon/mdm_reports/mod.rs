//! Handles the data threads' reports: PG configuration proposals for the MDM, IO token usage, refused tokens and
//! unknown signing keys.

pub(super) mod pg_proposal_queue;
pub(super) mod rejected_tokens;
mod token_usage;

use std::{sync::Arc, time::Duration};

use pflex_common::{
    map::Watcher,
    mdm::{CallTimeouts, MdmError},
};
use pflex_links::LinkEnd;
use pflex_proto::{
    grpc_error_status::Reason,
    ids::DeviceId,
    pb::{PgProposal, PgProposalResult, ReconfigureReply, ReconfigureRequest, placement_client::PlacementClient},
    pg_config::PgConfig,
};
use tokio::{sync::mpsc, task::JoinHandle};
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

use super::{Server, heartbeat};
use crate::{
    replication::{Proposal, ProposalReason},
    worker::{Command, Report},
};
use pg_proposal_queue::{ProposalQueue, ProposalRequest};

/// Maximum number of data thread reports processed at once. The PG configuration proposals among them go to the MDM in
/// one call.
const BATCH: usize = 1024;
/// Timeout for one exactly-once request with PG configuration proposals. They are retried until decided, however long
/// the MDM is unavailable.
const PROPOSAL_TIMEOUT: CallTimeouts = CallTimeouts::within(Duration::from_secs(3600));
/// Proposals that add a resynced replica to its PG (joins) are batched for this long after the first (safety rule S25):
/// after an outage there are thousands, and each Raft command reaches every map watcher. Any other proposal may be
/// blocking IO, so it is sent at once, with the queued joins.
const JOIN_WINDOW: Duration = Duration::from_millis(200);
/// Initial delay between attempts to send PG proposals. It doubles, so that a server that the MDM keeps refusing does
/// not retry and log a warning in a tight loop.
const MIN_PROPOSAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_PROPOSAL_BACKOFF: Duration = Duration::from_secs(5);
/// Minimum interval between key fetches, so that forged key ids cannot make this server flood the MDM. A client whose
/// token has a key newer than the last fetch retries.
const MIN_KEY_FETCH_INTERVAL: Duration = Duration::from_millis(250);

/// Forwards the data threads' reports to the MDM until all those threads have ended.
pub(super) async fn run(server: Arc<Server>, mut reports: mpsc::Receiver<Report>, map: Watcher) {
    let mut batch = Vec::new();
    let usage = Arc::<token_usage::UnreportedUsage>::default();
    let _reporting = AbortOnDropHandle::new(tokio::spawn(token_usage::run(Arc::clone(&server), Arc::clone(&usage))));
    let mut asking: Option<JoinHandle<()>> = None;
    let (proposals, queue) = mpsc::channel(BATCH);
    tokio::spawn(propose_all(Arc::clone(&server), queue));
    let (bad_tokens, queue) = mpsc::channel(rejected_tokens::QUEUE_CAPACITY);
    tokio::spawn(rejected_tokens::run(Arc::clone(&server), queue));
    while reports.recv_many(&mut batch, BATCH).await > 0 {
        let mut unknown_key = false;
        for report in batch.drain(..) {
            match report {
                Report::Propose { device, proposal } => {
                    suspect_link(&server, &map, &proposal);
                    drop(proposals.send(ProposalRequest::Submit(device, proposal)).await);
                }
                Report::JoinerDisconnected { device, joiner } => {
                    drop(proposals.send(ProposalRequest::Withdraw(device, joiner)).await);
                }
                Report::UnknownKey => unknown_key = true,
                Report::TokenUses(more) => usage.add(more),
                // Never block on the counts of rejected tokens: PG proposals, which IO waits for, pass through the same
                // loop.
                Report::BadTokens(more) => {
                    if bad_tokens.try_send(more).is_err() {
                        warn!("cannot report refused IO tokens to the MDM: the report queue is full");
                    }
                }
            }
        }
        if unknown_key && asking.as_ref().is_none_or(JoinHandle::is_finished) {
            let server = Arc::clone(&server);
            asking = Some(tokio::spawn(async move {
                heartbeat::fetch_keys(&server).await;
                tokio::time::sleep(MIN_KEY_FETCH_INTERVAL).await;
            }));
        }
    }
    token_usage::report_last(&server, &usage).await;
}

/// Probes the server of a replica that does not answer, so that the leader learns whether the link is at fault.
fn suspect_link(server: &Server, map: &Watcher, proposal: &Proposal) {
    let device = match proposal.reason {
        ProposalReason::SecondaryTimedOut(replica) => replica.device,
        ProposalReason::HolderIncomplete(holder) => holder,
        _ => return,
    };
    if let Some(device) = map.borrow().as_ref().and_then(|map| map.devices.get(&device)) {
        server.links.suspect(LinkEnd::Server(device.sds));
    }
}

async fn propose_all(server: Arc<Server>, mut queue: mpsc::Receiver<ProposalRequest>) {
    let mut proposals = ProposalQueue::default();
    let mut batch = Vec::new();
    let mut pause = MIN_PROPOSAL_BACKOFF;
    let mut window = None;
    loop {
        if proposals.is_empty() && batch.is_empty() && queue.recv_many(&mut batch, BATCH).await == 0 {
            return;
        }
        while let Ok(more) = queue.try_recv() {
            batch.push(more);
        }
        for submitted in batch.drain(..) {
            let (ProposalRequest::Submit(device, _) | ProposalRequest::Withdraw(device, _)) = submitted;
            for (pg, expected_epoch) in proposals.handle(submitted) {
                send_command(&server, device, Command::ProposalRejected { pg, expected_epoch });
            }
        }
        if proposals.is_empty() {
            window = None;
            continue;
        }
        if proposals.has_only_joins() {
            let end = *window.get_or_insert_with(|| tokio::time::Instant::now() + JOIN_WINDOW);
            let more = tokio::time::timeout_at(end, queue.recv_many(&mut batch, BATCH)).await;
            if more.is_ok_and(|taken| taken > 0) {
                continue;
            }
        }
        window = None;
        let submitted = proposals.mark_sent();
        match propose(&server, &submitted).await {
            Ok(reply) => {
                pause = MIN_PROPOSAL_BACKOFF;
                proposals.clear();
                for ((device, proposal), result) in submitted.iter().zip(reply.results) {
                    deliver_decision(&server, *device, proposal, &result);
                }
            }
            // The MDM's refusal came from a committed Raft command, so it is final: another process has registered as
            // this server.
            Err(error) if error.reason() == Some(Reason::StaleEpoch) => {
                return server.takeover.declare(error.to_string());
            }
            Err(error) => {
                warn!(%error, groups = submitted.len(), "the MDM has not decided a PG configuration change yet; retrying");
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(MAX_PROPOSAL_BACKOFF);
            }
        }
    }
}

/// Passes the MDM's decision on a proposal to the data thread.
///
/// A rejection is passed on only if the epoch is unchanged. Otherwise an earlier attempt of the same proposal may have
/// advanced it, and the map's configuration decides (safety rule S3). An acceptance is passed on at once, as an
/// activation (S11) or the new configuration, because the map may be seconds late on a bad network. Older MDMs do not
/// return the configuration; then the map delivers it.
fn deliver_decision(server: &Server, device: DeviceId, proposal: &Proposal, result: &PgProposalResult) {
    let pg = proposal.pg;
    let expected_epoch = proposal.expected_epoch;
    if result.accepted {
        match proposal.reason {
            ProposalReason::Activation => {
                send_command(server, device, Command::Activated { pg, epoch: expected_epoch })
            }
            // Do not announce the new epoch early: the resynced replica must answer in it, and learns of it only from
            // the cluster map. Until then the old epoch continues.
            ProposalReason::JoinerSynced(_)
            | ProposalReason::HolderComplete(_)
            | ProposalReason::HolderIncomplete(_) => {}
            ProposalReason::SecondaryTimedOut(_)
            | ProposalReason::SecondaryCannotApply(_)
            | ProposalReason::PrimaryCannotApply(_)
            | ProposalReason::HasNewerWrites(_)
            | ProposalReason::LostWrites(_) => {
                if let Some(Ok(config)) = result.made.as_ref().map(PgConfig::try_from) {
                    send_command(server, device, Command::Reconfigured { proposed_in: expected_epoch, config });
                }
            }
        }
        return;
    }
    info!(
        pg = %proposal.pg, epoch = %proposal.expected_epoch, why = result.why,
        "the MDM refused a PG configuration change that this server proposed"
    );
    let epoch = result.current.as_ref().map(|current| current.epoch);
    if epoch != Some(proposal.expected_epoch.0) {
        return;
    }
    send_command(server, device, Command::ProposalRejected { pg, expected_epoch });
}

/// Sends a command to a device from a separate task, so that a hung device cannot delay the proposals of others.
fn send_command(server: &Server, device: DeviceId, command: Command) {
    if let Some(handle) = server.devices().iter().find(|handle| handle.own.device == device).cloned() {
        tokio::spawn(async move { handle.send(command).await });
    }
}

async fn propose(server: &Server, submitted: &[(DeviceId, Proposal)]) -> Result<ReconfigureReply, MdmError> {
    let call = |connection, id| {
        let request = ReconfigureRequest {
            request: Some(id),
            sds_id: server.id.0,
            process_id: server.process.as_bytes().to_vec(),
            proposals: submitted.iter().map(|(device, proposal)| to_proto(*device, proposal)).collect(),
            links: server.link_reports(),
        };
        async move { PlacementClient::new(connection).reconfigure(request).await }
    };
    server.client.write(PROPOSAL_TIMEOUT, call).await
}

/// Builds the protobuf form of a PG configuration proposal. The proposing device stays primary, unless it proposes its
/// own removal or another primary.
fn to_proto(device: DeviceId, proposal: &Proposal) -> PgProposal {
    let proposer = proposal.in_sync.iter().find(|member| member.device == device);
    let primary = proposer.or(proposal.in_sync.first()).map_or(0, |member| member.device.0);
    let (primary, lost_writes, unreachable) = match proposal.reason {
        ProposalReason::HasNewerWrites(member) => (member.device.0, 0, 0),
        ProposalReason::LostWrites(member) => (primary, member.device.0, 0),
        ProposalReason::SecondaryTimedOut(backup) => (primary, 0, backup.device.0),
        ProposalReason::SecondaryCannotApply(_)
        | ProposalReason::JoinerSynced(_)
        | ProposalReason::PrimaryCannotApply(_)
        | ProposalReason::HolderComplete(_)
        | ProposalReason::HolderIncomplete(_)
        | ProposalReason::Activation => (primary, 0, 0),
    };
    let complete = if let ProposalReason::HolderComplete(holder) = proposal.reason { Some(holder) } else { None };
    let incomplete = if let ProposalReason::HolderIncomplete(holder) = proposal.reason { Some(holder) } else { None };
    PgProposal {
        pg: Some(proposal.pg.into()),
        expected_epoch: proposal.expected_epoch.0,
        in_sync: proposal.in_sync.iter().copied().map(Into::into).collect(),
        primary_device_id: primary,
        activate: proposal.reason == ProposalReason::Activation,
        lost_writes_device_id: lost_writes,
        unheard_device_id: unreachable,
        complete_holders: complete.into_iter().map(Into::into).collect(),
        incomplete_device_ids: incomplete.into_iter().map(|holder| holder.0).collect(),
    }
}
