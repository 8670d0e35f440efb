//! User accounts.

use pflex_proto::auth::roles::Role;

use super::Accounts;
use crate::{
    command::proto,
    state::{
        apply::{CommandRejection, Context, Effect, audit::AuditEvent, created, done, validate},
        limits::{MAX_TEXT_BYTES, MAX_USERS},
        model::{CredentialKind, Password, User, UserId},
    },
};

impl Accounts {
    pub(in crate::state::apply) fn create_user(&mut self, context: Context, create: &proto::CreateUser) -> Effect {
        let name = validate::name("user", &create.name)?;
        if self.user_by_name(&name).is_some() {
            return Err(validate::exists("user", &name));
        }
        if self.users.len() >= MAX_USERS {
            return Err(validate::limit(format!("user {name}"), MAX_USERS, "users"));
        }
        let role = role(&format!("user {name}"), create.role())?;
        check_role(&format!("user {name}"), role, &create.project)?;
        let hash = password(&name, &create.password_hash)?;
        let id = UserId(context.revision.get());
        let created_at_ms = context.wall_time_ms;
        self.users.put(User {
            id,
            name,
            role,
            disabled: false,
            created_at_ms,
            last_login_at_ms: 0,
            project: create.project.clone(),
        });
        self.passwords.put(Password { user: id, hash });
        created(id.0, false)
    }

    pub(in crate::state::apply) fn create_user_event(create: &proto::CreateUser) -> AuditEvent {
        let role = Role::from_log(create.role()).map_or("nobody", Role::label);
        AuditEvent::new(
            "user.create",
            format!("user {}", create.name),
            format!("created as {role}{}", in_project(&create.project)),
        )
    }

    /// Changes a user's role, password or disabled flag, and revokes the user's login sessions and login codes. API
    /// keys remain.
    pub(in crate::state::apply) fn change_user(&mut self, change: &proto::ChangeUser) -> Effect {
        let id = self.named_user(&change.name)?;
        let object = format!("user {}", change.name);
        let role = change.role.is_some().then(|| role(&object, change.role())).transpose()?;
        let hash = (!change.password_hash.is_empty()).then(|| password(&change.name, &change.password_hash));
        let hash = hash.transpose()?;
        if let Some(user) = self.users.get(id) {
            check_role(&object, role.unwrap_or(user.role), change.project.as_ref().unwrap_or(&user.project))?;
        }
        self.users.update(id, |user| {
            user.project = change.project.clone().unwrap_or_else(|| user.project.clone());
            user.role = role.unwrap_or(user.role);
            user.disabled = change.disabled.unwrap_or(user.disabled);
        });
        if let Some(hash) = hash {
            self.passwords.put(Password { user: id, hash });
        }
        self.remove_credentials(|credential| {
            credential.user == Some(id) && !matches!(credential.kind, CredentialKind::Key { .. })
        });
        done(id.0)
    }

    pub(in crate::state::apply) fn change_user_event(change: &proto::ChangeUser) -> AuditEvent {
        let role = change.role.and_then(|_| Role::from_log(change.role()));
        let phrases = [
            role.map(|role| format!("is {} now", role.label())),
            change.disabled.map(|disabled| if disabled { "was disabled" } else { "was enabled" }.to_owned()),
            change.project.as_deref().map(|project| match project {
                "" => "is in no project now".to_owned(),
                project => format!("is in project {project} now"),
            }),
            (!change.password_hash.is_empty()).then(|| "has a new password".to_owned()),
        ];
        let phrases: Vec<String> = phrases.into_iter().flatten().collect();
        AuditEvent::new("user.change", format!("user {}", change.name), phrases.join(", "))
    }

    pub(in crate::state::apply) fn delete_user(&mut self, delete: &proto::DeleteUser) -> Effect {
        let id = self.named_user(&delete.name)?;
        self.users.remove(id);
        if self.passwords.contains(id) {
            self.passwords.remove(id);
        }
        self.remove_credentials(|credential| credential.user == Some(id));
        done(id.0)
    }

    pub(in crate::state::apply) fn delete_user_event(delete: &proto::DeleteUser) -> AuditEvent {
        AuditEvent::new("user.delete", format!("user {}", delete.name), "deleted, including logins and API keys")
    }

    pub(in crate::state::apply) fn named_user(&self, name: &str) -> Result<UserId, CommandRejection> {
        self.user_by_name(name).map(|user| user.id).ok_or_else(|| validate::not_found("user", name))
    }
}

/// Converts a command's role field, rejecting an unspecified role.
pub(crate) fn role(object: &str, role: proto::Role) -> Result<Role, CommandRejection> {
    Role::from_log(role).ok_or_else(|| validate::invalid(object, "it needs a role: monitor, operator or admin"))
}

pub(super) fn check_role(object: &str, role: Role, project: &str) -> Result<(), CommandRejection> {
    if role == Role::Admin && !project.is_empty() {
        return Err(validate::invalid(object, "a project has no administrators; choose the role monitor or operator"));
    }
    Ok(())
}

pub(super) fn in_project(project: &str) -> String {
    if project.is_empty() { String::new() } else { format!(" in project {project}") }
}

/// Validates a password hash computed by an MDM. The password itself never reaches the Raft log.
fn password(user: &str, hash: &str) -> Result<String, CommandRejection> {
    if hash.starts_with("$argon2") && hash.len() <= MAX_TEXT_BYTES {
        return Ok(hash.to_owned());
    }
    Err(validate::invalid(format!("user {user}"), "internal error: the password hash is not a valid argon2 hash"))
}

trait FromLog: Sized {
    fn from_log(role: proto::Role) -> Option<Self>;
}

impl FromLog for Role {
    fn from_log(role: proto::Role) -> Option<Self> {
        u32::try_from(i32::from(role)).ok().and_then(Self::from_code)
    }
}
