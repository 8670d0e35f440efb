//! A deliberate bug, with which the tests of the root package show that they would find a ghost write.
//!
//! Compiled only with the `planted-bugs` feature, which only dev-dependencies enable. The bug is active only while the
//! environment variable `PLANTED_SDC_BUG` is `no-fencing-between-paths`.

use std::{sync::LazyLock, time::Duration};

use super::protocol::command::Status;

/// Whether a gateway, like any other client, retries a command until it succeeds, and never asks if its host still waits.
pub(super) fn has_no_fencing() -> bool {
    static IS_ACTIVE: LazyLock<bool> =
        LazyLock::new(|| std::env::var("PLANTED_SDC_BUG").is_ok_and(|bug| bug == "no-fencing-between-paths"));
    *IS_ACTIVE
}

pub(super) async fn retry_path_errors<T, F: Future<Output = Result<T, Status>>>(
    attempt: impl Fn() -> F,
) -> Result<T, Status> {
    loop {
        match attempt().await {
            Err(status) if status == Status::PATH_IN_TRANSITION => {}
            outcome => return outcome,
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
