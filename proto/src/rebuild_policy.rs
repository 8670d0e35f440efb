//! A pool's rebuild policy: the resync rate, and the spare space reserved for rebuilds. The operator sets it, the MDM
//! stores it, and each device enforces it locally.

use crate::{pb, pg_config::MalformedMessage};

crate::spelled! {
    /// When the resync rate limit applies. The command line has these words.
    #[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
    pub enum RebuildMode {
        /// The rate limit never applies: resync runs at full speed.
        Unlimited = "unlimited",
        /// The resync rate limit always applies.
        Limit = "limit",
        /// Resync yields to applications: by measured contention, or by the operator's limits while they have IO.
        #[default]
        FavorAppIo = "favor-app-io",
    }
}

impl RebuildMode {
    /// Returns the rebuild throttling mode's number in stored formats and in protobuf.
    pub const fn number(self) -> u32 {
        match self {
            Self::Unlimited => 1,
            Self::Limit => 2,
            Self::FavorAppIo => 3,
        }
    }

    /// Returns the rebuild throttling mode with this stored number; the inverse of [`Self::number`].
    pub const fn from_number(number: u32) -> Option<Self> {
        match number {
            1 => Some(Self::Unlimited),
            2 => Some(Self::Limit),
            3 => Some(Self::FavorAppIo),
            _ => None,
        }
    }
}

/// A pool's rebuild policy. The limits apply to each source device, so a target that is resynced from several devices
/// receives their sum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RebuildPolicy {
    /// When the resync limits apply.
    pub mode: RebuildMode,
    /// Maximum resync bytes per second that a device sends; 0 means unlimited.
    pub bytes_per_second: u64,
    /// Maximum chunks that a device resyncs concurrently, across all its PGs.
    pub concurrency: u32,
    /// Whether the operator has paused replica resync in the pool.
    pub paused: bool,
    /// The percentage of each device that is reserved for rebuilding replicas; client writes cannot use it.
    pub spare_percent: u32,
}

impl RebuildPolicy {
    /// Upper limit of `concurrency`, the number of chunks that a device resyncs at once.
    pub const MAX_CONCURRENCY: u32 = 64;
    /// Upper limit of `spare_percent`, the share of capacity reserved for rebuilds.
    pub const MAX_SPARE_PERCENT: u32 = 50;
    /// The lowest rate limit: at less, copying one chunk could exceed the timeouts that wait for it.
    pub const MIN_BYTES_PER_SECOND: u64 = 1 << 20;

    /// Returns whether resync is paced by measured contention: under `favor-app-io`, unless the operator has changed
    /// a limit.
    pub fn is_adaptive(&self) -> bool {
        let Self { mode, bytes_per_second, concurrency, .. } = Self::default();
        (self.mode, self.bytes_per_second, self.concurrency) == (mode, bytes_per_second, concurrency)
    }
}

impl Default for RebuildPolicy {
    fn default() -> Self {
        Self {
            mode: RebuildMode::FavorAppIo,
            bytes_per_second: 32 << 20,
            concurrency: 1,
            paused: false,
            spare_percent: 10,
        }
    }
}

impl TryFrom<i32> for RebuildMode {
    type Error = MalformedMessage;

    fn try_from(mode: i32) -> Result<Self, MalformedMessage> {
        let number = u32::try_from(mode).unwrap_or(u32::MAX);
        Self::from_number(number).ok_or(MalformedMessage::Value { field: "rebuild.mode", value: number.into() })
    }
}

impl From<RebuildPolicy> for pb::RebuildPolicy {
    fn from(policy: RebuildPolicy) -> Self {
        let RebuildPolicy { mode, bytes_per_second, concurrency, paused, spare_percent } = policy;
        Self { mode: mode.number() as i32, bytes_per_second, concurrency, paused, spare_percent }
    }
}

impl TryFrom<pb::RebuildPolicy> for RebuildPolicy {
    type Error = MalformedMessage;

    fn try_from(policy: pb::RebuildPolicy) -> Result<Self, MalformedMessage> {
        let pb::RebuildPolicy { mode, bytes_per_second, concurrency, paused, spare_percent } = policy;
        Ok(Self { mode: mode.try_into()?, bytes_per_second, concurrency: concurrency.max(1), paused, spare_percent })
    }
}
