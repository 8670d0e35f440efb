//! Users and their API keys.

use pflex_proto::pb::{KeyRow, ListKeysRequest, UserRole};

use crate::{Admin, MdmError, mdm_read};

operations! {
    create_user = Users.create_user(CreateUserRequest) -> UserRow;
    change_user = Users.change_user(ChangeUserRequest) -> UserRow;
    delete_user = Users.delete_user(DeleteUserRequest) -> DeleteUserReply;
    create_key = Users.create_key(CreateKeyRequest) -> CreateKeyReply;
    delete_key = Users.delete_key(DeleteKeyRequest) -> DeleteKeyReply;
    set_access = Users.set_access(SetAccessRequest) -> SetAccessReply;
}

/// What is about to happen to a user.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum UserChange {
    /// The user gets this role.
    Role(UserRole),
    /// The user is confined to a project.
    Project,
    /// The user is disabled or deleted.
    End,
}

impl Admin {
    /// Returns a warning that names the keys which the change would weaken or end, if there are any.
    ///
    /// # Errors
    /// If the keys cannot be listed.
    pub async fn dependent_keys(&self, user: &str, change: UserChange) -> Result<Option<String>, MdmError> {
        let keys = mdm_read!(self, Users.list_keys(ListKeysRequest::default()))?.keys;
        let is_affected = |key: &&KeyRow| !matches!(change, UserChange::Role(role) if key.role() <= role);
        let own = keys.iter().filter(|key| key.user == user && !key.shared);
        let names: Vec<&str> = own.filter(is_affected).map(|key| key.name.as_str()).collect();
        let effect = match change {
            UserChange::Role(_) => "lose their role",
            UserChange::Project => "are confined to the project",
            UserChange::End => "stop working",
        };
        let remedy = "a key from `pflex key create --shared` depends on no user";
        Ok((!names.is_empty()).then(|| format!("these API keys of {user} {effect}: {}; {remedy}", names.join(", "))))
    }
}
