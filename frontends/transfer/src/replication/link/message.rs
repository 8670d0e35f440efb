//! The messages of the replication protocol, version 1.
//!
//! The dialing side sends requests, one at a time; the listening side answers each, or sends `Refusal` and serves nothing
//! more. No request returns volume data.
//!
//! | request | reply |
//! |---|---|
//! | `Hello`, first and then as a check | `Hello` |
//! | `Show` | `Side` |
//! | `SplitBrain` | `Divergence` |
//! | `Begin` | `Ready` |
//! | after `Ready`: any number of `Batch` and `Total`, then `Commit` | `Progress` each second, then `Done` |
//! | `Handover` | `Done` |
//!
//! Messages only gain fields. `Hello` and `Refusal` keep their numbers in every version, so that any two releases can
//! explain why they are incompatible.

use std::{fmt, ops::RangeInclusive, time::Duration};

use bytes::Bytes;
use pflex_proto::pb;

use crate::replication::error::{Error, printable};

/// The protocol versions that this build speaks.
pub(in crate::replication) const VERSIONS: RangeInclusive<u32> = 1..=1;
const RELEASE: &str = env!("CARGO_PKG_VERSION");

#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Envelope {
    #[prost(oneof = "Message", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14")]
    pub(super) message: Option<Message>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
pub(crate) enum Message {
    #[prost(message, tag = "1")]
    Hello(Hello),
    #[prost(string, tag = "2")]
    Refusal(String),
    #[prost(message, tag = "3")]
    Show(Show),
    #[prost(message, tag = "4")]
    Side(PeerSide),
    /// The sender is a primary of the replication with this UUID, and has found that the receiver is one too.
    #[prost(bytes = "vec", tag = "5")]
    SplitBrain(Vec<u8>),
    #[prost(message, tag = "6")]
    Divergence(Divergence),
    #[prost(message, tag = "7")]
    Begin(Begin),
    /// Where the transfer starts or resumes.
    #[prost(message, tag = "8")]
    Ready(Position),
    #[prost(message, tag = "9")]
    Batch(Batch),
    #[prost(message, tag = "10")]
    Total(Total),
    #[prost(message, tag = "11")]
    Progress(Progress),
    #[prost(message, tag = "12")]
    Commit(Counts),
    #[prost(message, tag = "13")]
    Handover(Handover),
    #[prost(message, tag = "14")]
    Done(()),
}

impl Message {
    /// Returns the error for a message that the protocol does not allow here, or for the peer's refusal.
    pub(in crate::replication) fn unexpected(self, expected: &str) -> Error {
        if let Self::Refusal(why) = self {
            Error::Refused(printable(&why))
        } else {
            Error::protocol(format!("expected {expected}"))
        }
    }
}

#[derive(Clone, PartialEq, prost::Message)]
#[prost(skip_debug)]
pub(crate) struct Hello {
    #[prost(uint32, tag = "1")]
    pub(crate) min_version: u32,
    #[prost(uint32, tag = "2")]
    pub(crate) max_version: u32,
    #[prost(string, tag = "3")]
    pub(crate) release: String,
    #[prost(bytes = "vec", tag = "4")]
    pub(crate) cluster_id: Vec<u8>,
    /// The addresses of all workers of the sender's cluster.
    #[prost(string, repeated, tag = "5")]
    pub(crate) addresses: Vec<String>,
    /// The token's secret, until the pairing is complete.
    #[prost(bytes = "vec", tag = "6")]
    pub(crate) secret: Vec<u8>,
}

impl Hello {
    pub(in crate::replication) fn new(peer: &pb::PeerAssignment, cluster_id: Vec<u8>) -> Self {
        Self {
            min_version: *VERSIONS.start(),
            max_version: *VERSIONS.end(),
            release: RELEASE.to_owned(),
            cluster_id,
            addresses: peer.own_addresses.clone(),
            secret: peer.secret.clone(),
        }
    }

