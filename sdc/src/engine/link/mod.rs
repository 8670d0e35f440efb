//! The link to one device: at most one connection, opened on demand, and the sessions on it.
//!
//! One task owns all state ([`task`]). Requests reach it through a bounded channel, and each completes exactly once,
//! with a reply or an [`AttemptError`]. The protocol logic is in [`state_machine`], which does no I/O, and flow control
//! in [`window`]. The link never resends a request: retries are up to the caller, which knows about route and token
//! changes.

mod handshake;
mod planted_bugs;
mod state_machine;
mod task;
mod window;

use std::sync::Arc;

use bytes::Bytes;
use pflex_common::telemetry::trace::{ActiveSpan, Context, Kind};
use pflex_proto::data::{
    AllocationReply, CandidatesReply, Checksums, Refusal, ReplicaReadReply, WriteKind, ZerosReply,
};
use pflex_proto::ids::{ChunkIndex, ClusterId, DeviceId, Epoch, OperationId, ProcessId, SdcId, VolatilityId, VolumeId};
use tokio::sync::{mpsc, oneshot};

use super::{
    Generations, IoTimeouts, io_stall_reports::IoStalls, pg_routing_table::Routes, split_into_chunks::Part,
    tokens::VolumeAuth,
};

/// Capacity of the request channel to the task that owns a device's connection. The task drains it at every wake-up, so
/// this only bounds a burst.
const CHANNEL_CAPACITY: usize = 1024;

/// What all links of an engine share.
pub type Shared = (Arc<Generations>, Arc<IoStalls>);

/// The identities that a client sends in `Hello`, the first frame of every connection to a device.
#[derive(Clone, Copy, Debug)]
pub struct Greeting {
    /// The id of the cluster that this client belongs to.
    pub cluster: ClusterId,
    /// The id of this client, as it introduces itself to a device.
    pub sdc: SdcId,
    /// The id of this run of the client process.
    pub process: ProcessId,
    /// The storage device that the client expects to reach over this connection.
    pub device: DeviceId,
}

/// The operation that a request asks a device to perform.
#[derive(Debug)]
pub enum Operation {
    /// Read the request's byte range within one chunk.
    Read,
    /// Read that range from the device's own replica, even if it is a secondary.
    ReplicaRead,
    /// Report which blocks of the request's range hold data.
    Allocation,
    /// Report which blocks of the request's range differ between the volume and this snapshot.
    Changes(VolumeId),
    /// Report which of this many chunks, starting at the request's chunk, are all zeros.
    Zeros(u32),
    /// Report which chunks, starting at the request's chunk, may hold data or may have changed.
    Candidates(CandidateQuery),
    /// Write the request's byte range within one chunk.
    Write(Write),
    /// Make the PG's acknowledged writes durable. The id is the one they were acknowledged under; it changes if the PG
    /// loses its write cache (safety rule S14). Only the request's PG is used.
    Flush(VolatilityId),
    /// Open a newer IO session at the device, so that no earlier request can execute unless the primary has already
    /// ordered it (safety rule S9).
    Fence,
}

/// The parameters of a ranged query; see `CandidatesRequest`.
#[derive(Clone, Copy, Debug)]
pub struct CandidateQuery {
    /// The exclusive end of the range.
    pub end: ChunkIndex,
    /// The snapshot to compare with; `None` asks for data.
    pub since: Option<VolumeId>,
    /// The maximum number of chunks in the reply.
    pub limit: u32,
}

/// A write within one chunk.
#[derive(Clone, Debug)]
pub struct Write {
    /// The operation id, which stays the same across retries so that servers can deduplicate the write (safety rule
    /// S7).
    pub operation: OperationId,
    /// Every write of the volume with a lower operation id is finished, so servers may drop its deduplication record.
    pub low_water: OperationId,
    /// Whether to write data, write zeros or trim.
    pub kind: WriteKind,
    /// Whether the write must be durable on all in-sync replicas before it is acknowledged.
    pub fua: bool,
    /// The checksums of the write's payload, which the server verifies.
    pub checksums: Checksums,
    /// The write's payload; empty when it writes zeros.
    pub data: Bytes,
}

/// An IO request from this client to the device that is a placement group's primary.
#[derive(Debug)]
pub struct Request {
    /// The volume that the IO request accesses, and its IO token.
    pub auth: Arc<VolumeAuth>,
    /// The request's PG, chunk and byte range. A request that fences an abandoned write uses only the PG.
    pub part: Part,
    /// The PG's configuration epoch as known to the client that sends the request.
    pub epoch: Epoch,
    /// The operation, such as a read or write, that the request asks the device to perform.
    pub operation: Operation,
    /// The single-use IO token for this attempt, if the volume needs one for each operation (safety rule S21).
    pub operation_token: Option<Vec<u8>>,
    /// Whether the request waits while the device pauses background work.
    pub is_background: bool,
}

