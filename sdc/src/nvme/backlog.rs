//! Bounds how long a controller's commands wait for a limit or for memory.
//!
//! Linux resets a controller when one command has taken 30 s, which pauses all the host's volumes. Deep queues reach
//! that under ordinary limits. So commands that have not started are returned in time, with a path error. Linux queues
//! them again with a new timeout, and does not count that as a retry.

use std::time::Duration;

use tokio::{sync::Notify, time::sleep};

use super::protocol::command::Status;

/// Leaves a command time to run, including its 10 s of waiting for space in a full pool.
const MAX_WAIT: Duration = Duration::from_secs(15);

/// The commands of one controller that wait to start.
#[derive(Default)]
pub(super) struct Backlog {
    returned: Notify,
}

impl Backlog {
    /// Waits for `admission`, which must be cancel-safe.
    pub(super) async fn wait<T>(&self, admission: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
        tokio::select! {
            biased;
            admitted = admission => return admitted,
            () = self.returned.notified() => {}
            // Returning only the oldest commands would put them behind newer ones each time, and starve them.
            () = sleep(MAX_WAIT) => self.return_all(),
        }
        Err(Status::INTERNAL_PATH_ERROR)
    }

    /// Returns all waiting commands to the host.
    pub(super) fn return_all(&self) {
        self.returned.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt as _, stream::FuturesUnordered};
    use pflex_common::map::Limits;
    use tokio::time::Instant;

    use super::*;
    use crate::engine::throttle::{Throttle, token_bucket_fair_queue::Cost};

    #[tokio::test(start_paused = true)]
    async fn under_a_constant_overload_no_command_times_out_or_starves() {
        const DEPTH: u64 = 100;
        let backlog = Backlog::default();
        let throttle = Throttle::new();
        let started = Instant::now();
        throttle.set(Limits { iops: 1, bandwidth: 0 });
        let lane = throttle.open_lane();
        let submit = async |first_sent: Instant| {
            let sent = Instant::now();
            let admission = async {
                throttle.admit(lane, Cost { operations: 1, bytes: 0 }).await;
                Ok(())
            };
            let outcome = backlog.wait(admission).await;
            assert!(sent.elapsed() < Duration::from_secs(20), "the host would reset the controller");
            (first_sent, outcome)
        };
        let mut running: FuturesUnordered<_> = (0..DEPTH).map(|_| submit(started)).collect();
        let mut completed = 0;
        while completed < 10 * DEPTH {
            let (first_sent, outcome) = running.next().await.unwrap();
            assert!(first_sent.elapsed().as_secs() <= 2 * DEPTH, "a command starves");
            completed += u64::from(outcome.is_ok());
            running.push(submit(if outcome.is_ok() { Instant::now() } else { first_sent }));
        }
        assert!(started.elapsed().as_secs().abs_diff(completed) <= 2, "returned commands must not use up the limit");
        assert!(throttle.total_delay().as_secs() > completed * DEPTH * 9 / 10, "their waits must be counted");
    }
}
