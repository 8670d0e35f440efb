//! The console's table of user sessions. Sessions are created on login to the cluster, looked up by cookie, and ended
//! by logout or idle timeout.

use std::{
    collections::HashMap,
    fmt::Write as _,
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use pflex_admin::mdm_read;
use pflex_common::mdm::{MdmClient, MdmError};
use pflex_proto::{
    auth::bearer::Bearer,
    pb::{LoginRequest, LogoutRequest, UserRole, WhoAmIReply, WhoAmIRequest},
};
use rand::RngExt as _;
use ring::digest::{SHA256, digest};
use tokio::sync::Semaphore;
use tonic::Code;

use super::session::{Session, missing_token_error, tokens};
use crate::{
    cluster::{Caller, explain, is_logged_out},
    formatting,
    store::{SessionRow, Store, StoreError},
};

/// Maximum console sessions; beyond it the longest idle one is evicted.
const MAX_SESSIONS: usize = 4_096;
/// Maximum console logins in flight; the cluster delays its answer to wrong passwords.
const MAX_LOGINS: usize = 64;
/// Maximum API clients whose MDM connections are cached.
const MAX_API_CLIENTS: usize = 64;
/// Deadline of the MDM call that identifies an API client, while the cluster is known to be unresponsive.
const UNRESPONSIVE_TIMEOUT: Duration = Duration::from_secs(1);
/// Granularity at which a session's last activity is persisted; after a console restart the session may expire this
/// much early.
const ACTIVITY_PERSIST_MS: u64 = 60_000;

pub(crate) enum Credentials {
    Password {
        user: String,
        password: String,
    },
    /// A one-time code for logging in to the web console, from a link that `pflex up` printed.
    Code(String),
}

/// Why a login to the web console failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoginError {
    /// The cluster rejected the login.
    #[error("{0}")]
    Refused(String),
    #[error("this link was already used or is no longer valid; log in with a password, or get a new link")]
    LinkRefused,
    #[error("too many logins are in progress; try again in a moment")]
    Busy,
    #[error("{0}")]
    Unreachable(String),
    #[error("the console cannot store the login session: {0}")]
    Store(#[from] StoreError),
}

/// A client of the console's HTTP API, which authenticates with a login token or API key.
#[derive(Clone)]
pub(crate) struct ApiClient {
    caller: Caller,
    /// The API client's user name and role, as last confirmed by the cluster.
    identity: Arc<Mutex<Option<WhoAmIReply>>>,
}

impl ApiClient {
    /// Returns the API client's user and role, or `None` if the cluster rejects its bearer token. While the cluster is
    /// unresponsive, returns the last known identity so that the outage can be inspected.
    pub(crate) async fn identify(&self, is_unresponsive: bool) -> Result<Option<WhoAmIReply>, MdmError> {
        let before = self.identity().clone();
        let short_deadline_caller = self.caller.clone().with_deadline(UNRESPONSIVE_TIMEOUT);
        let caller = if is_unresponsive && before.is_some() { &short_deadline_caller } else { &self.caller };
        let now = match mdm_read!(caller, Users.who_am_i(WhoAmIRequest {})) {
            Ok(who) if who.role() == UserRole::Unspecified => None,
            Ok(who) => Some(who),
            Err(error) if is_logged_out(&error) => None,
            Err(MdmError::NoLeader { .. } | MdmError::Unknown { .. }) if before.is_some() => before,
            Err(error) => return Err(error),
        };
        self.identity().clone_from(&now);
        Ok(now)
    }

    pub(crate) fn caller(&self) -> Caller {
        self.caller.clone()
    }

    fn identity(&self) -> std::sync::MutexGuard<'_, Option<WhoAmIReply>> {
        self.identity.lock().expect("no code panics while it holds this lock")
    }
}

/// All user sessions and cached API clients of this web console.
pub(crate) struct Sessions {
    open: Mutex<HashMap<[u8; 32], Arc<Session>>>,
    /// Cached API clients by bearer token, least recently used first.
    api_clients: Mutex<Vec<(Bearer, ApiClient)>>,
    logins: Semaphore,
    store: Store,
    name: String,
    mdm: MdmClient,
    idle_timeout: Duration,
}