    /// Fails unless the sender and this build have a protocol version in common.
    pub(in crate::replication) fn check_version(&self) -> Result<(), Error> {
        if self.min_version.max(*VERSIONS.start()) <= self.max_version.min(*VERSIONS.end()) {
            return Ok(());
        }
        Err(Error::Other(format!(
            "release {RELEASE} (replication protocol {} to {}) cannot replicate with release {} (protocol {} to {}); \
             upgrade the workers of the older cluster",
            VERSIONS.start(),
            VERSIONS.end(),
            printable(&self.release),
            self.min_version,
            self.max_version,
        )))
    }
}

impl fmt::Debug for Hello {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hello").field("release", &self.release).finish_non_exhaustive()
    }
}

/// Asks for the receiver's side of a replication.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Show {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) uuid: Vec<u8>,
    /// Whether the sender has paused the replication. The standby gives that as the reason for its lag.
    #[prost(bool, tag = "2")]
    pub(crate) is_paused: bool,
}

impl Show {
    pub(in crate::replication) fn message(uuid: Vec<u8>, is_paused: bool) -> Message {
        Message::Show(Self { uuid, is_paused })
    }
}

/// What a cluster discloses of its side of a replication. The default stands for a replication that it does not have.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct PeerSide {
    #[prost(bool, tag = "1")]
    pub(crate) exists: bool,
    #[prost(bool, tag = "2")]
    pub(crate) is_primary: bool,
    #[prost(bool, tag = "3")]
    pub(crate) switching_over: bool,
    #[prost(message, repeated, tag = "4")]
    pub(crate) points: Vec<PeerPoint>,
    /// The point that it is receiving; 0 if none.
    #[prost(fixed64, tag = "5")]
    pub(crate) incoming_point_id: u64,
    /// A standby's newest content. 0 after a demotion, when its points can only serve as a base.
    #[prost(fixed64, tag = "6")]
    pub(crate) confirmed_point_id: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct PeerPoint {
    #[prost(fixed64, tag = "1")]
    pub(crate) id: u64,
    #[prost(fixed64, repeated, tag = "2")]
    pub(crate) members: Vec<u64>,
}

impl PeerSide {
    pub(in crate::replication) fn of(side: &pb::ReplicationSide) -> Self {
        let summary = |point: &pb::RecoveryPoint| PeerPoint {
            id: point.id,
            members: point.volumes.iter().map(|volume| volume.member).collect(),
        };
        Self {
            exists: true,
            is_primary: side.role() == pb::ReplicationRole::Primary,
            switching_over: side.switching_over,
            confirmed_point_id: side.confirmed_point_id,
            points: side.points.iter().map(summary).collect(),
            incoming_point_id: side.incoming.as_ref().and_then(|incoming| incoming.point.as_ref()).map_or(0, |p| p.id),
        }
    }

    pub(in crate::replication) fn point(&self, id: u64) -> Option<&PeerPoint> {
        self.points.iter().find(|point| point.id == id)
    }

    /// Returns the ids of all points that the peer has or is receiving.
    pub(in crate::replication) fn point_ids(&self) -> Vec<u64> {
        self.points.iter().map(|point| point.id).chain([self.incoming_point_id]).filter(|id| *id != 0).collect()
    }
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Divergence {
    /// Bytes changed since the common point. Absent if they are not counted yet, or another worker counts them.
    #[prost(uint64, optional, tag = "1")]
    pub(crate) changed_bytes: Option<u64>,
}

/// Starts or resumes the transfer of a point. The first seven fields are those of `BeginReceiveRequest`.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Begin {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) uuid: Vec<u8>,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    #[prost(uint64, tag = "3")]
    pub(crate) rpo_ms: u64,
    #[prost(uint64, tag = "4")]
    pub(crate) bandwidth_limit: u64,
    #[prost(message, required, tag = "5")]
    pub(crate) point: pb::RecoveryPoint,
    #[prost(fixed64, tag = "6")]
    pub(crate) base_point_id: u64,
    #[prost(fixed64, repeated, tag = "7")]
    pub(crate) incremental_members: Vec<u64>,
    /// The time from the receipt of `Side` to this message. Release 0.5.0 does not send it.
    #[prost(uint64, optional, tag = "8")]
    pub(crate) held_ms: Option<u64>,
}

