//! Changed-block tracking: asks the primaries which blocks differ between a volume and a snapshot. No data is read.
//!
//! A block differs if the two read it from different layers, so a block rewritten with the same bytes also counts as
//! changed.

use futures::{StreamExt, TryStreamExt, pin_mut, stream};
use pflex_proto::data::AllocationReply;
use pflex_proto::ids::VolumeId;

use super::super::link::{Answer, Operation};
use super::super::plan::Part;
use super::allocation::{MOST_CHUNKS, QUESTIONS_AT_ONCE, add};
use super::{Attempts, Target, Volume};
use crate::block::{ByteRange, Extent, Extents, IoError};

impl Volume {
    /// Returns up to `max` extents from the start of `range`; they may not cover all of it. `Data` extents differ from
    /// the read-only snapshot `since`, and `Hole` extents are unchanged.
    ///
    /// # Errors
    /// If `since` is not a snapshot in the same tree, or a primary does not answer in time.
    pub async fn changes(&self, since: VolumeId, range: ByteRange, most: usize) -> Result<Vec<Extent>, IoError> {
        let parts = self.spec().layout.parts(range).take(MOST_CHUNKS);
        let answers = stream::iter(parts.map(|part| self.changes_of(since, part))).buffered(QUESTIONS_AT_ONCE);
        pin_mut!(answers);
        let mut extents = Extents::new(most);
        while !extents.is_full()
            && let Some((part, reply)) = answers.try_next().await?
        {
            add(&mut extents, part, Some(&reply));
        }
        Ok(extents.into_list())
    }

    async fn changes_of(&self, since: VolumeId, part: Part) -> Result<(Part, AllocationReply), IoError> {
        match self.attempt(part, self.engine.patience.io_deadline, &mut Comparing(since)).await? {
            Answer::Allocation(reply) => Ok((part, reply)),
            Answer::Read(_) | Answer::Zeros(_) | Answer::Done | Answer::Written(_) | Answer::Flushed(_) => {
                Err(IoError::Failed("unexpected reply to a changed-block query".to_owned()))
            }
        }
    }
}

/// The attempts of a changed-block query against this snapshot. The query is idempotent.
struct Comparing(VolumeId);

impl Attempts for Comparing {
    fn next(&mut self, _target: Target) -> Operation {
        Operation::Changes(self.0)
    }
}
