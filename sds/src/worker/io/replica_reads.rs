//! Answers reads of this device's own replica (`pflex_proto::data::ReplicaReadReply`), also as a secondary.
//!
//! They bypass the replication core, which would have to order them with writes: an operator wants the stored bytes.

use std::task::{Context, Poll};

use bytes::Bytes;
use pflex_proto::{
    data::{AllocationReply, IoHeader, RefusalCode, ReplicaReadReply},
    frame::FrameKind,
    ids::{ChunkId, LayerId},
    sizes_and_chunk_to_pg::BLOCK_SIZE,
};
use tokio::sync::mpsc;

use super::requests::RequestContext;
use crate::{
    io_authorization::{AdmissionError, Authorization, ConnectionId},
    replication::RoleName,
    store::{BlockRange, ReadData, ReadError},
    worker::{context::env::Env, network::connection_table::Connections},
};

/// Each holds up to a MiB.
const MAX_READS: usize = 64;

/// The reads of this device's replicas that wait for the disk.
#[derive(Debug)]
pub(crate) struct ReplicaReads {
    running: usize,
    sender: mpsc::UnboundedSender<(ReplicaRead, Result<ReadData, ReadError>)>,
    finished: mpsc::UnboundedReceiver<(ReplicaRead, Result<ReadData, ReadError>)>,
}

/// An admitted request.
#[derive(Debug)]
pub(crate) struct ReplicaRead {
    pub(crate) connection: ConnectionId,
    pub(crate) request_id: u64,
    pub(crate) io: IoHeader,
    pub(crate) authorization: Authorization,
    pub(crate) sealed: AllocationReply,
}

impl Default for ReplicaReads {
    fn default() -> Self {
        let (sender, finished) = mpsc::unbounded_channel();
        Self { running: 0, sender, finished }
    }
}

impl ReplicaReads {
    pub(crate) fn start(
        &mut self,
        cx: &mut RequestContext<'_>,
        mut request: ReplicaRead,
    ) -> Result<(), AdmissionError> {
        let io = request.io;
        let is_in_sync = cx.pgs.get(&io.pg).map(|replica| replica.core.status()).is_some_and(|status| {
            matches!(status.role, RoleName::Serving | RoleName::Secondary { opened: true })
                && status.epoch == io.epoch
                && !status.failed
        });
        if !is_in_sync {
            let why =
                format!("device {} has no in-sync replica of PG {} in epoch {}", cx.env.own.device, io.pg, io.epoch);
            return Err((RefusalCode::NotReady, why).into());
        }
        let Some(range) = BlockRange::covering(io.offset, io.length) else {
            return Err((RefusalCode::BadRange, "the range is not within a chunk".into()).into());
        };
        let Some(head) = cx.heads.head_for(&cx.env.map, &io, false).filter(|_| self.running < MAX_READS) else {
            return Err((RefusalCode::Busy, "the read must wait for a snapshot or for other reads".into()).into());
        };
        let chunk = ChunkId { layer: LayerId(0), ..io.chunk };
        let (mut read, coded) = cx.store.read_located(head.view.as_deref(), chunk, range).into_parts();
        for run in coded {
            request.sealed.written.iter_mut().zip(run.blocks.words()).for_each(|(word, more)| *word |= more);
        }
        self.running += 1;
        let sender = self.sender.clone();
        // Sending fails only if the device's event loop has ended.
        let finish = move |result| drop(sender.send((request, result)));
        match read.take_outcome() {
            Some(result) => finish(result),
            None => read.when_done(finish),
        }
        Ok(())
    }

    /// Answers the reads that have ended, and returns whether there were any.
    pub(crate) fn poll(&mut self, context: &mut Context<'_>, env: &Env, connections: &mut Connections) -> bool {
        let before = self.running;
        while self.running > 0
            && let Poll::Ready(Some((request, result))) = self.finished.poll_recv(context)
        {
            self.running -= 1;
            let ReplicaRead { connection, request_id, io, authorization, sealed } = request;
            // The IO token may have expired or been revoked meanwhile (safety rule S20).
            match (authorization.check_valid(env.auth_context()), result) {
                (Err(AdmissionError { code, why, .. }), _) => connections.refuse(connection, request_id, code, why),
                (Ok(_), Err(error)) => {
                    let why = format!("device {} cannot read its replica: {error}", env.own.device);
                    connections.refuse(connection, request_id, RefusalCode::Unreadable, why);
                }
                (Ok(_), Ok(read)) => {
                    let start = (io.offset % BLOCK_SIZE) as usize;
                    let data = read.data.slice(start..start + io.length as usize);
                    let data = if data.iter().all(|byte| *byte == 0) { Bytes::new() } else { data };
                    let reply = ReplicaReadReply { checksum: crc32c::crc32c(&data), sealed };
                    connections.push(connection, FrameKind::ReplicaReadReply, request_id, &reply, data);
                }
            }
        }
        self.running < before
    }
}
