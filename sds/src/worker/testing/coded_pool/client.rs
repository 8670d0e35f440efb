//! A client with one request at a time, and the content that it expects.

use std::collections::BTreeMap;

use bytes::Bytes;
use pflex_checksum::ChecksumKind;
use pflex_common::clock::MonotonicTime;
use pflex_proto::{
    auth::io_token::Token,
    codec::Wire as _,
    data::{IoHeader, Refusal, RefusalCode},
    frame::FrameKind,
    ids::{ByteOffset, ChunkId, ChunkIndex, LayerId, LogTime, OperationId, SdcId, SessionId, VolumeId, VtreeId},
    sizes_and_chunk_to_pg::{BLOCK_SIZE, CHUNK_SIZE},
};

use super::{MAX_TICKS, Pool, cluster_map::VOLUME};
use crate::{
    checksummed_payload::Payload,
    io_authorization::{Authorization, ConnectionId, test_authorization},
    replication::{ClientKey, ClientWrite, Extent, Head, WriteKind},
    worker::io::{
        gate::AdmittedRequest,
        pending_requests::{PendingRequest, RequestKind},
        trace_spans::RequestSpan,
    },
};

const SDC: SdcId = SdcId(1);

#[derive(Clone, Default)]
pub(super) struct Client {
    /// By volume and chunk.
    content: BTreeMap<(u64, u64), Vec<u8>>,
    operations: u64,
}

pub(super) const fn chunk(index: u64) -> ChunkId {
    ChunkId { vtree: VtreeId(VOLUME), layer: LayerId(0), index: ChunkIndex(index) }
}

pub(super) const fn blocks(first: u32, count: u32) -> Extent {
    Extent { offset: first * BLOCK_SIZE, length: count * BLOCK_SIZE }
}

impl Pool {
    /// Writes data as applications do. In a compressed pool it must compress.
    pub(super) async fn write(&mut self, index: u64, extent: Extent) -> Result<(), RefusalCode> {
        if self.mdm.is_compressed() {
            return self.write_filler(index, extent).await;
        }
        self.write_data(index, extent, pflex_testing::blocks::data(self.client.operations, extent.length as usize))
            .await
    }

    /// Writes data that compresses well and is quick to make, for the tests of space.
    pub(super) async fn write_filler(&mut self, index: u64, extent: Extent) -> Result<(), RefusalCode> {
        let block = |number: u32| (self.client.operations << 16 | 0xff00 | u64::from(number)).to_le_bytes().repeat(512);
        let mut data = (0..extent.length.div_ceil(BLOCK_SIZE)).map(block).collect::<Vec<_>>().concat();
        data.truncate(extent.length as usize);
        self.write_data(index, extent, data).await
    }

    pub(super) async fn write_data(&mut self, index: u64, extent: Extent, data: Vec<u8>) -> Result<(), RefusalCode> {
        let write = self.write_of(data.clone());
        self.request(VOLUME, index, extent, Some(write)).await?;
        self.expected(VOLUME, index, extent).copy_from_slice(&data);
        Ok(())
    }

    /// Sends a write, and does not wait for its result.
    pub(super) fn begin_write(&mut self, index: u64, extent: Extent) {
        self.client.operations += 1;
        let write = self.write_of(vec![1; extent.length as usize]);
        self.send(VolumeId(VOLUME), index, extent, Some(write));
    }

    fn write_of(&mut self, data: Vec<u8>) -> WriteKind<Payload> {
        let kind = if self.mdm.map().content_checks { ChecksumKind::Xxh3 } else { ChecksumKind::Crc32c };
        WriteKind::Data(Payload::new(kind, data.into()))
    }

    pub(super) async fn trim(&mut self, index: u64, extent: Extent) {
        self.request(VOLUME, index, extent, Some(WriteKind::Zeroes)).await.unwrap();
        self.expected(VOLUME, index, extent).fill(0);
    }

    pub(super) async fn read(&mut self, volume: u64, index: u64, extent: Extent) -> Result<(), RefusalCode> {
        let mut data = self.request(volume, index, extent, None).await?.to_vec();
        // A hole has no payload.
        data.resize(extent.length as usize, 0);
        assert!(data == self.expected(volume, index, extent), "wrong data: volume {volume}, chunk {index}, {extent:?}");
        Ok(())
    }

