//! Detects the components whose wall clock differs from that of the majority. Pure.
//!
//! Data safety never depends on a wall clock: log time follows the leader's monotonic clock (safety rule S17), and
//! leases and timeouts are monotonic (S6). But logs and events show wall-clock times, so a large skew deserves a
//! warning. Skew is measured from the timestamps in health reports. Network delay makes a clock appear behind, never
//! ahead, so the fastest of the last [`SAMPLES`] reports is used.
//!
//! All samples are relative to the leader's clock, which may itself be the wrong one. So each component, the leader
//! included, is compared with the median.

use std::collections::VecDeque;

/// Number of health reports used to estimate a component's clock skew, so that a delayed one has no effect.
const SAMPLES: usize = 3;
/// Hysteresis: a clock skew warning clears once the skew is within this many quarters of the tolerance.
const CLEAR_THRESHOLD_QUARTERS: u64 = 3;

/// The apparent clock skew of a component's latest reports, in milliseconds; positive if ahead of the leader.
#[derive(Clone, Debug, Default)]
pub(super) struct ClockSamples(VecDeque<i64>);

impl ClockSamples {
    /// Records a health report with the sender's clock at `theirs` that arrived at the leader's time `ours`.
    pub(super) fn record(&mut self, theirs: u64, ours: u64) {
        let ahead = i128::from(theirs) - i128::from(ours);
        if self.0.len() == SAMPLES {
            self.0.pop_front();
        }
        let ahead = i64::try_from(ahead).unwrap_or(if ahead > 0 { i64::MAX } else { i64::MIN });
        self.0.push_back(ahead);
    }

    /// Returns the samples of the leader itself.
    pub(super) fn of_leader() -> Self {
        Self([0; SAMPLES].into())
    }

    /// Returns how far the clock is ahead of the leader's; `None` until delay is ruled out as the cause of a skew.
    pub(super) fn estimate(&self, tolerance_ms: u64) -> Option<i64> {
        let ahead = self.0.iter().copied().max()?;
        (ahead > 0 || ahead.unsigned_abs() <= tolerance_ms || self.0.len() == SAMPLES).then_some(ahead)
    }

    /// Compares the component's skew from `reference` with the last recorded value, `recorded`. Returns `Some(Some(ms))` for a new
    /// skew, `Some(None)` if the clock is correct again, and `None` if nothing changed. A tolerance of 0 disables the
    /// check.
    pub(super) fn skew_change(&self, reference: i64, tolerance_ms: u64, recorded: Option<i64>) -> Option<Option<i64>> {
        if tolerance_ms == 0 {
            return recorded.map(|_| None);
        }
        let ahead = self.0.iter().copied().max()?.saturating_sub(reference);
        let skew = ahead.unsigned_abs();
        let is_sure = ahead > 0 || self.0.len() == SAMPLES;
        if skew > tolerance_ms && is_sure {
            let already_reported = recorded.is_some_and(|recorded| recorded.signum() == ahead.signum());
            return (!already_reported).then_some(Some(ahead));
        }
        let is_correct = skew <= tolerance_ms.saturating_mul(CLEAR_THRESHOLD_QUARTERS) / 4 && self.0.len() == SAMPLES;
        (is_correct && recorded.is_some()).then_some(None)
    }
}

/// Returns how far the majority's clocks are ahead of the leader's, given the estimates of all running components and
/// the leader. Without a majority the leader's clock counts. `None` while missing estimates could change the result.
pub(super) fn majority_clock(estimates: &[Option<i64>], tolerance_ms: u64) -> Option<i64> {
    let median = |missing: i64| {
        let mut sorted: Vec<i64> = estimates.iter().map(|ahead| ahead.unwrap_or(missing)).collect();
        sorted.sort_unstable();
        let upper = *sorted.get(sorted.len() / 2)?;
        Some(0.clamp(sorted[(sorted.len() - 1) / 2], upper))
    };
    let low = median(i64::MIN)?;
    let high = median(i64::MAX)?;
    (low.abs_diff(high) <= tolerance_ms).then_some(0.clamp(low, high))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOLERANCE: u64 = 2_000;
    const NOW: u64 = 1_700_000_000_000;

    /// Feeds health reports to the clock skew detector in order and returns its result after each.
    fn skew_changes(reports: &[i64]) -> Vec<Option<Option<i64>>> {
        let mut samples = ClockSamples::default();
        let mut recorded = None;
        let record = |ahead: &i64| {
            samples.record(NOW.checked_add_signed(*ahead).unwrap(), NOW);
            let change = samples.skew_change(0, TOLERANCE, recorded);
            recorded = change.unwrap_or(recorded);
            change
        };
        reports.iter().map(record).collect()
    }

    #[test]
    fn a_clock_that_is_ahead_is_reported_immediately_and_once() {
        let ahead = Some(Some(5_000));
        assert_eq!(skew_changes(&[0, 5_000, 5_100, 5_200]), [None, ahead, None, None]);
        assert_eq!(skew_changes(&[3_600_000])[0], Some(Some(3_600_000)));
        assert_eq!(skew_changes(&[2_000, 1_999, -2_000, 0]), [None; 4], "within the tolerance");
    }

    #[test]
    fn a_clock_that_is_behind_is_reported_once_delay_is_ruled_out() {
        assert_eq!(skew_changes(&[-9_000, 0, -9_000, -9_000, 0]), [None; 5], "single reports were late");
        assert_eq!(skew_changes(&[-9_000, -9_500, -8_999, -9_000]), [None, None, Some(Some(-8_999)), None]);
    }

    #[test]
    fn a_skew_warning_clears_after_three_reports_with_hysteresis() {
        let ahead = Some(Some(9_000));
        let cleared = Some(None);
        assert_eq!(skew_changes(&[9_000, 10, 10, 10, 10]), [ahead, None, None, cleared, None]);
        assert_eq!(skew_changes(&[9_000, 1_600, 1_900, 1_501, 1_500, 1_500]), [ahead, None, None, None, None, None]);
        assert_eq!(
            skew_changes(&[9_000, 0, 0, -9_000, -9_000, -9_000]),
            [ahead, None, None, cleared, None, Some(Some(-9_000))]
        );
    }

    #[test]
    fn the_majority_decides_and_a_tie_goes_to_the_leader() {
        let majority = |estimates: &[Option<i64>]| majority_clock(estimates, TOLERANCE);
        let leader = Some(0);
        let ahead = Some(9_000);
        let behind = Some(-9_000);
        assert_eq!(majority(&[leader, ahead, Some(9_100)]), ahead);
        assert_eq!(majority(&[leader, leader, behind, behind, behind]), behind);
        for tie in [&[leader, ahead][..], &[leader, None], &[leader, ahead, behind], &[leader, leader, ahead, None]] {
            assert_eq!(majority(tie), Some(0), "{tie:?}");
        }
        assert_eq!(majority(&[leader, ahead, None]), None, "either of the two may be wrong");
        assert_eq!(majority(&[leader, ahead, ahead, ahead, None]), ahead);
    }

    #[test]
    fn no_skew_is_reported_without_a_tolerance() {
        let mut samples = ClockSamples::default();
        samples.record(u64::MAX, 0);
        assert_eq!(samples.skew_change(0, 0, None), None);
        assert_eq!(samples.skew_change(0, 0, Some(7)), Some(None));
        assert_eq!(samples.skew_change(0, u64::MAX, Some(7)), None);
    }
}
