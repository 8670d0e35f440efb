//! Progress bars on stderr. They are drawn only on a terminal, and erased when dropped.
//!
//! A bar is redrawn only when its owner updates it. A timer would keep erasing the password prompt of
//! `pflex volume export | ssh`.

use std::{
    fmt, io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressFinish, ProgressState, ProgressStyle};
use pflex_common::display::escape;
use rustix::{
    fs::{FlockOperation, fcntl_lock},
    io::Errno,
};

use crate::base::units::{format_duration, format_size};

const REDRAW_INTERVAL: Duration = Duration::from_millis(200);
/// The first replies arrive in a burst, so an earlier rate would be far too high.
const RATE_DELAY: Duration = Duration::from_secs(1);

/// What a progress bar counts.
#[derive(Clone, Copy)]
pub(crate) enum Unit {
    Bytes,
    /// Objects, named in the plural.
    Count(&'static str),
}

pub(crate) struct Progress {
    bar: ProgressBar,
    unit: Unit,
    /// In bytes per second; shared with the bar's style.
    copy_rate: Arc<AtomicU64>,
    is_started: bool,
    updated_at: Option<Instant>,
}

impl Progress {
    /// Creates a bar, which appears with the first [`Self::set`].
    pub(crate) fn new(verb: &'static str, unit: Unit) -> Self {
        let copy_rate = Arc::default();
        let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr())
            .with_style(style(unit, false, &copy_rate))
            .with_prefix(verb)
            .with_finish(ProgressFinish::AndClear);
        Self { bar, unit, copy_rate, is_started: false, updated_at: None }
    }

    /// Whether the bar is drawn. If not, callers skip the requests that only the bar needs.
    pub(crate) fn is_visible(&self) -> bool {
        !self.bar.is_hidden()
    }

    /// Shows the amount done. A total below that amount was a wrong estimate and is left out.
    pub(crate) fn set(&mut self, done: u64, total: Option<u64>) {
        if !self.is_visible() || self.updated_at.is_some_and(|at| at.elapsed() < REDRAW_INTERVAL) {
            return;
        }
        self.updated_at = Some(Instant::now());
        if !self.is_started && !claim_terminal() {
            return;
        }
        let total = total.filter(|total| *total > 0 && *total >= done);
        if total.is_some() != self.bar.length().is_some() {
            self.bar.set_style(style(self.unit, total.is_some(), &self.copy_rate));
        }
        match total {
            Some(total) => self.bar.update(|state| {
                state.set_len(total);
                state.set_pos(done);
            }),
            None => {
                self.bar.set_position(done);
                self.bar.unset_length();
            }
        }
        if !std::mem::replace(&mut self.is_started, true) {
            // Work that was done before this command started must not count toward the rate.
            self.bar.reset_eta();
        }
    }

    /// Sets the rate for a bar that counts objects, which cannot measure bytes itself. A rate of 0 is left out.
    pub(crate) fn set_copy_rate(&self, bytes_per_second: u64) {
        self.copy_rate.store(bytes_per_second, Ordering::Relaxed);
    }

    /// Shows `details` after the figures, and each reason why the work is blocked on a line below the bar.
    pub(crate) fn describe(&self, details: &[String], blockers: &[String]) {
        if !self.is_started {
            return;
        }
        let details = details.iter().map(|detail| format!(", {}", escape::line(detail)));
        let blockers = blockers.iter().filter(|why| !why.is_empty()).map(|why| format!("\n  {}", escape::line(why)));
        self.bar.set_message(details.chain(blockers).collect::<String>());
    }
}

/// Returns false while another process draws bars on this terminal, as in `pflex volume export | pflex volume import`.
/// The lock lasts until exit. It is a POSIX lock, because a pipeline shares the open file that `flock` would lock.
fn claim_terminal() -> bool {
    !matches!(fcntl_lock(io::stderr(), FlockOperation::NonBlockingLockExclusive), Err(Errno::AGAIN | Errno::ACCESS))
}

fn style(unit: Unit, has_total: bool, copy_rate: &Arc<AtomicU64>) -> ProgressStyle {
    let copy_rate = Arc::clone(copy_rate);
    let template = if has_total { "{prefix} [{bar:16}] {figures}{msg}" } else { "{prefix}: {figures}{msg}" };
    let write_figures = move |state: &ProgressState, line: &mut dyn fmt::Write| {
        let rate = if state.elapsed() < RATE_DELAY { 0.0 } else { state.per_sec() };
        let _ = line.write_str(&figures(unit, state.pos(), state.len(), rate, copy_rate.load(Ordering::Relaxed)));
    };
    ProgressStyle::with_template(template)
        .expect("both templates are valid")
        .progress_chars("=> ")
        .with_key("figures", write_figures)
}

/// Formats the amounts, the rate and the time left, each as far as it is known.
fn figures(unit: Unit, done: u64, total: Option<u64>, per_second: f64, copy_rate: u64) -> String {
    let percent = |total: u64| u128::from(done) * 100 / u128::from(total.max(1));
    let mut parts = vec![match (unit, total) {
        (Unit::Bytes, Some(total)) => format!("{}% {} of {}", percent(total), format_size(done), format_size(total)),
        (Unit::Bytes, None) => format_size(done),
        (Unit::Count(noun), Some(total)) => format!("{}% {done} of {total} {noun}", percent(total)),
        (Unit::Count(noun), None) => format!("{done} {noun}"),
    }];
    if copy_rate > 0 {
        parts.push(format!("{}/s", format_size(copy_rate)));
    }
    if per_second.is_normal() {
        if matches!(unit, Unit::Bytes) {
            parts.push(format!("{}/s", format_size(per_second as u64)));
        }
        // The rate of stalled work decays toward zero; an estimate that overflows 32 bits is meaningless.
        let seconds = total.map(|total| (total.saturating_sub(done) as f64 / per_second).ceil() as u64);
        if let Some(seconds) = seconds.filter(|seconds| (1..u32::MAX.into()).contains(seconds)) {
            parts.push(format!("{} left", format_duration(Duration::from_secs(seconds))));
        }
    }
    parts.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn figures_show_the_share_the_rate_and_the_time_left() {
        let rate = (8 * MIB) as f64;
        assert_eq!(
            figures(Unit::Bytes, 32 * MIB, Some(128 * MIB), rate, 0),
            "25% 32 MiB of 128 MiB, 8 MiB/s, 12 s left"
        );
        assert_eq!(figures(Unit::Count("PGs"), 10, Some(40), 0.1, 0), "25% 10 of 40 PGs, 5m left");
        assert_eq!(figures(Unit::Count("PGs"), 10, Some(40), 0.1, MIB), "25% 10 of 40 PGs, 1 MiB/s, 5m left");
    }

    #[test]
    fn unknown_figures_are_left_out() {
        assert_eq!(figures(Unit::Bytes, 32 * MIB, None, MIB as f64, 0), "32 MiB, 1 MiB/s");
        for rate in [0.0, f64::NAN, f64::INFINITY] {
            assert_eq!(figures(Unit::Bytes, 0, Some(MIB), rate, 0), "0% 0 B of 1 MiB");
        }
        assert_eq!(figures(Unit::Bytes, 0, Some(MIB), 1e-30, 0), "0% 0 B of 1 MiB, 0 B/s");
    }
}