    /// Reads all chunks that were written, whole and in parts.
    pub(super) async fn verify(&mut self) {
        for (volume, index) in self.client.content.keys().copied().collect::<Vec<_>>() {
            for extent in [Extent::CHUNK, blocks(200, 1), Extent { offset: 30_000, length: 20_000 }] {
                self.read(volume, index, extent).await.unwrap();
            }
        }
    }

    pub(super) fn snapshot(&mut self, id: u64) {
        let of_volume = self.client.content.iter().filter(|((volume, _), _)| *volume == VOLUME);
        let copy: Vec<_> = of_volume.map(|((_, index), data)| ((id, *index), data.clone())).collect();
        self.client.content.extend(copy);
        self.mdm.snapshot(id);
    }

    pub(super) fn delete(&mut self, id: u64) {
        self.client.content.retain(|(volume, _), _| *volume != id);
        self.mdm.delete(id);
    }

    pub(super) fn expected(&mut self, volume: u64, index: u64, Extent { offset, length }: Extent) -> &mut [u8] {
        let chunk = self.client.content.entry((volume, index)).or_insert_with(|| vec![0; CHUNK_SIZE as usize]);
        &mut chunk[offset as usize..][..length as usize]
    }

    /// Repeats a request until it succeeds or fails for good.
    async fn request(
        &mut self,
        volume: u64,
        index: u64,
        extent: Extent,
        kind: Option<WriteKind<Payload>>,
    ) -> Result<Bytes, RefusalCode> {
        self.client.operations += 1;
        self.exchange().await;
        let mut sent_to = None;
        let mut last = None;
        for _ in 0..MAX_TICKS {
            let primary = *sent_to.get_or_insert_with(|| self.send(VolumeId(volume), index, extent, kind.clone()));
            self.exchange().await;
            if let Some(reply) = self.worker(primary).connections.tap.as_mut().unwrap().pop() {
                if reply.kind != FrameKind::Refusal {
                    return Ok(reply.payload);
                }
                let refusal = Refusal::from_bytes(&reply.body).unwrap();
                if matches!(refusal.code, RefusalCode::NoSpace | RefusalCode::Unreadable) {
                    return Err(refusal.code);
                }
                sent_to = None;
                last = Some(refusal.why);
            }
            self.tick().await;
        }
        panic!("no result for chunk {index}, {extent:?}; last refusal: {last:?}; {:?}", self.reports());
    }

    /// Returns the device that has the request.
    fn send(&mut self, volume: VolumeId, index: u64, extent: Extent, kind: Option<WriteKind<Payload>>) -> u32 {
        let map = self.mdm.map();
        let operation = OperationId(self.client.operations);
        let chunk = chunk(index);
        let config = &map.pgs[&map.pg_of(&map.volumes[&volume], chunk.index).unwrap()];
        let pg = config.pg;
        let epoch = config.epoch;
        let primary = config.primary.unwrap().0;
        let Extent { offset, length } = extent;
        let io = IoHeader { session: SessionId(1), session_sequence: 1, volume, pg, epoch, chunk, offset, length };
        let worker = self.worker(primary);
        let expires = LogTime(u64::MAX);
        let to = ByteOffset(1 << 40);
        let token = Token { sdc: SDC, volume, expires, to, ..test_authorization().token().clone() };
        let cluster = token.cluster;
        let process = token.process;
        let authorization =
            Authorization::new(token, cluster, SDC, process, volume, worker.env.auth_context()).unwrap();
        let request = worker.requests.add(PendingRequest {
            connection: ConnectionId(u64::MAX),
            frame_request_id: operation.0,
            sdc: SDC,
            volume,
            pg,
            extent,
            kind: if kind.is_some() { RequestKind::Write } else { RequestKind::Read },
            admitted_at: MonotonicTime::now(),
            reserved_chunk: None,
            authorization: Some(authorization),
            recalled: false,
            written_bytes: 0,
            span: RequestSpan::default(),
        });
        let write = kind.map(|kind| ClientWrite {
            request,
            epoch,
            client: ClientKey { sdc: SDC, volume },
            operation,
            low_water: operation,
            chunk,
            head: Head::default(),
            extent,
            kind,
            merge: extent != extent.whole_blocks(),
            creates_chunk: false,
            spare: length <= BLOCK_SIZE,
            fua: false,
            trace: None,
        });
        let (_, requests, mut cx) = worker.client_io();
        requests.submit(&mut cx, request, AdmittedRequest { io, write });
        worker.run_cores();
        primary
    }
}
