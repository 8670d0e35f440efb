//! One user's console session.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use pflex_admin::mdm_read;
use pflex_common::mdm::{MdmClient, MdmError};
use pflex_proto::{
    auth::bearer::Bearer,
    pb::{LoginReply, RefreshRequest, UserRole, WhoAmIRequest},
};
use tokio::{
    sync::{OwnedRwLockReadGuard, RwLock},
    time::Instant,
};
use tonic::Status;

use crate::{
    cluster::{Caller, is_logged_out},
    formatting,
    store::SessionRow,
};

/// An access token with less lifetime left is renewed before use: a page makes several MDM calls, and each may take
/// seconds.
const RENEW_MARGIN_MS: u64 = 60_000;
/// How often a session's user and role are rechecked with the cluster; equal to an open page's refresh interval.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Deadline of the `WhoAmI` call that rechecks a session. Short, because the page waits for it.
const WHO_AM_I_TIMEOUT: Duration = Duration::from_secs(1);

/// The access and refresh tokens that the cluster issued for a console session.
#[derive(Clone)]
pub(crate) struct Tokens {
    pub(crate) access: Bearer,
    pub(crate) access_until_ms: u64,
    pub(crate) refresh: String,
}

/// The result message of a user's action, which the next console page shows once.
#[derive(Debug)]
pub(crate) struct Notice {
    pub(crate) text: String,
    pub(crate) warnings: Vec<String>,
    /// A command for the user to paste.
    pub(crate) command: Option<String>,
}

/// A logged-in user's console session.
pub(crate) struct Session {
    /// SHA-256 of the session cookie.
    pub(crate) hash: [u8; 32],
    pub(crate) user: String,
    pub(crate) role: UserRole,
    /// The project that the user is confined to; empty for the whole cluster.
    pub(crate) project: String,
    /// When the cluster was last asked whether the session is still valid; `None` if not since the console started.
    last_checked: tokio::sync::Mutex<Option<Instant>>,
    pub(crate) csrf: String,
    /// Read-locked while a request uses the access token, because renewal invalidates the previous token.
    tokens: Arc<RwLock<Tokens>>,
    /// When the user was last active in this console session, for the idle timeout.
    seen_at_ms: AtomicU64,
    /// The user's MDM client; every call carries the access token.
    caller: Caller,
    /// The result message of the user's last action, which the next console page shows.
    notice: Mutex<Option<Notice>>,
}

impl Session {
    /// Restores a console session from its database row. Returns `None` if the stored access token is corrupt.
    pub(crate) async fn new(row: SessionRow, project: String, mdm: MdmClient) -> Option<Self> {
        let access: Bearer = row.access_token.parse().ok()?;
        let caller = Caller::for_user(mdm, &access).await;
        let tokens = Tokens { access, access_until_ms: row.access_until_ms, refresh: row.refresh_token };
        Some(Self {
            hash: row.hash,
            user: row.user,
            role: UserRole::try_from(row.role).unwrap_or(UserRole::Monitor),
            project,
            last_checked: tokio::sync::Mutex::default(),
            csrf: row.csrf,
            tokens: Arc::new(RwLock::new(tokens)),
            seen_at_ms: row.seen_at_ms.into(),
            caller,
            notice: Mutex::default(),
        })
    }

    pub(crate) async fn row(&self) -> SessionRow {
        let tokens = self.tokens.read().await.clone();
        SessionRow {
            hash: self.hash,
            user: self.user.clone(),
            role: self.role.into(),
            csrf: self.csrf.clone(),
            access_token: tokens.access.to_string(),
            access_until_ms: tokens.access_until_ms,
            refresh_token: tokens.refresh,
            seen_at_ms: self.seen_at_ms(),
        }
    }

