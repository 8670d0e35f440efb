//! Tells systemd that the daemon has started, is alive, and is stopping. Without `NOTIFY_SOCKET` nothing is sent.
//!
//! The watchdog is fed from the daemon's main runtime, so it fires when the process is frozen or that runtime is
//! deadlocked. It does not depend on `/health`: a restart fixes neither a failed disk nor a lost quorum.

use std::time::Duration;

use pflex_common::{readiness_signal, shutdown::Shutdown};
use sd_notify::NotifyState;

/// Pings per systemd watchdog period, so that two may be late.
const PINGS_PER_PERIOD: u32 = 3;

/// Reports readiness and shutdown to systemd, and feeds its watchdog until the runtime stops.
pub(super) async fn run(shutdown: Shutdown) {
    let phases = async {
        if shutdown.run_until_cancelled(readiness_signal::listening()).await.is_some() {
            send(NotifyState::Ready);
        }
        shutdown.cancelled().await;
        send(NotifyState::Stopping);
    };
    tokio::join!(phases, feed_watchdog());
}

async fn feed_watchdog() {
    let mut period_us = 0;
    if !sd_notify::watchdog_enabled(false, &mut period_us) {
        return;
    }
    loop {
        send(NotifyState::Watchdog);
        tokio::time::sleep(Duration::from_micros(period_us) / PINGS_PER_PERIOD).await;
    }
}

fn send(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(false, &[state]) {
        tracing::warn!(%error, "cannot notify the service manager (systemd), which may restart this daemon");
    }
}
