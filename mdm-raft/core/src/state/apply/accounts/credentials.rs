//! User credentials: login sessions, API keys and one-time login codes.

use pflex_proto::ids::LogTime;

use super::{Accounts, users};
use crate::{
    command::{ErrorCode, proto},
    state::{
        apply::{CommandRejection, Context, Effect, audit::AuditEvent, created, done, validate},
        limits::{
            ACCESS_TOKEN_MS, LOGIN_CODE_MS, LOGIN_IDLE_MS, LOGIN_LIFETIME_MS, MAX_CREDENTIALS, MAX_LOGINS_PER_USER,
        },
        model::{Credential, CredentialId, CredentialKind, TokenHash, UserId},
    },
};

impl Accounts {
    pub(in crate::state::apply) fn open_login(&mut self, context: Context, open: &proto::OpenLogin) -> Effect {
        let user = self.user_or_owner(open.user_id)?;
        let refresh = hash(&open.refresh_hash)?;
        let hash = hash(&open.access_hash)?;
        validate::text("login", "address", &open.from)?;
        if open.code_id != 0 {
            let code = CredentialId(open.code_id);
            let valid_code = self.credentials.get(code).filter(|code| code.kind == CredentialKind::Code);
            if valid_code.is_none_or(|code| code.user != user || code.is_expired(context.log_time)) {
                return Err(CommandRejection::new(
                    ErrorCode::NotFound,
                    "code",
                    "this one-time login code has expired or was already used",
                ));
            }
            self.credentials.remove(code);
        }
        let of_user = self
            .credentials
            .values()
            .filter(|one| one.user == user && matches!(one.kind, CredentialKind::Login { .. }));
        let of_user: Vec<CredentialId> = of_user.map(|one| one.id).collect();
        let too_many = (of_user.len() + 1).saturating_sub(MAX_LOGINS_PER_USER);
        of_user.into_iter().take(too_many).for_each(|oldest| drop(self.credentials.remove(oldest)));
        let begun = context.log_time;
        let kind = CredentialKind::Login { refresh, begun, until: after(begun, LOGIN_IDLE_MS) };
        let id = self.new_credential(context, user, hash, Some(after(begun, ACCESS_TOKEN_MS)), kind)?;
        if let Some(user) = user {
            self.users.update(user, |user| user.last_login_at_ms = context.wall_time_ms);
        }
        created(id.0, false)
    }

    pub(in crate::state::apply) fn open_login_event(&self, open: &proto::OpenLogin) -> AuditEvent {
        let who = self.user_label(open.user_id);
        let how = if open.code_id == 0 { "with the password" } else { "with a one-time login code" };
        AuditEvent::new("user.login", who.clone(), format!("logged in from {} {how}", open.from)).by(who)
    }

    pub(in crate::state::apply) fn refresh_login(&mut self, context: Context, refresh: &proto::RefreshLogin) -> Effect {
        let id = CredentialId(refresh.id);
        let hash = hash(&refresh.access_hash)?;
        let now = context.log_time;
        let login = self.credentials.get(id).filter(|login| !login.is_expired(now)).map(|login| &login.kind);
        let Some(CredentialKind::Login { refresh, begun, .. }) = login.cloned() else {
            return Err(CommandRejection::new(ErrorCode::NotFound, "login", "it has expired; log in again"));
        };
        let until = after(now, LOGIN_IDLE_MS).min(after(begun, LOGIN_LIFETIME_MS));
        self.credentials.update(id, |login| {
            login.hash = hash;
            login.until = Some(after(now, ACCESS_TOKEN_MS).min(until));
            login.kind = CredentialKind::Login { refresh, begun, until };
        });
        done(id.0)
    }

    /// Ends one login session, or all sessions of a user. The result is the number of sessions ended.
    pub(in crate::state::apply) fn end_logins(&mut self, end: &proto::EndLogins) -> Effect {
        let user = Some(UserId(end.user_id)).filter(|user| user.0 != 0);
        let ended = self.remove_credentials(|one| {
            let is_selected = if end.id == 0 { user.is_some() && one.user == user } else { one.id.0 == end.id };
            is_selected && matches!(one.kind, CredentialKind::Login { .. })
        });
        done(ended)
    }

    pub(in crate::state::apply) fn end_logins_event(&self, end: &proto::EndLogins) -> AuditEvent {
        if end.id != 0 {
            return AuditEvent::new("user.logout", "user", "logged out");
        }
        AuditEvent::new("user.logout", self.user_label(end.user_id), "was logged out everywhere")
    }

