//! Users and their credentials.

use std::fmt;

use pflex_proto::{auth::roles::Role, ids::LogTime};

/// A user's id: the revision that created the user. Never reused, even after a restore.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct UserId(pub u64);

/// A user account.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct User {
    /// The user's id.
    pub id: UserId,
    /// The user's unique login name.
    pub name: String,
    /// What the user may do.
    pub role: Role,
    /// The account is disabled: the user can authenticate with neither password nor API key.
    pub disabled: bool,
    /// When the user account was created, by wall clock, for display.
    pub created_at_ms: u64,
    /// Time of the last login by wall clock, for display; 0 if never.
    pub last_login_at_ms: u64,
    /// The project that the user is confined to; empty for the whole cluster.
    pub project: String,
}

/// The argon2 hash of a user's password, as a PHC string. It has its own table because backups exclude it.
#[derive(Clone, PartialEq, Eq)]
pub struct Password {
    /// The password's owner.
    pub user: UserId,
    /// The password hash; never printed (invariant I7).
    pub hash: String,
}

impl fmt::Debug for Password {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Password").field("user", &self.user).finish_non_exhaustive()
    }
}

/// SHA-256 of a bearer or join token's random part, so that the token cannot be recovered from the state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TokenHash(pub [u8; 32]);

/// A credential's id: the revision that created it. Bearer tokens contain this id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct CredentialId(pub u64);

/// The stored record against which a bearer token is verified.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Credential {
    /// The id of this login session, API key or login code.
    pub id: CredentialId,
    /// The credential's user; `None` for the owner of an MDM's host, who needs no account.
    pub user: Option<UserId>,
    /// Hash of the bearer token that callers send.
    pub hash: TokenHash,
    /// When the bearer token expires; `None` if it is valid until deleted.
    pub until: Option<LogTime>,
    /// When the credential was created, by wall clock, for display.
    pub created_at_ms: u64,
    /// Whether the credential is a login session, an API key or a one-time login code.
    pub kind: CredentialKind,
}

/// The type of a credential for the management API.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CredentialKind {
    /// The credential is a user's login session.
    Login {
        /// Hash of the login session's refresh token.
        refresh: TokenHash,
        /// When the login began.
        begun: LogTime,
        /// When the login session expires unless it is refreshed.
        until: LogTime,
    },
    /// The credential is a named API key.
    Key {
        /// The API key's unique name.
        name: String,
        /// The API key's role, capped by the current role of its user.
        role: Role,
        /// The project that the key is confined to, in place of its user's; empty if none.
        project: String,
    },
    /// A one-time code for logging in without a password.
    Code,
}

impl Credential {
    /// Returns whether the login session, API key or login code has expired permanently.
    pub fn is_expired(&self, now: LogTime) -> bool {
        match &self.kind {
            CredentialKind::Login { until, .. } => *until <= now,
            CredentialKind::Key { .. } | CredentialKind::Code => self.until.is_some_and(|until| until <= now),
        }
    }
}
