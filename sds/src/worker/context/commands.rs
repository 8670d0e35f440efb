//! Messages between a data thread and the rest of the process.

use std::{collections::HashMap, sync::Arc};

use bytes::BytesMut;
use pflex_common::{clock::MonotonicTime, grace::Permit, map::ClusterMap, net::data_connection::DetachedStream};
use pflex_proto::{
    auth::io_token::Secret,
    data::Hello,
    ids::{DeviceId, Epoch, LogTime, Member, PgId},
    pb::{BadTokens, CutOrder, DataQuery, LayersReport, TokenUse},
    pg_config::PgConfig,
};
use tokio::sync::{mpsc, oneshot};

use crate::{
    replication::Proposal,
    store::{MemoryBudget, OpenError},
};

/// An incoming connection whose handshake (`Hello`) named this device and has not been answered yet.
#[derive(Debug)]
pub(crate) struct Accepted {
    pub(crate) stream: DetachedStream,
    pub(crate) hello: Hello,
    pub(crate) request_id: u64,
    /// Bytes already read from a new connection beyond its handshake (`Hello`) frame.
    pub(crate) leftover: BytesMut,
}

/// The MDM's order for this device's part in a scrub of its pool.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ScrubOrder {
    /// The scrub pass number, which only increases.
    pub(crate) pass: u64,
    /// The scrub rate limit per device; 0 means unlimited.
    pub(crate) bytes_per_second: u64,
}

/// A message from the rest of the server to the thread that runs one device's IO (its data thread).
#[derive(Debug)]
pub(crate) enum Command {
    /// Hands the device's data thread a new connection from a client or a peer device.
    Accepted(Accepted),
    /// Gives the device's data thread a new cluster map.
    Map(Arc<ClusterMap>),
    /// The cluster's clock (Raft log time) as reported by an MDM leader, by which IO tokens expire (safety rule S20).
    LogTime { term: u64, log_time: LogTime, at: MonotonicTime },
    /// Which expired IO tokens are accepted (safety rule S41).
    Grace(Permit),
    /// The secrets to verify clients' IO tokens with.
    Secrets(Vec<Secret>),
    /// The device's share of the server's memory limit.
    Memory(MemoryBudget),
    /// The scrub pass that this device should run; `None` if no pass is running.
    Scrub(Option<ScrubOrder>),
    /// The replicas that this device should compare beside that pass.
    Compare(Box<pflex_proto::pb::ComparisonOrder>),
    /// Makes the device self-contained. The MDM repeats it until the conversion has started.
    Convert,
    /// Grows the device to at most `limit` bytes. The answer is its capacity in units.
    Grow { limit: u64, done: oneshot::Sender<Result<u32, OpenError>> },
    /// The MDM leader's order to pause or resume IO for a snapshot barrier, and the channel for the answers.
    Barrier(CutOrder, mpsc::Sender<LayersReport>),
    /// The MDM leader's query for where a volume has data, and the channel for the answer.
    FindData(DataQuery, mpsc::Sender<LayersReport>),
    /// The revision of the snapshot layer trees that each device has applied, by device id. Layers are merged only by
    /// trees that all have (layer rule L11).
    TreesInForce(Arc<HashMap<u32, u64>>),
    /// The MDM permanently rejected a PG configuration that this device proposed.
    ProposalRejected { pg: PgId, expected_epoch: Epoch },
    /// The MDM accepted this primary's proposal from epoch `proposed_in`; `config` is the result.
    Reconfigured { proposed_in: Epoch, config: PgConfig },
    /// The MDM has recorded that this PG epoch is in use (its activation), so the primary may serve IO in it (safety
    /// rule S11).
    Activated { pg: PgId, epoch: Epoch },
    /// Blocks the thread until the sender of `until` sends or is dropped, to test hang detection.
    #[cfg(test)]
    Hang { begun: oneshot::Sender<()>, until: std::sync::mpsc::Receiver<()> },
    /// Makes the device's data thread persist everything and end.
    Stop(oneshot::Sender<()>),
}

/// A message to the rest of the server from the thread that runs one device's IO (its data thread).
#[derive(Debug)]
pub(crate) enum Report {
    /// A PG configuration change that a primary on this device proposes to the MDM.
    Propose { device: DeviceId, proposal: Proposal },
    /// A replica that this device resyncs, or has resynced, disconnected: drop the join proposals still queued for it.
    JoinerDisconnected { device: DeviceId, joiner: Member },
    /// A client's IO token named a signing key that this process does not have, so the keys must be fetched (safety
    /// rule S21).
    UnknownKey,
    /// The IO tokens (clients' volume access credentials) used since the last report to the MDM.
    TokenUses(Vec<TokenUse>),
    /// IO tokens refused since the last report to the MDM; at most one entry per source.
    BadTokens(Vec<BadTokens>),
}
