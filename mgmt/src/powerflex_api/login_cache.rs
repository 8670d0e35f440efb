//! Logins to the PowerFlex gateway. PyPowerFlex logs in twice for each call, and the cluster needs tens of milliseconds
//! to hash a password. So all logins of a user share one console session, and a password that the cluster has accepted
//! is cached as a digest and recognized without hashing it again.
//!
//! The cache applies only while the cluster confirms the session, which a password change, role change or disabling
//! ends, and only to addresses whose last attempt succeeded, so that guessing is always subject to login throttling.

use std::{
    collections::{HashMap, HashSet},
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard},
};

use axum::http::{HeaderMap, header};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use pflex_admin::mdm_read;
use pflex_common::mdm::MdmError;
use pflex_proto::{auth::io_token::equal_in_constant_time, pb::WhoAmIRequest};
use ring::hmac;
use tokio::sync::OwnedRwLockReadGuard;

use super::{
    Error, Result,
    context::{CALL_TIMEOUTS, RequestContext},
    signed_login_token::{LIFETIME_MS, LoggedOut, Serial, Token},
};
use crate::{
    cluster::{Caller, is_logged_out},
    formatting,
    login::{Credentials, LoginError, Session, Tokens},
    web::App,
};

/// Maximum users in the login cache, and addresses per user. Overflow clears the cache, so each user's password is
/// hashed once more.
const MAX_CACHED: usize = 1_024;

pub(super) struct Logins {
    /// Random HMAC key for the password digests of cached PowerFlex API logins.
    key: hmac::Key,
    accepted: Mutex<HashMap<String, CachedLogin>>,
    logged_out: Mutex<LoggedOut>,
}

/// A login cache entry: the digest of a password that the cluster has accepted, and the user's shared session.
struct CachedLogin {
    digest: hmac::Tag,
    session: [u8; 32],
    addresses: HashSet<IpAddr>,
}

impl Logins {
    pub(super) fn new() -> Self {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>());
        Self { key, accepted: Mutex::default(), logged_out: Mutex::default() }
    }

    /// Checks the user's password and returns a new login token for the PowerFlex-compatible REST API.
    pub(super) async fn login(&self, app: &App, user: String, password: String, from: IpAddr) -> Result<String> {
        if user.is_empty() {
            return Err(Error::unauthorized("send a user and a password"));
        }
        let digest = hmac::sign(&self.key, password.as_bytes());
        let session = match confirmed_session(app, self.cached_session(&user, digest, from)).await? {
            Some(session) => session,
            None => {
                let opened = open_session(app, Credentials::Password { user: user.clone(), password }, from).await?;
                self.shared_session(app, user, digest, opened, from).await?
            }
        };
        let serial = Serial { expires_ms: formatting::now_ms() + LIFETIME_MS, nonce: rand::random() };
        // The session's CSRF token serves as the signing key. It stays secret: the session's cookie was discarded, so
        // no console page ever shows it.
        Ok(Token { session: session.hash, serial }.sign(&session.csrf))
    }

    /// Revokes this PowerFlex API login token. The user's other tokens stay valid.
    pub(super) async fn logout(&self, app: &App, token: &str) -> Result<()> {
        let (_, serial) = self.verify(app, token).await?;
        locked(&self.logged_out).add(serial, formatting::now_ms());
        Ok(())
    }

    /// Authenticates a PowerFlex API login token and begins a request as its user.
    pub(super) async fn authenticate(&self, app: &Arc<App>, token: &str) -> Result<RequestContext> {
        let (session, _) = self.verify(app, token).await?;
        let (caller, held) = caller(app, &session).await?;
        if !session.is_still_valid().await {
            return Err(session_ended());
        }
        Ok(RequestContext {
            app: Arc::clone(app),
            caller,
            role: session.role,
            warning: Default::default(),
            _token: held,
        })
    }

    async fn verify(&self, app: &App, text: &str) -> Result<(Arc<Session>, Serial)> {
        let is_live =
            |token: &Token| !locked(&self.logged_out).is_expired_or_revoked(token.serial, formatting::now_ms());
        let token = Token::parse_unverified(text).filter(is_live).ok_or_else(session_ended)?;
        let session = app.sessions.find_by_hash(token.session, false).await.ok_or_else(session_ended)?;
        if !equal_in_constant_time(token.sign(&session.csrf).as_bytes(), text.as_bytes()) {
            return Err(session_ended());
        }
        // Only a token with a valid signature resets the session's idle timeout.
        Ok((app.sessions.find_by_hash(token.session, true).await.ok_or_else(session_ended)?, token.serial))
    }

    fn cached_session(&self, user: &str, digest: hmac::Tag, from: IpAddr) -> Option<[u8; 32]> {
        let mut all = locked(&self.accepted);
        let accepted = all.get_mut(user)?;
        if !equal_in_constant_time(accepted.digest.as_ref(), digest.as_ref()) {
            accepted.addresses.remove(&from);
        }
        accepted.addresses.contains(&from).then_some(accepted.session)
    }

    /// Returns the console session shared by all gateway logins of a user who has just authenticated. An existing
    /// session is reused: the cluster keeps only 32 sessions per user, so more hosts than that would evict one another.
    async fn shared_session(
        &self,
        app: &App,
        user: String,
        digest: hmac::Tag,
        opened: Arc<Session>,
        from: IpAddr,
    ) -> Result<Arc<Session>> {
        let is_same = |accepted: &&CachedLogin| equal_in_constant_time(accepted.digest.as_ref(), digest.as_ref());
        let earlier = locked(&self.accepted).get(&user).filter(is_same).map(|accepted| accepted.session);
        let session = match confirmed_session(app, earlier).await? {
            Some(earlier) => {
                app.sessions.logout(&opened).await;
                earlier
            }
            None => opened,
        };
        let mut all = locked(&self.accepted);
        let before = all.remove(&user).filter(|it| it.session == session.hash && it.addresses.len() < MAX_CACHED);
        let mut addresses = before.map(|before| before.addresses).unwrap_or_default();
        addresses.insert(from);
        if all.len() >= MAX_CACHED {
            all.clear();
        }
        all.insert(user, CachedLogin { digest, session: session.hash, addresses });
        Ok(session)
    }
}

