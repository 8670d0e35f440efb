//! Runs compression and hashing off the async runtime, at normal or at a lower thread priority.

use std::num::NonZeroUsize;
use std::sync::LazyLock;

use tokio::runtime::{Builder, Runtime};
use tracing::debug;

/// Such a thread gets a third of a normal one's processor time. The lowest priority would starve it on a busy host.
const NICENESS: i32 = 5;

/// Threads of their own, because an unprivileged thread cannot raise its priority again. They start on demand and end
/// when idle. Only the runtime's blocking pool is used.
static BACKGROUND: LazyLock<Runtime> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    let mut builder = Builder::new_current_thread();
    builder.max_blocking_threads(cores).thread_name("transfer-low").on_thread_start(|| {
        // Linux applies this to the one thread, not to the process.
        if let Err(error) = rustix::process::nice(NICENESS) {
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
    async fn only_the_background_threads_have_a_lower_priority() {
        let priority = || rustix::process::getpriority_process(Some(rustix::thread::gettid())).unwrap();
        let normal = priority();
        assert_eq!(spawn(true, priority).await.unwrap(), (normal + NICENESS).min(19));
        assert_eq!((spawn(false, priority).await.unwrap(), priority()), (normal, normal));
    }
}