    pub(in crate::state::apply) fn create_key(&mut self, context: Context, create: &proto::CreateKey) -> Effect {
        let name = validate::name("key", &create.name)?;
        let user = self.user_or_owner(create.user_id)?;
        let hash = hash(&create.hash)?;
        let role = users::role(&format!("key {name}"), create.role())?;
        users::check_role(&format!("key {name}"), role, &create.project)?;
        if self.key_named(&name).is_some_and(|key| !key.is_expired(context.log_time)) {
            return Err(validate::exists("key", &name));
        }
        self.remove_credentials(|one| one.is_expired(context.log_time));
        let until = (create.valid_ms != 0).then(|| after(context.log_time, create.valid_ms));
        let id = self.new_credential(
            context,
            user,
            hash,
            until,
            CredentialKind::Key { name, role, project: create.project.clone() },
        )?;
        created(id.0, false)
    }

    pub(in crate::state::apply) fn create_key_event(create: &proto::CreateKey) -> AuditEvent {
        let word = create.role().as_str_name().trim_start_matches("ROLE_").to_lowercase();
        AuditEvent::new(
            "key.create",
            format!("key {}", create.name),
            format!("created with the role {word}{}", users::in_project(&create.project)),
        )
    }

    pub(in crate::state::apply) fn delete_key(&mut self, delete: &proto::DeleteKey) -> Effect {
        let found = self.key_named(&delete.name).map(|key| key.id);
        let id = found.ok_or_else(|| validate::not_found("key", &delete.name))?;
        self.credentials.remove(id);
        done(id.0)
    }

    pub(in crate::state::apply) fn delete_key_event(delete: &proto::DeleteKey) -> AuditEvent {
        AuditEvent::new("key.delete", format!("key {}", delete.name), "deleted")
    }

    pub(in crate::state::apply) fn create_login_code(
        &mut self,
        context: Context,
        create: &proto::CreateLoginCode,
    ) -> Effect {
        let user = self.user_or_owner(create.user_id)?;
        let hash = hash(&create.hash)?;
        let until = Some(after(context.log_time, LOGIN_CODE_MS));
        let id = self.new_credential(context, user, hash, until, CredentialKind::Code)?;
        created(id.0, false)
    }

    fn key_named(&self, name: &str) -> Option<&Credential> {
        self.credentials.values().find(|one| matches!(&one.kind, CredentialKind::Key { name: key, .. } if key == name))
    }

    /// Stores a new credential. Expired credentials are purged here, the only place where the table can be full.
    fn new_credential(
        &mut self,
        context: Context,
        user: Option<UserId>,
        hash: TokenHash,
        until: Option<LogTime>,
        kind: CredentialKind,
    ) -> Result<CredentialId, CommandRejection> {
        let over = self.credentials.values().filter(|one| one.is_expired(context.log_time)).count();
        if self.credentials.len() - over >= MAX_CREDENTIALS {
            return Err(validate::limit("login", MAX_CREDENTIALS, "logins and API keys"));
        }
        self.remove_credentials(|one| one.is_expired(context.log_time));
        let id = CredentialId(context.revision.get());
        let created_at_ms = context.wall_time_ms;
        self.credentials.put(Credential { id, user, hash, until, created_at_ms, kind });
        Ok(id)
    }

    pub(in crate::state::apply) fn remove_credentials(&mut self, which: impl Fn(&Credential) -> bool) -> u64 {
        let gone: Vec<CredentialId> = self.credentials.values().filter(|one| which(one)).map(|one| one.id).collect();
        gone.iter().for_each(|id| drop(self.credentials.remove(*id)));
        gone.len() as u64
    }

    fn user_or_owner(&self, id: u64) -> Result<Option<UserId>, CommandRejection> {
        if id == 0 {
            return Ok(None);
        }
        match self.users.get(UserId(id)) {
            Some(user) if !user.disabled => Ok(Some(user.id)),
            Some(_) | None => Err(CommandRejection::new(ErrorCode::NotFound, "user", "it was deleted or is disabled")),
        }
    }

    fn user_label(&self, id: u64) -> String {
        if id == 0 {
            return "owner".to_owned();
        }
        self.users.get(UserId(id)).map_or_else(|| format!("user #{id}"), |user| format!("user {}", user.name))
    }
}

fn hash(bytes: &[u8]) -> Result<TokenHash, CommandRejection> {
    bytes.try_into().map(TokenHash).map_err(|_| validate::invalid("token", "its hash must have 32 bytes"))
}

const fn after(time: LogTime, ms: u64) -> LogTime {
    LogTime(time.get().saturating_add(ms))
}
