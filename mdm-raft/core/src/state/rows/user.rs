//! Rows of users, their passwords and their credentials.

use pflex_proto::{auth::roles::Role, ids::LogTime};

use super::{
    Row, RowError, decode_value, encode_value, invalid_field,
    key_encoding::{keyed, parse_key},
    proto,
};
use crate::state::model::{Credential, CredentialId, CredentialKind, Password, TokenHash, User, UserId};

fn role(code: u32) -> Result<Role, RowError> {
    Role::from_code(code).ok_or_else(|| invalid_field("role", code))
}

fn hash(bytes: &[u8]) -> Result<TokenHash, RowError> {
    bytes.try_into().map(TokenHash).map_err(|_| invalid_field("hash", format_args!("{} bytes long", bytes.len())))
}

impl Row for User {
    keyed!(Users, UserId, |row| row.id);

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::User {
            name: self.name.clone(),
            role: self.role.code(),
            disabled: self.disabled,
            created_at_ms: self.created_at_ms,
            last_login_at_ms: self.last_login_at_ms,
            project: self.project.clone(),
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let row: proto::User = decode_value(value)?;
        Ok(Self {
            id: parse_key(key)?,
            name: row.name,
            role: role(row.role)?,
            disabled: row.disabled,
            created_at_ms: row.created_at_ms,
            last_login_at_ms: row.last_login_at_ms,
            project: row.project,
        })
    }
}

impl Row for Password {
    keyed!(Passwords, UserId, |row| row.user);

    fn encode(&self) -> Vec<u8> {
        encode_value(&proto::Password { hash: self.hash.clone() })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let row: proto::Password = decode_value(value)?;
        Ok(Self { user: parse_key(key)?, hash: row.hash })
    }
}

impl Row for Credential {
    keyed!(Credentials, CredentialId, |row| row.id);

    fn encode(&self) -> Vec<u8> {
        let (login, key) = match &self.kind {
            CredentialKind::Login { refresh, begun, until } => {
                let begun_log_ms = begun.get();
                let until_log_ms = until.get();
                (Some(proto::Login { refresh_hash: refresh.0.to_vec(), begun_log_ms, until_log_ms }), None)
            }
            CredentialKind::Key { name, role, project } => {
                (None, Some(proto::Key { name: name.clone(), role: role.code(), project: project.clone() }))
            }
            CredentialKind::Code => (None, None),
        };
        encode_value(&proto::Credential {
            user: self.user.map_or(0, |user| user.0),
            hash: self.hash.0.to_vec(),
            until_log_ms: self.until.map_or(0, LogTime::get),
            made_at_ms: self.created_at_ms,
            login,
            key,
        })
    }

    fn decode(key: &[u8], value: &[u8]) -> Result<Self, RowError> {
        let row: proto::Credential = decode_value(value)?;
        let kind = match (row.login, row.key) {
            (Some(login), None) => CredentialKind::Login {
                refresh: hash(&login.refresh_hash)?,
                begun: LogTime(login.begun_log_ms),
                until: LogTime(login.until_log_ms),
            },
            (None, Some(key)) => CredentialKind::Key { name: key.name, role: role(key.role)?, project: key.project },
            (None, None) => CredentialKind::Code,
            (Some(_), Some(_)) => return Err(invalid_field("credential", "a login and a key")),
        };
        Ok(Self {
            id: parse_key(key)?,
            user: Some(UserId(row.user)).filter(|user| user.0 != 0),
            hash: hash(&row.hash)?,
            until: Some(LogTime(row.until_log_ms)).filter(|until| until.get() != 0),
            created_at_ms: row.made_at_ms,
            kind,
        })
    }
}