impl Sessions {
    /// Loads the sessions that were open when the console stopped.
    pub(crate) async fn open(
        store: Store,
        name: String,
        mdm: MdmClient,
        idle_timeout: Duration,
    ) -> Result<Self, StoreError> {
        let rows = store.sessions().await?;
        let logins = Semaphore::new(MAX_LOGINS);
        let sessions =
            Self { open: Mutex::default(), api_clients: Mutex::default(), logins, store, name, mdm, idle_timeout };
        for row in rows {
            if let Some(session) = Session::new(row, String::new(), sessions.client()).await {
                sessions.lock_sessions().insert(session.hash, Arc::new(session));
            }
        }
        Ok(sessions)
    }

    /// Logs in to the cluster, which checks the credentials, and returns the value of a new session cookie.
    pub(crate) async fn login(&self, mdm: &MdmClient, with: Credentials, from: IpAddr) -> Result<String, LoginError> {
        let _place = self.logins.try_acquire().map_err(|_| LoginError::Busy)?;
        let address = from.to_string();
        let is_link = matches!(with, Credentials::Code(_));
        let request = match with {
            Credentials::Password { user, password } => LoginRequest { user, password, address, code: String::new() },
            Credentials::Code(code) => LoginRequest { code, address, ..LoginRequest::default() },
        };
        let caller = Caller::unauthenticated(mdm.clone());
        let reply = mdm_read!(caller, Users.login(request)).map_err(|error| match error.code() {
            Some(Code::Unimplemented) | None => LoginError::Unreachable(explain(&error)),
            Some(Code::Unauthenticated) if is_link => LoginError::LinkRefused,
            Some(_) => LoginError::Refused(explain(&error)),
        })?;
        let cookie = random();
        let now_ms = formatting::now_ms();
        let tokens =
            tokens(&reply, "").ok_or_else(|| LoginError::Refused(missing_token_error().message().to_owned()))?;
        let row = SessionRow {
            hash: hash(&cookie),
            user: reply.user,
            role: reply.role,
            csrf: random(),
            access_token: tokens.access.to_string(),
            access_until_ms: tokens.access_until_ms,
            refresh_token: tokens.refresh,
            seen_at_ms: now_ms,
        };
        if reply.project.is_empty() {
            self.store.put_session(row.clone()).await?;
        }
        let ended = self.evict_idle(now_ms);
        if let Some(session) = Session::new(row, reply.project, self.client()).await {
            self.lock_sessions().insert(session.hash, Arc::new(session));
        }
        for session in ended {
            self.remove(&session).await;
        }
        Ok(cookie)
    }

    /// Looks up the session of a cookie, and ends it if its idle timeout has passed.
    pub(crate) async fn find(&self, cookie: &str, is_activity: bool) -> Option<Arc<Session>> {
        self.find_by_hash(hash(cookie), is_activity).await
    }

    /// Like [`find`](Self::find), for a caller that authenticates without the cookie.
    pub(crate) async fn find_by_hash(&self, hash: [u8; 32], is_activity: bool) -> Option<Arc<Session>> {
        let session = self.lock_sessions().get(&hash).cloned()?;
        let now_ms = formatting::now_ms();
        let seen_at_ms = session.seen_at_ms();
        if self.is_idle(seen_at_ms, now_ms) {
            self.logout(&session).await;
            return None;
        }
        if is_activity {
            session.touch(now_ms);
            if now_ms / ACTIVITY_PERSIST_MS != seen_at_ms / ACTIVITY_PERSIST_MS {
                self.persist(&session).await;
            }
        }
        Some(session)
    }

    /// Stores a session in the console's database. If that fails, the session still works until the console stops.
    /// A project's session is never stored: a console of release 0.5.0 would load it without its confinement.
    pub(crate) async fn persist(&self, session: &Session) {
        if !session.project.is_empty() {
            return;
        }
        if let Err(error) = self.store.put_session(session.row().await).await {
            tracing::error!(
                "cannot store a login session in the console's database: {error}: {:?}",
                std::error::Error::source(&error)
            );
        }
    }

    /// Ends the console session, and the cluster session in the background.
    pub(crate) async fn logout(&self, session: &Arc<Session>) {
        self.lock_sessions().remove(&session.hash);
        self.remove(session).await;
        let row = session.row().await;
        let caller = Caller::unauthenticated(self.client());
        // The logout page does not wait for the cluster: if it does not answer, the cluster's session expires anyway.
        tokio::spawn(async move {
            let caller = caller;
            let request = LogoutRequest { refresh_token: row.refresh_token, user: String::new() };
            if let Err(error) = mdm_read!(caller, Users.logout(request)) {
                tracing::debug!("logout at the cluster failed; the login session will expire by itself: {error}");
            }
        });
    }