/// A device's reply to a successful IO request of this client.
#[derive(Debug)]
pub enum DeviceReply {
    /// The data read and its checksums, or `None` for a hole.
    Read(Option<(Checksums, Bytes)>),
    /// What the device's own replica has.
    ReplicaRead(ReplicaReadReply, Bytes),
    /// The reply to a block status query: which blocks of the range hold data.
    Allocation(AllocationReply),
    /// The chunks that are all zeros; empty if the server's protocol version lacks the query.
    Zeros(ZerosReply),
    /// One page of a ranged query; it covers no PG if the server's protocol version lacks the query.
    Candidates(Box<CandidatesReply>),
    /// The write was acknowledged. In a writeback pool, the id identifies the PG's write cache, and changes if that is
    /// lost.
    Written(VolatilityId),
    /// The writes acknowledged from the write cache with this id are durable.
    Flushed(VolatilityId),
    /// The fence is in effect: no earlier request of this client can start executing any more.
    Done,
}

/// Why one attempt to send an IO request to a device failed, or why its outcome is unknown.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AttemptError {
    /// The IO request was not sent, because there is no connection to the device.
    #[error("the primary is unreachable: {0}")]
    Unreachable(String),
    /// The connection to the device broke after the IO request was sent.
    #[error("the connection to the primary was lost")]
    ConnectionLost,
    /// The request timed out, or a newer IO session superseded the one that it was sent in.
    #[error("the primary did not answer in time")]
    Retired,
    /// The placement group's primary moved to another device while the IO request was outstanding.
    #[error("the placement group's primary moved to another device")]
    PrimaryMoved,
    /// The volume has no IO token with which to open a session at the device.
    #[error("the client has no IO token for the volume")]
    NoToken,
    /// The volume needs an IO token for each operation, and none could be obtained.
    #[error("no per-IO token for the operation: {0}")]
    NoOperationToken(String),
    /// The device refused the request.
    #[error("refused: {}", .0.why)]
    Refused(Refusal),
    /// The device's reply does not match the request.
    #[error("invalid reply: {0}")]
    BadReply(&'static str),
}

impl AttemptError {
    /// Whether the request may have executed, or may still execute, despite the error.
    pub fn may_have_run(&self) -> bool {
        match self {
            Self::ConnectionLost | Self::Retired | Self::PrimaryMoved | Self::BadReply(_) => true,
            Self::Unreachable(_) | Self::NoToken | Self::NoOperationToken(_) => false,
            Self::Refused(refusal) => refusal.code.may_have_run(),
        }
    }
}

/// An IO request for a device, and the channel on which its outcome is returned.
#[derive(Debug)]
struct Submission {
    request: Request,
    /// The distributed tracing context of this attempt of the IO request.
    trace: Option<Context>,
    outcome: oneshot::Sender<Result<DeviceReply, AttemptError>>,
    /// Set once flow control has admitted the request.
    slot: Option<window::Slot>,
}

impl Submission {
    fn complete(self, outcome: Result<DeviceReply, AttemptError>) {
        // The caller may have been cancelled; `WritePart` then fences the abandoned write when it is dropped.
        let _ = self.outcome.send(outcome);
    }
}

pub(super) use handshake::probe;

/// A handle to the link to one device. The link's task ends when the last handle is dropped.
#[derive(Clone, Debug)]
pub struct Link {
    device: DeviceId,
    submissions: mpsc::Sender<Submission>,
}

impl Link {
    /// Starts the task that owns the connection to one device.
    pub fn start(
        runtime: &tokio::runtime::Handle,
        greeting: Greeting,
        timeouts: IoTimeouts,
        routes: Arc<Routes>,
        shared: Shared,
    ) -> Self {
        let device = greeting.device;
        let (submissions, receiver) = mpsc::channel(CHANNEL_CAPACITY);
        runtime.spawn(task::run(receiver, greeting, timeouts, routes, shared));
        Self { device, submissions }
    }

    /// Sends a request and waits for its outcome.
    ///
    /// # Errors
    /// See [`AttemptError`]; the engine's timeouts bound the wait. Dropping the future does not cancel a sent request.
    pub async fn send(&self, request: Request) -> Result<DeviceReply, AttemptError> {
        let span = Context::current().map(|request| ActiveSpan::child_of(request, Kind::Client));
        let pg = request.part.pg;
        let (outcome, answered) = oneshot::channel();
        let trace = span.as_ref().map(ActiveSpan::context);
        let is_queued = match self.submissions.try_send(Submission { request, trace, outcome, slot: None }) {
            Ok(()) => true,
            // Boxed, so that this rare wait does not enlarge the future of every request.
            Err(refused) => Box::pin(self.submissions.send(refused.into_inner())).await.is_ok(),
        };
        let outcome = if is_queued {
            // If the link's task ends, it drops its requests, and it is unknown whether this one was sent.
            answered.await.unwrap_or(Err(AttemptError::ConnectionLost))
        } else {
            Err(AttemptError::Unreachable("the connection to the device is closed".to_owned()))
        };
        if let Some(span) = span {
            span.end(outcome.as_ref().err().map(ToString::to_string), || {
                ("sdc send", vec![("pflex.device.id", self.device.to_string()), ("pflex.group.id", pg.to_string())])
            });
        }
        outcome
    }
}
