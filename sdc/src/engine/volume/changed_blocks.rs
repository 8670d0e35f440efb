//! Changed-block tracking: asks the primaries which blocks differ between a volume and a snapshot. No data is read.
//!
//! A block differs if the two read it from different layers, so a block rewritten with the same bytes also counts as
//! changed.

use std::time::Duration;

use futures::{StreamExt, TryStreamExt, pin_mut, stream};
use pflex_proto::data::AllocationReply;
use pflex_proto::ids::VolumeId;

use super::{
    Attempts, Target, Volume,
    block_status::{MAX_CHUNKS, MAX_CONCURRENT_QUERIES, PageExtents},
};
use crate::{
    block::{ByteRange, Extent, IoError},
    engine::{
        link::{DeviceReply, Operation},
        split_into_chunks::Part,
    },
};

impl Volume {
    /// Returns up to `max` extents from the start of `range`; they may not cover all of it. `Data` extents differ from
    /// the read-only snapshot `since`, and `Hole` extents are unchanged.
    ///
    /// # Errors
    /// If `since` is not a snapshot in the same tree, or a primary does not answer in time.
    pub async fn changes(
        &self,
        since: VolumeId,
        range: ByteRange,
        max: usize,
        allowed: Duration,
    ) -> Result<Vec<Extent>, IoError> {
        let page = self.candidates(range, Some(since), MAX_CHUNKS, allowed).await;
        let mut extents = PageExtents::new(&page, max);
        let parts = page.parts.into_iter();
        let answers =
            stream::iter(parts.map(|part| self.changes_of(since, part, allowed))).buffered(MAX_CONCURRENT_QUERIES);
        pin_mut!(answers);
        while !extents.is_full()
            && let Some((part, reply)) = answers.try_next().await?
        {
            extents.push(part, Some(&reply));
        }
        Ok(extents.finish())
    }

    async fn changes_of(
        &self,
        since: VolumeId,
        part: Part,
        allowed: Duration,
    ) -> Result<(Part, AllocationReply), IoError> {
        match self.attempt(part, allowed, &mut ChangesAttempts(since)).await? {
            DeviceReply::Allocation(reply) => Ok((part, reply)),
            DeviceReply::Read(_)
            | DeviceReply::Zeros(_)
            | DeviceReply::Candidates(_)
            | DeviceReply::ReplicaRead(..)
            | DeviceReply::Done
            | DeviceReply::Written(_)
            | DeviceReply::Flushed(_) => Err(IoError::Failed("unexpected reply to a changed-block query".to_owned())),
        }
    }
}

/// The retry hooks of a query for the blocks changed since this snapshot. The query is idempotent.
struct ChangesAttempts(VolumeId);

impl Attempts for ChangesAttempts {
    fn next(&mut self, _target: Target) -> Operation {
        Operation::Changes(self.0)
    }
}
