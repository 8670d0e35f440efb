//! Runs compression and hashing off the async runtime, at normal or at the lowest thread priority.

use std::num::NonZeroUsize;
use std::sync::LazyLock;

use tokio::runtime::{Builder, Runtime};
use tracing::debug;

const LOWEST_PRIORITY: i32 = 19;

/// Threads of their own, because an unprivileged thread cannot raise its priority again. They start on demand and end
/// when idle. Only the runtime's blocking pool is used.
static BACKGROUND: LazyLock<Runtime> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    let mut builder = Builder::new_current_thread();
    builder.max_blocking_threads(cores.div_ceil(4)).thread_name("transfer-low").on_thread_start(|| {
        // Linux applies this to the one thread, not to the process.
        if let Err(error) = rustix::process::setpriority_process(Some(rustix::thread::gettid()), LOWEST_PRIORITY) {
            debug!(%error, "cannot lower the priority of a transfer thread");
        }
    });
    builder.build().expect("a runtime without drivers allocates no OS resources")
});

/// Starts `work` on a blocking thread.
pub(super) fn spawn<T: Send + 'static>(
    is_low_priority: bool,
    work: impl FnOnce() -> T + Send + 'static,
) -> tokio::task::JoinHandle<T> {
    if is_low_priority { BACKGROUND.spawn_blocking(work) } else { tokio::task::spawn_blocking(work) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_background_threads_have_the_lowest_priority() {
        let priority = || rustix::process::getpriority_process(Some(rustix::thread::gettid())).unwrap();
        let normal = priority();
        assert_eq!(spawn(true, priority).await.unwrap(), LOWEST_PRIORITY);
        assert_eq!((spawn(false, priority).await.unwrap(), priority()), (normal, normal));
    }
}
