//! The state of one volume's IO session at a device.

use std::sync::{Arc, Weak};

use pflex_proto::auth::io_token::SessionKey;
use pflex_proto::ids::{Generation, SessionId};
use tokio::time::Instant;

use crate::engine::{VolumeAuth, link::Submission, tokens::HeldToken};

/// An `OpenSession` request in flight, which opens or renews a volume's IO session at a device.
#[derive(Debug)]
pub(super) struct PendingOpen {
    pub(super) request_id: u64,
    pub(super) at: Instant,
    pub(super) generation: Generation,
    /// Whether this only renews the IO token of an open session. A renewal keeps the session's generation, and so
    /// fences no earlier request.
    pub(super) renews: bool,
    pub(super) token: Arc<HeldToken>,
}

/// A volume's open IO session at the device.
#[derive(Debug)]
pub(super) struct ActiveSession {
    pub(super) id: SessionId,
    pub(super) generation: Generation,
    pub(super) key: SessionKey,
    pub(super) sequence: u64,
    pub(super) token: Arc<HeldToken>,
    /// The device has refused a request that the token does not allow, so the next ones wait for a newer token.
    pub(super) was_insufficient: bool,
}

/// The state of one volume's IO session at the device, created by its first request.
#[derive(Debug, Default)]
pub(super) struct Session {
    pub(super) opened: Option<ActiveSession>,
    pub(super) opening: Option<PendingOpen>,
    /// Requests that wait for the volume's IO session to be opened or renewed.
    pub(super) waiting: Vec<Submission>,
    /// The earliest time to retry an IO token renewal that the device temporarily refused.
    pub(super) renew_after: Option<Instant>,
    /// The volume's token holder, which is dropped once the volume is unmapped and its handles are closed.
    pub(super) auth: Weak<VolumeAuth>,
}

impl Session {
    /// Whether requests can be sent immediately: the IO session is open, and either uses the newest IO token or its
    /// renewal is postponed.
    pub(super) fn is_ready(&self, newest_token: u64, now: Instant) -> bool {
        let is_postponed = self.renew_after.is_some_and(|after| now < after);
        self.opened.as_ref().is_some_and(|opened| opened.token.version == newest_token || is_postponed)
    }

    /// Whether a request may use the open session while it is renewed. It must not overtake waiting ones.
    pub(super) fn serves_during_renewal(&self, auth: &VolumeAuth, now: Instant) -> bool {
        let is_sufficient = |opened: &ActiveSession| {
            !opened.was_insufficient && auth.token().is_some_and(|newest| opened.token.can_stand_in_for(&newest, now))
        };
        self.waiting.is_empty()
            && self.opening.as_ref().is_none_or(|opening| opening.renews)
            && self.opened.as_ref().is_some_and(is_sufficient)
    }
}
