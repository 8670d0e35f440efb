//! Pool scrubs and disk fault counters.

use pflex_proto::ids::{Incarnation, LogTime};

use crate::state::model::Moment;

/// The latest scrub of a pool. A scrub reads every chunk on every replica and compares the replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PoolScrub {
    /// The scrub's sequence number.
    pub pass: u64,
    /// When the scrub was requested.
    pub started: Moment,
    /// When the last device finished; `None` while the scrub runs.
    pub ended: Option<Moment>,
    /// The results; all zero while the scrub runs.
    pub found: ScrubFindings,
}

/// What a scrub found.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ScrubFindings {
    /// Chunks that were compared.
    pub chunks: u64,
    /// Blocks that some replica could not read.
    pub bad_blocks: u64,
    /// Replicas that differed although their checksums were valid (I4).
    pub mismatches: u64,
    /// Chunks with data that no replica can read.
    pub unreadable_chunks: u64,
}

impl PoolScrub {
    /// Returns whether the scrub is in progress.
    pub const fn is_running(&self) -> bool {
        self.ended.is_none()
    }
}

/// The recorded fault counters of one device incarnation.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DeviceFaults {
    /// The incarnation that counted these faults.
    pub incarnation: Incarnation,
    /// Unreadable blocks that were repaired from another replica.
    pub repaired_blocks: u64,
    /// Reads of blocks that no replica could read.
    pub unreadable_blocks: u64,
    /// Blocks that this device's scrubs found unreadable on any replica.
    pub scrub_bad_blocks: u64,
    /// Replicas that this device's scrubs found to differ despite valid checksums (I4).
    pub scrub_mismatches: u64,
    /// When these counters were recorded.
    pub recorded_at: LogTime,
}

impl DeviceFaults {
    /// Returns the increase since `before`, or the full counts if `before` is from another incarnation.
    #[must_use]
    pub fn since(&self, before: Option<&Self>) -> Self {
        let none = Self::default();
        let before = before.filter(|before| before.incarnation == self.incarnation).unwrap_or(&none);
        Self {
            repaired_blocks: self.repaired_blocks.saturating_sub(before.repaired_blocks),
            unreadable_blocks: self.unreadable_blocks.saturating_sub(before.unreadable_blocks),
            scrub_bad_blocks: self.scrub_bad_blocks.saturating_sub(before.scrub_bad_blocks),
            scrub_mismatches: self.scrub_mismatches.saturating_sub(before.scrub_mismatches),
            ..*self
        }
    }

    /// Returns whether any counter is non-zero.
    pub const fn any(&self) -> bool {
        self.repaired_blocks + self.unreadable_blocks + self.scrub_bad_blocks + self.scrub_mismatches > 0
    }

    /// Returns whether data was lost or replicas diverged.
    pub const fn is_critical(&self) -> bool {
        self.unreadable_blocks + self.scrub_mismatches > 0
    }

    /// Describes the faults, as the end of a sentence about the device.
    pub fn describe(&self) -> String {
        let of = |count: u64, what: &str| (count > 0).then(|| format!("{count} {what}"));
        let counters = [
            of(
                self.unreadable_blocks,
                "reads of blocks that are unreadable on every replica: their data is lost until it is rewritten",
            ),
            of(
                self.scrub_mismatches,
                "replicas differed despite valid checksums, and were overwritten from the primary",
            ),
            of(self.repaired_blocks, "unreadable blocks were repaired from another replica"),
            of(self.scrub_bad_blocks, "unreadable blocks found by scrubbing the PGs for which it is the primary"),
        ];
        counters.into_iter().flatten().collect::<Vec<_>>().join("; ")
    }
}
