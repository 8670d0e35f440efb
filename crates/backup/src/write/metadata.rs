//! A backup of the MDMs' metadata, which the repository treats as one opaque stream.

use bytes::{Bytes, BytesMut};
use futures::{TryStreamExt as _, stream::BoxStream};
use pflex_proto::pb;

use super::{
    index::IndexWriter,
    packs::{PackKind, PackWriter},
    pending::PendingBackup,
};
use crate::{
    OnProgress, Progress, Repository, Result,
    format::{
        FRAME_BYTES, frame,
        records::{Marker, VolumeIndex, VolumeState},
    },
    read::FrameReader,
};

impl Repository {
    /// Stores `stream` as metadata backup `backup`, or returns that backup if it is finished. The result's `read_bytes`
    /// is the length of the stream. An interrupted metadata backup starts again, because its stream would differ.
    pub async fn backup_metadata(
        &self,
        backup: &pb::Backup,
        job_id: u64,
        mut stream: BoxStream<'_, Result<Bytes>>,
        progress: OnProgress<'_>,
    ) -> Result<pb::Backup> {
        if let Some(finished) = self.prepare_backup(&backup.id).await? {
            return Ok(finished);
        }
        let marker = Marker { cluster_id: backup.cluster_id.clone(), job_id, base_packs: Vec::new() };
        let mut pending = PendingBackup::create(self, &backup.id, marker).await?;
        let packs = PackWriter::new(self, &backup.id, 0);
        let mut index = IndexWriter::new(self, packs, FrameReader::empty(self), VolumeIndex::default());

        let mut frames = Vec::new();
        let mut buffer = BytesMut::new();
        let mut read_bytes = 0;
        let mut ended = false;
        while !ended || !buffer.is_empty() {
            if !ended && buffer.len() < FRAME_BYTES as usize {
                let chunk = stream.try_next().await?;
                ended = chunk.is_none();
                buffer.extend_from_slice(&chunk.unwrap_or_default());
                continue;
            }
            let raw = buffer.split_to(buffer.len().min(FRAME_BYTES as usize)).freeze();
            read_bytes += raw.len() as u64;
            let is_encrypted = self.key().is_some();
            let encoded = self.compute(move || Ok(frame::encode(raw, is_encrypted))).await?;
            frames.push(index.add(PackKind::Data, 0, encoded).await?);
            progress(Progress { done_bytes: read_bytes, ..Progress::default() });
        }
        let root = Some(index.save(frames).await?);
        let stored_bytes = index.take_stored_bytes();
        pending.set_volumes(vec![VolumeState { root, read_bytes, stored_bytes, ..VolumeState::default() }]);
        pending.commit(pb::Backup { metadata: true, volumes: Vec::new(), ..backup.clone() }).await
    }
}