impl Begin {
    /// Returns the longest time that this message can have travelled: the round trip without the sender's part.
    pub(in crate::replication) fn max_delay(&self, since_side: Duration) -> Duration {
        self.held_ms.map_or(Duration::ZERO, |held_ms| since_side.saturating_sub(Duration::from_millis(held_ms)))
    }
}

/// A place in a transfer, which sends the volumes in the order of the point, each in ascending order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, prost::Message)]
pub(crate) struct Position {
    #[prost(uint32, tag = "1")]
    pub(crate) volume_index: u32,
    #[prost(uint64, tag = "2")]
    pub(crate) offset: u64,
}

impl Position {
    /// Returns the position after a batch that starts here and reaches up to `end` in a volume of `size` bytes.
    pub(in crate::replication) fn after(self, end: u64, size: u64) -> Self {
        if end < size { Self { offset: end, ..self } } else { Self { volume_index: self.volume_index + 1, offset: 0 } }
    }

    /// Returns the offset at which a transfer from this position enters a volume; `None` if it is past that volume.
    pub(in crate::replication) fn offset_in(self, volume_index: u32) -> Option<u64> {
        (volume_index >= self.volume_index).then_some(if volume_index == self.volume_index { self.offset } else { 0 })
    }
}

/// All differences of one volume from `start` up to the offset `end`. The last batch of a volume ends at its size.
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Batch {
    #[prost(message, required, tag = "1")]
    pub(crate) start: Position,
    #[prost(uint64, tag = "2")]
    pub(crate) end: u64,
    /// Ascending, and not overlapping.
    #[prost(message, repeated, tag = "3")]
    pub(crate) runs: Vec<Run>,
    /// The bytes of the runs that are not zeros, concatenated.
    #[prost(bytes = "bytes", tag = "4")]
    pub(crate) data: Bytes,
    /// Whether `data` is a zstd frame.
    #[prost(bool, tag = "5")]
    pub(crate) is_compressed: bool,
    /// Whether the objective is at risk, so that the receiver must not yield to applications.
    #[prost(bool, tag = "6")]
    pub(crate) is_urgent: bool,
}

#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Run {
    #[prost(uint64, tag = "1")]
    pub(crate) offset: u64,
    #[prost(uint32, tag = "2")]
    pub(crate) length: u32,
    #[prost(bool, tag = "3")]
    pub(crate) is_zero: bool,
}

/// The size of a transfer, for display and to check that a new volume fits.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Total {
    #[prost(uint64, tag = "1")]
    pub(crate) bytes: u64,
    /// The part that lies before the position at which the transfer resumed.
    #[prost(uint64, tag = "2")]
    pub(crate) resumed_bytes: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Progress {
    /// Bytes written or zeroed since `Ready`.
    #[prost(uint64, tag = "1")]
    pub(crate) written_bytes: u64,
    /// Why the receiver's writes are stalled; empty if they are not.
    #[prost(string, tag = "2")]
    pub(crate) problem: String,
}

/// The contents of all batches since `Ready`.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub(crate) struct Counts {
    #[prost(uint64, tag = "1")]
    pub(crate) runs: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) bytes: u64,
}

impl Counts {
    pub(in crate::replication) fn add(&mut self, batch: &Batch) {
        self.runs += batch.runs.len() as u64;
        self.bytes += batch.runs.iter().map(|run| u64::from(run.length)).sum::<u64>();
    }
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Handover {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) uuid: Vec<u8>,
    #[prost(fixed64, tag = "2")]
    pub(crate) point_id: u64,
}
