//! Starts the thread that runs one device's IO (its data thread).

use std::{
    cell::Cell,
    io,
    sync::{Arc, Mutex, Once},
    time::Duration,
};

use pflex_common::{clock::MonotonicTime, net::TlsContext};
use pflex_proto::ids::{ClusterId, Member, Revision};
use tokio::{
    runtime::{Builder, LocalOptions},
    sync::mpsc,
};

use super::Worker;
use crate::{
    store::{OpenReport, Store},
    worker::context::{
        commands::Report,
        handle::{DeviceCounters, DeviceHandle, MAX_COMMANDS},
    },
};

/// The inputs of a data thread: a device that has been opened and registered.
pub(crate) struct WorkerConfig {
    pub(crate) cluster: ClusterId,
    pub(crate) own: Member,
    pub(crate) store: Store,
    pub(crate) opened: OpenReport,
    /// When the device was opened. Leases granted before then are unknown, and must be waited out (safety rule S6).
    pub(crate) opened_at: MonotonicTime,
    /// The first cluster map revision that includes this device's registration with the MDM.
    pub(crate) registered: Revision,
    /// How long the device keeps its replica of a PG that was placed elsewhere, before deleting it.
    pub(crate) stale_replica_grace: Duration,
    /// How long garbage is kept in a cluster that was restored from a backup.
    pub(crate) restore_grace: Duration,
    /// How long the device's data thread busy-polls for the next event before it sleeps.
    pub(crate) busy_poll: Duration,
    /// The least score at which a layer of a coded pool is sealed.
    pub(crate) seal_age: Duration,
    pub(crate) tls: TlsContext,
    pub(crate) reports: mpsc::Sender<Report>,
}

/// Aborts the process if the data thread panics. Its PGs would be left in an inconsistent state while heartbeats
/// continue, so the failure would go unnoticed. After the abort the MDM fails the PGs over, and a restart recovers from
/// the journal.
///
/// A hook, because unwinding would first wait for the IO of a disk that may hang, and tokio hides the panics of tasks.
fn abort_on_panic() {
    thread_local!(static IS_DATA_THREAD: Cell<bool> = const { Cell::new(false) });
    static HOOK: Once = Once::new();
    IS_DATA_THREAD.set(true);
    HOOK.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if !IS_DATA_THREAD.get() {
                return print(panic);
            }
            tracing::error!("a data thread panicked; aborting the process");
            pflex_common::telemetry::logs::flush();
            print(panic);
            std::process::abort();
        }));
    });
}

/// Starts the thread. It ends with `Command::Stop` or when the handle and all its clones are gone.
///
/// # Errors
/// If the thread or its runtime cannot be created.
pub(crate) fn spawn(mut config: WorkerConfig) -> io::Result<DeviceHandle> {
    let (commands, receiver) = mpsc::channel(MAX_COMMANDS);
    let counters = Arc::new(DeviceCounters::new(config.store.meter()));
    counters.metadata.publish(&config.store);
    let own = config.own;
    let for_thread = Arc::clone(&counters);
    let (started, outcome) = std::sync::mpsc::sync_channel(1);
    let thread = std::thread::Builder::new().name(format!("pflex-dev{}", own.device)).spawn(move || {
        abort_on_panic();
        let runtime = match Builder::new_current_thread().enable_all().build_local(LocalOptions::default()) {
            Ok(runtime) => runtime,
            Err(error) => return drop(started.send(Err(error))),
        };
        drop(started.send(Ok(())));
        // Run as a task, not as the runtime's main future, because each wake-up of that would cost a poll of the
        // sockets.
        let worker = runtime.spawn_local(async move {
            if let Err(error) = config.store.use_uring() {
                tracing::info!(
                    device = %own.device, %error,
                    "io_uring is not available; using a thread pool for disk IO"
                );
            }
            Worker::new(config, for_thread, receiver).run().await;
        });
        runtime.block_on(worker).expect("the data thread's event loop does not panic");
    })?;
    outcome.recv().map_err(io::Error::other)??;
    Ok(DeviceHandle { own, counters, commands, thread: Arc::new(Mutex::new(Some(thread))) })
}

#[cfg(test)]
mod tests {
    use std::{env, os::unix::process::ExitStatusExt, process::Command};

    #[tokio::test]
    async fn a_panic_in_any_task_of_a_data_thread_aborts() {
        if env::var_os("PFLEX_TEST_PANIC").is_some() {
            rustix::process::set_dumpable_behavior(rustix::process::DumpableBehavior::NotDumpable).unwrap();
            super::abort_on_panic();
            return drop(tokio::spawn(async { panic!("planted") }).await);
        }
        let mut child = Command::new(env::current_exe().unwrap());
        child.arg("a_panic_in_any_task_of_a_data_thread_aborts").env("PFLEX_TEST_PANIC", "1");
        assert_eq!(child.output().unwrap().status.signal(), Some(libc::SIGABRT));
    }
}
