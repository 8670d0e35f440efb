//! Pool scrubs and disk fault counters.

use pflex_proto::ids::{Incarnation, LogTime};

use crate::state::model::Moment;

/// The latest scrub of a pool. A scrub reads every chunk on every replica and compares the replicas.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PoolScrub {
    /// The scrub's sequence number among the scrubs of its pool.
    pub pass: u64,
    /// When the scrub was requested.
    pub started: Moment,
    /// When the last device finished the pool's scrub; `None` while the scrub runs.
    pub ended: Option<Moment>,
    /// What the pool's scrub found; all zero while it runs.
    pub found: ScrubFindings,
}

/// What a scrub found.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ScrubFindings {
    /// Number of chunks whose replicas the scrub compared.
    pub chunks: u64,
    /// Number of blocks that the scrub could not read on some replica.
    pub bad_blocks: u64,
    /// Number of replicas that the scrub found to differ although their checksums were valid (invariant I4).
    pub mismatches: u64,
    /// Number of chunks in which the scrub found data that no replica can read.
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
    /// The device's incarnation (one run between restarts) that counted these disk faults.
    pub incarnation: Incarnation,
    /// The device's unreadable blocks that were repaired from another replica.
    pub repaired_blocks: u64,
    /// Those that its earlier incarnations repaired.
    pub repaired_earlier: u64,
    /// The device's count of reads of blocks that no replica could read.
    pub unreadable_blocks: u64,
    /// Blocks that this device's scrubs found unreadable on any replica.
    pub scrub_bad_blocks: u64,
    /// Replicas that this device's scrubs found to differ despite valid checksums (invariant I4).
    pub scrub_mismatches: u64,
    /// When the MDM recorded the device's disk fault counters.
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

    /// Returns whether any of the device's disk fault counters is non-zero.
    pub const fn any(&self) -> bool {
        self.repaired_blocks + self.unreadable_blocks + self.scrub_bad_blocks + self.scrub_mismatches > 0
    }

    /// Returns how many blocks of the device were ever repaired.
    pub const fn all_repaired(&self) -> u64 {
        self.repaired_earlier.saturating_add(self.repaired_blocks)
    }

    /// Returns whether the device's disk faults mean that data was lost or replicas diverged.
    pub const fn is_critical(&self) -> bool {
        self.unreadable_blocks + self.scrub_mismatches > 0
    }

    /// Describes the faults, as the end of a sentence about the device.
    pub fn describe(&self) -> String {
        let of = |count: u64, what: &str| (count > 0).then(|| format!("{count} {what}"));
        let counters = [
            of(
                self.unreadable_blocks,
                "reads of blocks that are unreadable on every replica in sync: their data is lost unless another \
                 replica returns with it, or it is rewritten",
            ),
            of(
                self.scrub_mismatches,
                "replicas or stripes differed despite valid checksums; see `pflex volume differences`",
            ),
            of(self.repaired_blocks, "unreadable blocks were repaired from another replica"),
            of(self.scrub_bad_blocks, "unreadable blocks found by scrubbing the PGs for which it is the primary"),
        ];
        counters.into_iter().flatten().collect::<Vec<_>>().join("; ")
    }
}
