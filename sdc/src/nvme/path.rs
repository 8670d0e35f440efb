//! Decides whether a controller may do its host's IO (safety rule S28).
//!
//! A controller starts as a standby. The first IO makes it *claim* the host, which fences every other controller at the
//! storage servers. Before and after that it *confirms* that the host still uses this controller, because a command may
//! have waited in a socket while the host sent it again elsewhere.

use std::{fmt, sync::Arc, time::Duration};

use pflex_proto::ids::SdcId;
use tokio::{
    sync::{Notify, watch},
    time::{sleep, timeout},
};
use tracing::{info, warn};

use super::protocol::{command::Status, log_pages::AnaState};

/// How long a controller refuses IO after it has lost its claim. Otherwise two controllers with queued commands would
/// take the claim from each other in turn.
const YIELD_TIME: Duration = Duration::from_millis(500);
/// How long a controller stays inaccessible after a failed claim, so that the host tries another gateway.
const RETRY_TIME: Duration = Duration::from_secs(2);
/// How long a stopping gateway waits for the host to take notice, and then for its running IO.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(1);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(4);

/// The right to do a host's IO.
pub(crate) trait Claim {
    /// Completes when the claim has ended. Running requests then fail at their next attempt.
    fn lost(&self) -> impl Future<Output = ()> + Send;
}

enum State<C> {
    /// IO waits, and starts a claim.
    Standby,
    Active(Arc<C>),
    /// IO fails with a path error, because another controller has the claim.
    Yielding,
    /// IO fails with a path error, and the host is told to avoid this path.
    Inaccessible,
}

/// Counts the ANA change notices of a controller.
#[derive(Clone, Copy, Default)]
pub(super) struct Notices {
    is_due: bool,
    pub(super) sent: u64,
    /// The notices after which the host has sent its next event request.
    answered: u64,
}

/// One controller's access to the volumes of its host.
pub(super) struct Path<C> {
    state: watch::Sender<State<C>>,
    io_waits: Notify,
    pub(super) notices: watch::Sender<Notices>,
}

impl<C: Claim> Path<C> {
    pub(super) fn new() -> Self {
        Self { state: watch::Sender::new(State::Standby), io_waits: Notify::new(), notices: watch::Sender::default() }
    }

    /// Returns the client through which a command may run now.
    pub(super) fn active_client(&self) -> Option<Arc<C>> {
        if let State::Active(client) = &*self.state.borrow() { Some(Arc::clone(client)) } else { None }
    }

    /// Returns the client through which a command may run, or the status with which the host tries another path.
    pub(super) async fn client(&self) -> Result<Arc<C>, Status> {
        let mut changes = None;
        loop {
            match &*self.state.borrow() {
                State::Active(client) => return Ok(Arc::clone(client)),
                State::Yielding => return Err(Status::PATH_IN_TRANSITION),
                State::Inaccessible => return Err(Status::PATH_INACCESSIBLE),
                State::Standby => {}
            }
            match &mut changes {
                None => changes = Some(self.state.subscribe()),
                Some(changes) => {
                    self.io_waits.notify_one();
                    changes.changed().await.expect("`self` has the sender");
                }
            }
        }
    }

    pub(super) fn ana_state(&self) -> AnaState {
        match *self.state.borrow() {
            State::Active(_) => AnaState::Optimized,
            State::Standby | State::Yielding => AnaState::NonOptimized,
            State::Inaccessible => AnaState::Inaccessible,
        }
    }

    /// Claims the host whenever IO waits. Never returns.
    pub(super) async fn run<E: fmt::Display, F: Future<Output = Result<Arc<C>, E>>>(
        &self,
        host: SdcId,
        claim: impl Fn() -> F,
    ) {
        loop {
            self.io_waits.notified().await;
            // Commands that came before the last claim may have left a notification.
            if self.state.receiver_count() == 0 {
                continue;
            }
            // Not needed for safety: it keeps an abandoned controller from interrupting the active one.
            self.confirm().await;
            let pause = match claim().await {
                Ok(client) => {
                    self.confirm().await;
                    info!(%host, "the IO of an NVMe host now uses this gateway");
                    self.enter(State::Active(Arc::clone(&client)));
                    client.lost().await;
                    self.enter(State::Yielding);
                    YIELD_TIME
                }
                Err(error) => {
                    warn!(%host, %error, "cannot take over the IO of an NVMe host");
                    self.enter(State::Inaccessible);
                    RETRY_TIME
                }
            };
            sleep(pause).await;
            self.enter(State::Standby);
        }
    }

    /// Moves the host to its other paths, and waits for the running IO.
    pub(super) async fn drain(&self) {
        let before = self.state.send_replace(State::Inaccessible);
        let _ = timeout(NOTICE_TIMEOUT, self.confirm()).await;
        let State::Active(client) = before else { return };
        let running_io = async {
            while Arc::strong_count(&client) > 1 {
                sleep(Duration::from_millis(5)).await;
            }
        };
        let _ = timeout(DRAIN_TIMEOUT, running_io).await;
    }

    /// Returns whether the host's outstanding event request must be completed with an ANA notice.
    pub(super) fn take_notice(&self) -> bool {
        self.notices.send_if_modified(|notices| {
            notices.sent += u64::from(notices.is_due);
            std::mem::take(&mut notices.is_due)
        })
    }

    pub(super) fn record_event_request(&self) {
        self.notices.send_modify(|notices| notices.answered = notices.sent);
    }

    /// Makes the host read the ANA log again.
    pub(super) fn announce_change(&self) {
        self.notices.send_modify(|notices| notices.is_due = true);
    }

    fn enter(&self, state: State<C>) {
        self.state.send_replace(state);
        self.announce_change();
    }

    /// Returns once the host has answered a notice that was sent after this call began.
    ///
    /// A host has one event request outstanding, so it sends the next only after it got the notice. And it abandons
    /// commands only together with their controller, after which it sends no request.
    async fn confirm(&self) {
        #[cfg(feature = "planted-bugs")]
        if super::planted_bugs::has_no_fencing() {
            return;
        }
        let mut wanted = 0;
        self.notices.send_modify(|notices| (notices.is_due, wanted) = (true, notices.sent + 1));
        let _ = self.notices.subscribe().wait_for(|notices| notices.answered >= wanted).await;
    }
}
