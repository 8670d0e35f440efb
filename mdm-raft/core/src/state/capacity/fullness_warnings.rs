//! The fullness stages of a pool, and their messages. `pool` computes how full a pool is.

use pflex_base::display::size::format_size;

use crate::state::{
    PoolHeadroom, feature,
    model::{Fullness, FullnessWarning, Pool, Setting, Thresholds},
};

/// Hysteresis: usage must fall this many percentage points below a threshold before the level drops, so that it does
/// not flap.
const HYSTERESIS_PERCENT: u32 = 2;

impl feature::Capacity {
    /// Returns the thresholds in effect for a pool whose own are `own`.
    pub fn effective_thresholds(&self, own: Thresholds) -> Thresholds {
        let or_setting = |own, setting| match own {
            0 => u32::try_from(self.settings().get(setting)).unwrap_or(100),
            own => own,
        };
        Thresholds {
            filling: or_setting(own.filling, Setting::PoolFilling),
            nearly_full: or_setting(own.nearly_full, Setting::PoolNearlyFull),
        }
    }

    /// Returns the pool's fullness level given the space `left`, or `None` if it is below all thresholds.
    pub fn fullness_warning(&self, pool: &Pool, left: PoolHeadroom) -> Option<FullnessWarning> {
        let PoolHeadroom { device, percent, writable } = left;
        let thresholds = self.effective_thresholds(pool.thresholds);
        let stage = |percent: u32| match percent {
            percent if percent >= 100 => Some(Fullness::Full),
            percent if percent >= thresholds.nearly_full => Some(Fullness::NearlyFull),
            percent if percent >= thresholds.filling => Some(Fullness::Filling),
            _ => None,
        };
        let known = pool.fullness.map(|filling| filling.stage);
        let now = stage(percent);
        // Lower a pool's fullness warning only if it would still be lower with `HYSTERESIS_PERCENT` more usage.
        let stage = if now < known { stage(percent + HYSTERESIS_PERCENT).min(known) } else { now }?;
        Some(FullnessWarning { stage, percent, device, writable })
    }
}

impl FullnessWarning {
    /// Returns the warning about the pool's fullness, as a sentence for operators.
    pub fn describe(&self) -> String {
        let Self { stage, percent, device, writable } = self;
        let help = "add devices, delete volumes or snapshots, or run fstrim on the clients";
        let left = format_size(writable.get());
        match stage {
            Fullness::Filling | Fullness::NearlyFull => {
                format!(
                    "it is {percent} % full: {left} can be written before device {device} runs out of space; {help}"
                )
            }
            Fullness::Full => {
                format!(
                    "it is full: device {device} is out of space, so writes that need new space wait and then \
                         fail; {help}"
                )
            }
        }
    }
}
