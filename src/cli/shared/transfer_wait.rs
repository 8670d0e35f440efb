//! `--wait` for work that the cluster runs on its own: backup jobs, pairing and replication.
//!
//! The wait only polls, so a change of the MDM leader, a timeout or Ctrl-C does not affect the work.

use std::{
    ops::ControlFlow,
    time::{Duration, Instant},
};

use pflex_proto::pb::TransferProgress;

use crate::{
    base::{
        error::{Exit, Failure},
        signals::Signals,
        units::format_size,
    },
    terminal::progress::{Progress, Unit},
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How often progress is printed when there is no terminal for a bar.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// A wait without a time limit still ends when the MDMs have been unreachable for this long.
const MAX_OUTAGE: Duration = Duration::from_secs(300);

/// The state of unfinished work.
#[derive(Default)]
pub(crate) struct Pending {
    pub(crate) state: &'static str,
    pub(crate) progress: Option<TransferProgress>,
    pub(crate) problem: String,
}

/// Describes a wait for its messages.
pub(crate) struct Wait<'a> {
    /// The action and its object, like "backup job 7".
    pub(crate) what: &'a str,
    /// The label of the progress bar.
    pub(crate) verb: &'static str,
    /// The command that shows the work's state, without `pflex`.
    pub(crate) follow: &'a str,
    pub(crate) limit: Option<Duration>,
}

impl Wait<'_> {
    /// Calls `poll` until it returns a result, or fails for another reason than an unreachable MDM leader.
    pub(crate) async fn until<T>(
        &self,
        poll: impl AsyncFn() -> Result<ControlFlow<T, Pending>, Failure>,
    ) -> Result<T, Failure> {
        let mut signals = Signals::listen()?;
        let mut last = Pending { state: "unfinished", ..Pending::default() };
        let polling = tokio::time::timeout(self.limit.unwrap_or(Duration::MAX), self.poll(&poll, &mut last));
        let ended = signals.interrupt(async { Ok(polling.await) }).await;
        let failure = match ended {
            Ok(Ok(outcome)) => return outcome,
            Ok(Err(_)) => Failure::new(Exit::TimedOut, format!("{}: timed out while {}", self.what, last.describe())),
            Err(_) => Failure::new(Exit::Failed, format!("{}: the wait was interrupted", self.what)),
        };
        Err(failure.remedy(format!("the cluster continues; follow it with `pflex {}`", self.follow)))
    }

    async fn poll<T>(
        &self,
        poll: &impl AsyncFn() -> Result<ControlFlow<T, Pending>, Failure>,
        last: &mut Pending,
    ) -> Result<T, Failure> {
        let mut bar = Progress::new(self.verb, Unit::Bytes);
        let mut answered_at = Instant::now();
        let mut reported_at = Instant::now();
        loop {
            match poll().await {
                Ok(ControlFlow::Break(result)) => return Ok(result),
                Ok(ControlFlow::Continue(pending)) => {
                    // A new MDM leader knows no progress until the worker's next report.
                    *last = Pending { progress: pending.progress.or(last.progress), ..pending };
                    answered_at = Instant::now();
                }
                Err(failure) if is_outage(&failure) && answered_at.elapsed() < MAX_OUTAGE => {
                    last.problem = "no MDM leader answers".to_owned();
                }
                Err(failure) => return Err(failure),
            }
            if bar.is_visible() {
                let progress = last.progress.unwrap_or_default();
                bar.set(progress.done_bytes, progress.total_bytes);
                bar.describe(&[last.state.to_owned()], std::slice::from_ref(&last.problem));
            } else if reported_at.elapsed() >= REPORT_INTERVAL {
                reported_at = Instant::now();
                eprintln!("{}: {}", self.what, last.describe());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl Pending {
    fn describe(&self) -> String {
        let progress = self.progress.map(|progress| format!(", {}", describe_progress(progress))).unwrap_or_default();
        let problem = if self.problem.is_empty() { String::new() } else { format!(" ({})", self.problem) };
        format!("{}{progress}{problem}", self.state)
    }
}

/// Formats the amount done, and the total and the rate as far as they are known.
pub(crate) fn describe_progress(
    TransferProgress { done_bytes, total_bytes, bytes_per_second }: TransferProgress,
) -> String {
    let total = total_bytes.filter(|total| *total >= done_bytes).map(|total| format!(" of {}", format_size(total)));
    let rate = (bytes_per_second > 0).then(|| format!(" at {}/s", format_size(bytes_per_second)));
    format!("{}{}{}", format_size(done_bytes), total.unwrap_or_default(), rate.unwrap_or_default())
}

fn is_outage(failure: &Failure) -> bool {
    matches!(failure.exit(), Exit::Unreachable | Exit::TimedOut)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const WAIT: Wait<'_> = Wait { what: "backup job 7", verb: "backup", follow: "backup job show 7", limit: None };

    #[tokio::test]
    async fn a_wait_outlasts_an_election_but_not_other_errors() {
        for (exit, expected) in [(Exit::Unreachable, Ok(2)), (Exit::NotFound, Err(Exit::NotFound))] {
            let polls = Cell::new(0);
            let poll = async || match polls.replace(polls.get() + 1) {
                0 => Ok(ControlFlow::Continue(Pending::default())),
                1 => Err(Failure::new(exit, "no answer")),
                polls => Ok(ControlFlow::Break(polls)),
            };
            assert_eq!(WAIT.until(poll).await.map_err(|failure| failure.exit()), expected);
        }
    }

    #[tokio::test]
    async fn a_timeout_reports_the_last_state_and_how_to_follow_the_work() {
        let progress = Some(TransferProgress { done_bytes: 1 << 20, total_bytes: Some(1 << 30), bytes_per_second: 0 });
        let poll =
            async || Ok(ControlFlow::<(), _>::Continue(Pending { state: "running", progress, problem: "slow".into() }));
        let failure = Wait { limit: Some(Duration::from_millis(1)), ..WAIT }.until(poll).await.unwrap_err();
        assert_eq!(failure.exit(), Exit::TimedOut);
        assert_eq!(
            failure.to_string(),
            "backup job 7: timed out while running, 1 MiB of 1 GiB (slow); the cluster continues; follow it with \
             `pflex backup job show 7`"
        );
    }
}
