//! Authenticates API callers by their bearer tokens.

use pflex_base::endpoint::Endpoint;
use pflex_proto::{
    auth::roles::Role,
    ids::{ClientId, LogTime, Revision},
};

use crate::state::{
    feature,
    limits::{LOGIN_CODE_MS, LOGIN_IDLE_MS, LOGIN_LIFETIME_MS},
    model::{Credential, CredentialId, CredentialKind, Event, Kind, TokenHash, User, UserId},
};

/// The user name shown for a caller who has no account and is trusted as the owner of an MDM's host.
const OWNER: &str = "owner";

/// An authenticated API caller.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AuthenticatedCaller {
    /// The authenticated API caller's name in audit events.
    pub name: String,
    /// The authenticated API caller's effective role, which decides what it may do.
    pub role: Role,
    /// The API caller's user account; `None` for the owner of an MDM's host, who needs none.
    pub user: Option<UserId>,
    /// The id of the stored credential that the API caller's bearer token matched.
    pub credential: CredentialId,
    /// The name of the API key; `None` for a login.
    pub key: Option<String>,
    /// When the caller's bearer token expires; `None` if it is valid until deleted.
    pub until: Option<LogTime>,
    /// When the login or API key was created, by the wall clock.
    pub created_at_ms: u64,
    /// The project that the caller is confined to; empty for the whole cluster.
    pub project: String,
}

/// Why a bearer token was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BearerRejection {
    /// This MDM does not know the bearer token. A lagging MDM may not have applied its creation yet.
    Unknown,
    /// The bearer token has expired.
    Expired,
    /// The bearer token's user is disabled.
    Disabled,
}

impl feature::Auth {
    /// Returns whether the client API requires authentication.
    pub fn requires_authentication(&self) -> bool {
        self.cluster().is_some_and(|cluster| cluster.requires_authentication)
    }

    /// Authenticates an access token or API key.
    ///
    /// # Errors
    /// See [`BearerRejection`].
    pub fn authenticate(
        &self,
        id: CredentialId,
        hash: TokenHash,
        now: LogTime,
    ) -> Result<AuthenticatedCaller, BearerRejection> {
        let credential = self.credential(id, now)?;
        if credential.until.is_some_and(|until| until <= now) {
            return Err(BearerRejection::Expired);
        }
        if matches!(credential.kind, CredentialKind::Code) || credential.hash != hash {
            return Err(BearerRejection::Unknown);
        }
        self.caller_for(credential)
    }

    /// Checks that a login or API key is still valid, for operations that were started with it.
    ///
    /// # Errors
    /// See [`BearerRejection`].
    pub fn check_credential_valid(&self, id: CredentialId, now: LogTime) -> Result<(), BearerRejection> {
        self.caller_for(self.credential(id, now)?).map(drop)
    }

    /// Authenticates a refresh token.
    ///
    /// # Errors
    /// See [`BearerRejection`].
    pub fn authenticate_refresh_token(
        &self,
        id: CredentialId,
        hash: TokenHash,
        now: LogTime,
    ) -> Result<AuthenticatedCaller, BearerRejection> {
        let credential = self.credential(id, now)?;
        match credential.kind {
            CredentialKind::Login { refresh, .. } if refresh == hash => self.caller_for(credential),
            CredentialKind::Login { .. } | CredentialKind::Key { .. } | CredentialKind::Code => {
                Err(BearerRejection::Unknown)
            }
        }
    }

    /// Authenticates a one-time login code.
    ///
    /// # Errors
    /// See [`BearerRejection`].
    pub fn authenticate_login_code(
        &self,
        id: CredentialId,
        hash: TokenHash,
        now: LogTime,
    ) -> Result<AuthenticatedCaller, BearerRejection> {
        let credential = self.credential(id, now)?;
        if credential.kind != CredentialKind::Code || credential.hash != hash {
            return Err(BearerRejection::Unknown);
        }
        self.caller_for(credential)
    }

    fn credential(&self, id: CredentialId, now: LogTime) -> Result<&Credential, BearerRejection> {
        let credential = self.accounts.credentials().get(id).ok_or(BearerRejection::Unknown)?;
        if credential.is_expired(now) { Err(BearerRejection::Expired) } else { Ok(credential) }
    }

    fn caller_for(&self, credential: &Credential) -> Result<AuthenticatedCaller, BearerRejection> {
        let (name, most, project) = match credential.user {
            None => (OWNER.to_owned(), Role::Admin, ""),
            Some(id) => match self.accounts.users().get(id) {
                Some(user) if user.disabled => return Err(BearerRejection::Disabled),
                Some(user) => (user.name.clone(), user.role, user.project.as_str()),
                None => return Err(BearerRejection::Unknown),
            },
        };
        let (name, role, key, project) = match &credential.kind {
            CredentialKind::Key { name: key, role, project: own } if !own.is_empty() => {
                (format!("key {key} of project {own}"), *role, Some(key), own.as_str())
            }
            CredentialKind::Key { name: key, role, .. } => {
                (format!("key {key} of {name}"), (*role).min(most), Some(key), project)
            }
            CredentialKind::Login { .. } | CredentialKind::Code => (name, most, None, project),
        };
        Ok(AuthenticatedCaller {
            name,
            role,
            user: credential.user,
            credential: credential.id,
            key: key.cloned(),
            until: credential.until,
            created_at_ms: credential.created_at_ms,
            project: project.to_owned(),
        })
    }