    async fn remove(&self, session: &Session) {
        if let Err(error) = self.store.delete_session(session.hash).await {
            tracing::error!(
                "cannot delete an ended login session from the console's database: {error}: {:?}",
                std::error::Error::source(&error)
            );
        }
    }

    /// Removes and returns the expired sessions, and the longest idle one if the table is still full.
    fn evict_idle(&self, now_ms: u64) -> Vec<Arc<Session>> {
        let mut open = self.lock_sessions();
        let mut ended: Vec<_> = open
            .extract_if(|_, session| self.is_idle(session.seen_at_ms(), now_ms))
            .map(|(_, session)| session)
            .collect();
        if open.len() >= MAX_SESSIONS
            && let Some(oldest) = open.values().min_by_key(|session| session.seen_at_ms()).map(|session| session.hash)
        {
            ended.extend(open.remove(&oldest));
        }
        ended
    }

    fn is_idle(&self, seen_at_ms: u64, now_ms: u64) -> bool {
        u128::from(now_ms.saturating_sub(seen_at_ms)) > self.idle_timeout.as_millis()
    }

    /// Returns the cached API client for this bearer token, creating it if needed.
    pub(crate) async fn api_client(&self, token: &Bearer) -> ApiClient {
        let known = |clients: &mut Vec<(Bearer, ApiClient)>| {
            let at = clients.iter().position(|(known, _)| known == token)?;
            // Move the API client to the most recently used end of the cache.
            let found = clients.remove(at);
            let client = found.1.clone();
            clients.push(found);
            Some(client)
        };
        if let Some(client) = known(&mut self.api_clients()) {
            return client;
        }
        let client = ApiClient { caller: Caller::for_user(self.client(), token).await, identity: Arc::default() };
        let mut clients = self.api_clients();
        if clients.len() >= MAX_API_CLIENTS {
            clients.remove(0);
        }
        clients.push((token.clone(), client.clone()));
        client
    }

    /// Creates an MDM client. Each console user gets a separate one, because cluster events attribute an MDM client's
    /// changes to the user who first used it.
    fn client(&self) -> MdmClient {
        MdmClient::new(self.name.clone(), self.mdm.members(), self.mdm.tls())
    }

    fn api_clients(&self) -> std::sync::MutexGuard<'_, Vec<(Bearer, ApiClient)>> {
        self.api_clients.lock().expect("no code panics while it holds this lock")
    }

    fn lock_sessions(&self) -> std::sync::MutexGuard<'_, HashMap<[u8; 32], Arc<Session>>> {
        self.open.lock().expect("no code panics while it holds this lock")
    }
}

fn hash(cookie: &str) -> [u8; 32] {
    digest(&SHA256, cookie.as_bytes()).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Returns 32 random bytes in hexadecimal, for a session cookie or CSRF token.
fn random() -> String {
    let bytes: [u8; 32] = rand::rng().random();
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").expect("writing to a string does not fail");
        text
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(cookie: &str, seen_at_ms: u64) -> SessionRow {
        SessionRow {
            hash: hash(cookie),
            user: "alice".into(),
            role: 1,
            csrf: "c".into(),
            access_token: Bearer::new(1, [7; 32]).to_string(),
            access_until_ms: u64::MAX,
            refresh_token: "r".into(),
            seen_at_ms,
        }
    }

    #[tokio::test]
    async fn sessions_survive_a_restart_and_expire_when_idle() {
        let store = Store::in_memory();
        let now_ms = formatting::now_ms();
        store.put_session(row("busy", now_ms - 50_000)).await.unwrap();
        store.put_session(row("idle", now_ms - 70_000)).await.unwrap();
        let open = Sessions::open(
            store.clone(),
            "mgmt1".into(),
            MdmClient::new("mgmt1", Vec::new(), &pflex_common::net::TlsContext::plaintext()),
            Duration::from_secs(60),
        )
        .await
        .unwrap();
        assert_eq!(
            open.find("busy", false).await.unwrap().seen_at_ms(),
            now_ms - 50_000,
            "a live update is no activity"
        );
        assert!(open.find("busy", true).await.unwrap().seen_at_ms() >= now_ms);
        assert!(open.find("idle", true).await.is_none());
        assert!(open.find("guessed", true).await.is_none());
        let kept: Vec<_> = store.sessions().await.unwrap().into_iter().map(|row| row.hash).collect();
        assert_eq!(kept, [hash("busy")]);
    }
}