/// Parses the user and secret from `Authorization`. The secret is a password at login and a gateway login token
/// otherwise.
pub(super) fn credentials(headers: &HeaderMap) -> Option<(String, String)> {
    let (scheme, value) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("Bearer") {
        return Some((String::new(), value.trim().to_owned()));
    }
    let bytes = STANDARD.decode(value.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("Basic"))?;
    // Python's `requests` encodes credentials as Latin-1.
    let text =
        String::from_utf8(bytes).unwrap_or_else(|error| error.into_bytes().into_iter().map(char::from).collect());
    text.split_once(':').map(|(user, secret)| (user.to_owned(), secret.to_owned()))
}

/// Opens a session for a PowerFlex API user by logging in to the cluster, which checks the password.
async fn open_session(app: &App, credentials: Credentials, from: IpAddr) -> Result<Arc<Session>> {
    let cookie = app.sessions.login(&app.mdm, credentials, from).await.map_err(|error| match error {
        LoginError::Refused(_) | LoginError::LinkRefused => Error::unauthorized(&error.to_string()),
        LoginError::Busy | LoginError::Unreachable(_) | LoginError::Store(_) => Error::unavailable(error.to_string()),
    })?;
    app.sessions.find(&cookie, true).await.ok_or_else(session_ended)
}

/// Returns the console session with this cookie hash if the cluster confirms that it is still valid.
async fn confirmed_session(app: &App, hash: Option<[u8; 32]>) -> Result<Option<Arc<Session>>> {
    let Some(hash) = hash else { return Ok(None) };
    let Some(session) = app.sessions.find_by_hash(hash, true).await else { return Ok(None) };
    let (caller, _held) = match caller(app, &session).await {
        Err(error) if is_logged_out(&error) => return Ok(None),
        other => other?,
    };
    let who = mdm_read!(caller, Users.who_am_i(WhoAmIRequest {}))?;
    Ok((who.role() == session.role).then_some(session))
}

/// Returns an MDM caller for the session's user. Its access token stays valid while the returned lock guard is held.
async fn caller(app: &App, session: &Session) -> std::result::Result<(Caller, OwnedRwLockReadGuard<Tokens>), MdmError> {
    // Persist a renewed session without holding the read lock on its tokens: persisting takes the same lock, and would
    // deadlock behind a request that waits for the write lock.
    let renewed = session.caller(false).await?.2;
    if renewed {
        app.sessions.persist(session).await;
    }
    let (caller, held, _) = session.caller(true).await?;
    Ok((caller.with_timeouts(CALL_TIMEOUTS), held))
}

fn session_ended() -> Error {
    Error::unauthorized("the login token is missing, invalid or expired; log in again")
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no code panics while it holds this lock")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_password_cache_cannot_be_used_for_guessing() {
        let logins = Logins::new();
        let here = IpAddr::from([192, 0, 2, 1]);
        let there = IpAddr::from([192, 0, 2, 2]);
        let [right, wrong] = ["right", "wrong"].map(|password| hmac::sign(&logins.key, password.as_bytes()));
        let accepted = CachedLogin { digest: right, session: [1; 32], addresses: [here].into() };
        locked(&logins.accepted).insert("alice".into(), accepted);
        let attempts = [(wrong, there), (right, there), (right, here), (wrong, here), (right, here)];
        let recognised = attempts.map(|(digest, from)| logins.cached_session("alice", digest, from).is_some());
        assert_eq!(recognised, [false, false, true, false, false]);
    }
}