    /// Returns whether the session is still valid, asking the cluster unless it did so recently. Disabling a user or
    /// changing the role ends the session. If the cluster does not answer, the session stays valid so that the outage
    /// can be inspected. Call this while holding the guard from [`caller`](Self::caller).
    pub(crate) async fn is_still_valid(&self) -> bool {
        // A page's requests arrive together; the lock lets one session check with the cluster serve them all.
        let mut last_checked = self.last_checked.lock().await;
        if last_checked.is_some_and(|at| at.elapsed() < RECHECK_INTERVAL) {
            return true;
        }
        match mdm_read!(self.caller.clone().with_deadline(WHO_AM_I_TIMEOUT), Users.who_am_i(WhoAmIRequest {})) {
            // The MDM treats an invalid access token as an anonymous caller without a role, so comparing roles detects
            // that too.
            Ok(who) if who.role() != self.role || who.project != self.project => return false,
            Err(error) if is_logged_out(&error) => return false,
            Ok(_) => {}
            Err(error) => tracing::debug!(
                "cannot confirm user {} with the cluster, so their console login stays valid for now: {error}",
                self.user
            ),
        }
        *last_checked = Some(Instant::now());
        true
    }

    pub(crate) fn seen_at_ms(&self) -> u64 {
        self.seen_at_ms.load(Relaxed)
    }

    pub(crate) fn touch(&self, now_ms: u64) {
        self.seen_at_ms.fetch_max(now_ms, Relaxed);
    }

    /// Returns a caller for this user, a guard that keeps its token valid, and whether the token was renewed. Renewal
    /// is skipped while the cluster is unresponsive (`is_unresponsive`): pages then show cached state, and calls fail.
    ///
    /// # Errors
    /// If the cluster has ended the session, or does not answer the renewal.
    pub(crate) async fn caller(
        &self,
        is_unresponsive: bool,
    ) -> Result<(Caller, OwnedRwLockReadGuard<Tokens>, bool), MdmError> {
        let mut tokens = Arc::clone(&self.tokens).read_owned().await;
        let is_old = |tokens: &Tokens| tokens.access_until_ms < formatting::now_ms() + RENEW_MARGIN_MS;
        let mut renewed = false;
        if is_old(&tokens) && !is_unresponsive {
            drop(tokens);
            let mut write_guard = self.tokens.write().await;
            // Another request may have renewed the access token while this one waited for the lock.
            if is_old(&write_guard) {
                *write_guard = self.renew(&write_guard).await?;
                self.caller.set_token(&write_guard.access).await;
                renewed = true;
            }
            drop(write_guard);
            tokens = Arc::clone(&self.tokens).read_owned().await;
        }
        Ok((self.caller.clone(), tokens, renewed))
    }

    async fn renew(&self, old: &Tokens) -> Result<Tokens, MdmError> {
        let request = RefreshRequest { refresh_token: old.refresh.clone() };
        let reply = mdm_read!(self.caller, Users.refresh(request))?;
        tokens(&reply, &old.refresh).ok_or_else(|| MdmError::Refused(Box::new(missing_token_error())))
    }

    pub(crate) fn set_notice(&self, notice: Notice) {
        *self.notice.lock().expect("no code panics while it holds this lock") = Some(notice);
    }

    pub(crate) fn take_notice(&self) -> Option<Notice> {
        self.notice.lock().expect("no code panics while it holds this lock").take()
    }
}

/// Extracts the tokens of the MDM's login or refresh reply, keeping the `known` refresh token if the reply has none.
/// Returns `None` without a valid access token.
pub(super) fn tokens(reply: &LoginReply, known: &str) -> Option<Tokens> {
    let refresh = if reply.refresh_token.is_empty() { known } else { &reply.refresh_token }.to_owned();
    let access_until_ms = formatting::now_ms().saturating_add(reply.access_ms);
    Some(Tokens { access: reply.access_token.parse().ok()?, access_until_ms, refresh })
}

/// Returns the error for a login reply without a readable token, as another release may send.
pub(super) fn missing_token_error() -> Status {
    Status::internal("login failed: the cluster's login reply has no token that this console can read")
}
