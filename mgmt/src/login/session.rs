//! One session of a person at the console.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use pflex_common::mdm::{MdmClient, MdmError};
use pflex_proto::{
    bearer::Bearer,
    pb::{LoginReply, RefreshRequest, UserRole, WhoAmIRequest, users_client::UsersClient},
};
use tokio::{
    sync::{OwnedRwLockReadGuard, RwLock},
    time::Instant,
};
use tonic::Status;

use crate::{
    cluster::{Caller, ask, is_logged_out},
    show,
    store::SessionRow,
};

/// A token that ends sooner is renewed first: a page makes several calls, and each may take seconds.
const LEAST_LEFT_MS: u64 = 60_000;
/// Who was disabled or has another role is noticed after this time: as often as an open page fetches itself.
const KNOWN_FOR: Duration = Duration::from_secs(10);
/// For the cluster to say who somebody is. A page does not wait longer for that.
const WHO_PATIENCE: Duration = Duration::from_secs(1);

/// The cluster's tokens of a session.
#[derive(Clone)]
pub(crate) struct Tokens {
    pub(crate) access: Bearer,
    pub(crate) access_until_ms: u64,
    pub(crate) refresh: String,
}

/// The result of an action, which the next page shows once.
#[derive(Debug)]
pub(crate) struct Notice {
    pub(crate) text: String,
    pub(crate) warnings: Vec<String>,
}

/// See the module.
pub(crate) struct Session {
    /// Of the cookie.
    pub(crate) hash: [u8; 32],
    pub(crate) user: String,
    pub(crate) role: UserRole,
    /// When the cluster was asked last who this is; none since the console's start.
    asked: tokio::sync::Mutex<Option<Instant>>,
    /// Proves that a change was asked for in a page of this session.
    pub(crate) csrf: String,
    /// Held for reading while a request uses the access token: renewing it ends the one before.
    tokens: Arc<RwLock<Tokens>>,
    /// When its owner did something last.
    seen_at_ms: AtomicU64,
    /// This viewer's own: every call of it carries the access token.
    caller: Caller,
    /// What the next page says about the change before it.
    notice: Mutex<Option<Notice>>,
}

impl Session {
    /// None if its token is none, which only a damaged file would have.
    pub(crate) async fn new(row: SessionRow, mdm: MdmClient) -> Option<Self> {
        let access: Bearer = row.access_token.parse().ok()?;
        let caller = Caller::viewer(mdm, &access).await;
        let tokens = Tokens { access, access_until_ms: row.access_until_ms, refresh: row.refresh_token };
        Some(Self {
            hash: row.hash,
            user: row.user,
            role: UserRole::try_from(row.role).unwrap_or(UserRole::Monitor),
            asked: tokio::sync::Mutex::default(),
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

    /// Whether the cluster still knows its user as who logged in, which it is asked if that was not lately: it ends the sessions of
    /// who is disabled or gets another role. Without an answer they go on, because what is wrong with the cluster must be seen
    /// just then. To be called while the token is held, as [`caller`](Self::caller) returns it.
    pub(crate) async fn goes_on(&self) -> bool {
        // The requests of a page come together, and one question answers them all.
        let mut asked = self.asked.lock().await;
        if asked.is_some_and(|at| at.elapsed() < KNOWN_FOR) {
            return true;
        }
        match ask!(self.caller.clone().within(WHO_PATIENCE), UsersClient.who_am_i(WhoAmIRequest {})) {
            // A token that is valid no longer is a stranger's, who has no role.
            Ok(who) if who.role() != self.role => return false,
            Err(error) if is_logged_out(&error) => return false,
            Ok(_) => {}
            Err(error) => tracing::debug!("the cluster does not say who {} is: {error}", self.user),
        }
        *asked = Some(Instant::now());
        true
    }

    pub(crate) fn seen_at_ms(&self) -> u64 {
        self.seen_at_ms.load(Relaxed)
    }

    pub(crate) fn touch(&self, now_ms: u64) {
        self.seen_at_ms.fetch_max(now_ms, Relaxed);
    }

    /// Calls as this user, as long as the guard is held, and whether the token was renewed for them. While the cluster is silent
    /// there is nobody to renew it: pages then show what was known, and calls fail by themselves.
    ///
    /// # Errors
    /// When the cluster has ended the session, or does not answer although it is not known to be silent.
    pub(crate) async fn caller(
        &self,
        is_silent: bool,
    ) -> Result<(Caller, OwnedRwLockReadGuard<Tokens>, bool), MdmError> {
        let mut tokens = Arc::clone(&self.tokens).read_owned().await;
        let is_old = |tokens: &Tokens| tokens.access_until_ms < show::now_ms() + LEAST_LEFT_MS;
        let mut renewed = false;
        if is_old(&tokens) && !is_silent {
            drop(tokens);
            let mut alone = self.tokens.write().await;
            // Another request may have done it while this one waited.
            if is_old(&alone) {
                *alone = self.renew(&alone).await?;
                self.caller.carry(&alone.access).await;
                renewed = true;
            }
            drop(alone);
            tokens = Arc::clone(&self.tokens).read_owned().await;
        }
        Ok((self.caller.clone(), tokens, renewed))
    }

    async fn renew(&self, old: &Tokens) -> Result<Tokens, MdmError> {
        let request = RefreshRequest { refresh_token: old.refresh.clone() };
        let reply = ask!(self.caller, UsersClient.refresh(request))?;
        tokens(&reply, &old.refresh).ok_or_else(|| MdmError::Refused(Box::new(no_token())))
    }

    pub(crate) fn say(&self, notice: Notice) {
        *self.notice.lock().expect("no code panics while it holds this lock") = Some(notice);
    }

    pub(crate) fn take_notice(&self) -> Option<Notice> {
        self.notice.lock().expect("no code panics while it holds this lock").take()
    }
}

/// A reply without a refresh token leaves the one that is known. None if there is no access token in it.
pub(super) fn tokens(reply: &LoginReply, known: &str) -> Option<Tokens> {
    let refresh = if reply.refresh_token.is_empty() { known } else { &reply.refresh_token }.to_owned();
    let access_until_ms = show::now_ms().saturating_add(reply.access_ms);
    Some(Tokens { access: reply.access_token.parse().ok()?, access_until_ms, refresh })
}

/// What a cluster of another version may cause.
pub(super) fn no_token() -> Status {
    Status::internal("the cluster opened a login without a token that this console can read")
}
