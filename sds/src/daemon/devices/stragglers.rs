//! Keeps one hung disk from holding up the work on a server's other disks.

use std::time::Duration;

use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::{task::JoinHandle, time::Instant};

/// Returns the results of `tasks`, in their order. Once one has succeeded, the others get `patience`; those that are
/// still running then go on unobserved, and have no result.
pub(super) async fn join_within<T>(
    tasks: Vec<JoinHandle<T>>,
    patience: Duration,
    has_succeeded: impl Fn(&T) -> bool,
) -> Vec<Option<T>> {
    let mut results: Vec<_> = tasks.iter().map(|_| None).collect();
    let mut running: FuturesUnordered<_> =
        tasks.into_iter().enumerate().map(|(index, task)| async move { (index, task.await) }).collect();
    let mut deadline = None;
    loop {
        let next = match deadline {
            Some(deadline) => tokio::time::timeout_at(deadline, running.next()).await.unwrap_or(None),
            None => running.next().await,
        };
        let Some((index, result)) = next else { return results };
        let result = result.expect("opening a device does not panic");
        if has_succeeded(&result) {
            deadline.get_or_insert_with(|| Instant::now() + patience);
        }
        results[index] = Some(result);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_patience_begins_with_the_first_success() {
        let task = |(seconds, is_ok)| {
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_secs(seconds)).await;
                is_ok
            })
        };
        let tasks = [(106, true), (1, false), (100, true), (104, true)].map(task).into();
        let results = join_within(tasks, Duration::from_secs(5), |is_ok| *is_ok).await;
        assert_eq!(results, [None, Some(false), Some(true), Some(true)]);
    }
}