    /// Returns whether a credential is an API key.
    pub fn is_api_key(&self, id: CredentialId) -> bool {
        self.accounts.credentials().get(id).is_some_and(|one| matches!(one.kind, CredentialKind::Key { .. }))
    }

    /// Returns whether an exactly-once session exists, and was opened by another user or in another project.
    pub fn is_session_of_another(&self, client: ClientId, user: Option<UserId>, project: &str) -> bool {
        self.sessions.get(client).is_some_and(|session| session.user != user || session.project != project)
    }

    /// Lists the components that registered a non-local address, with that address.
    pub fn remote_components(&self) -> Vec<String> {
        let sds = self.sds.values().map(|sds| (Kind::Sds, &sds.name, sds.registration.as_ref()));
        let sdcs = self.sdcs.values().map(|sdc| (Kind::Sdc, &sdc.name, sdc.registration.as_ref()));
        let nodes = self
            .control_daemons
            .values()
            .map(|daemon| (daemon.component.kind, &daemon.name, Some(&daemon.registration)));
        let all = sds.chain(sdcs).chain(nodes);
        all.filter_map(|(kind, name, registration)| {
            let addresses = &registration?.addresses;
            let listed = [&addresses.data, &addresses.api, &addresses.control, &addresses.management, &addresses.nbd];
            let elsewhere = |text: &&&String| text.parse::<Endpoint>().is_ok_and(|endpoint| !endpoint.is_local());
            listed.iter().find(elsewhere).map(|address| format!("{kind} {name} at {address}"))
        })
        .collect()
    }

    /// Looks up a user by name.
    pub fn user_by_name(&self, name: &str) -> Option<&User> {
        self.accounts.user_by_name(name)
    }

    /// Returns the user's password hash, if there is one.
    pub fn password_of(&self, user: UserId) -> Option<&str> {
        self.accounts.passwords().get(user).map(|password| password.hash.as_str())
    }

    /// Returns all users, oldest first.
    pub fn all_users(&self) -> impl Iterator<Item = &User> {
        self.accounts.users().values()
    }

    /// Returns the credentials that have not expired by log time, oldest first.
    pub fn unexpired_credentials(&self, now: LogTime) -> impl Iterator<Item = &Credential> {
        self.accounts.credentials().values().filter(move |credential| !credential.is_expired(now))
    }

    /// Returns when a credential expires by the wall clock, which unlike log time keeps running while the cluster is
    /// off. `lifetime_ms` is the lifetime encoded in the token, if available. Never used in apply: a wrong clock must
    /// not delete anything.
    pub fn credential_wall_expiry(&self, id: CredentialId, lifetime_ms: Option<u64>) -> Option<u64> {
        let credential = self.accounts.credentials().get(id)?;
        let after = |ms: u64| credential.created_at_ms.saturating_add(ms);
        match credential.kind {
            CredentialKind::Code => Some(after(LOGIN_CODE_MS)),
            CredentialKind::Key { .. } => {
                lifetime_ms.map(after).or_else(|| self.wall_expiry(id.0, credential.created_at_ms, credential.until?))
            }
            CredentialKind::Login { until, .. } => {
                let idle = || {
                    let last_used = until.get().saturating_sub(LOGIN_IDLE_MS);
                    let mut since_login = self.events.range(Revision(id.0)..).rev();
                    since_login.find(|event| event.at.get() <= last_used).map(|event| wall_time(event, until))
                };
                Some(lifetime_ms.map(after).or_else(idle).unwrap_or(u64::MAX).min(after(LOGIN_LIFETIME_MS)))
            }
        }
    }

    /// Converts a log-time deadline that was set at `revision` to wall-clock time. Rows do not store the log time of
    /// their creation, so it is estimated from the surrounding audit events. Once those are trimmed, outages before the
    /// oldest event go uncounted.
    pub(in crate::state) fn wall_expiry(&self, revision: u64, made_at_ms: u64, until: LogTime) -> Option<u64> {
        let next = self.events.range(Revision(revision)..).next();
        let Some(previous) = self.events.range(..=Revision(revision)).next_back() else {
            return next.map(|event| wall_time(event, until));
        };
        let estimate = previous.at.get().saturating_add(made_at_ms.saturating_sub(previous.at_wall_ms));
        let made_at = estimate.min(next.map_or(self.log_time(), |event| event.at).get());
        Some(made_at_ms.saturating_add(until.get().saturating_sub(made_at)))
    }
}

/// What the wall clock would show at log time `at` if the cluster had run without a break since `event`.
const fn wall_time(event: &Event, at: LogTime) -> u64 {
    event.at_wall_ms.saturating_add(at.get()).saturating_sub(event.at.get())
}
