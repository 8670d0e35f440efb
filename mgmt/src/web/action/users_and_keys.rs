//! The web console's actions on users and API keys.

use pflex_proto::pb::{
    ChangeUserRequest, CreateKeyRequest, CreateUserRequest, DeleteKeyRequest, DeleteUserRequest, UserRole,
    users_client::UsersClient,
};

use super::{ActionError, ActionParams, definitions::AccountVerb as Verb};
use crate::{cluster::mdm_write, login::Viewer};

const DAY_MS: u64 = 86_400_000;

/// Executes an action on a user or API key and returns the success message.
pub(super) async fn perform(verb: Verb, viewer: &Viewer, params: &ActionParams) -> Result<String, ActionError> {
    let (caller, name) = (&viewer.caller, params.text("name")?);
    let change = ChangeUserRequest { name: name.clone(), ..Default::default() };
    match verb {
        Verb::CreateUser => {
            let (password, role) = (password(params)?, role(params)?.into());
            let request = CreateUserRequest { name: name.clone(), password, role, ..Default::default() };
            mdm_write!(caller, UsersClient.create_user(request))?;
            Ok(format!("User {name} was created."))
        }
        Verb::SetPassword => {
            let request = ChangeUserRequest { password: Some(password(params)?), ..change };
            mdm_write!(caller, UsersClient.change_user(request))?;
            Ok(format!("The password of {name} was changed; the user must log in again."))
        }
        Verb::SetRole => {
            let request = ChangeUserRequest { role: Some(role(params)?.into()), ..change };
            mdm_write!(caller, UsersClient.change_user(request))?;
            Ok(format!("The role of {name} was changed; the user must log in again."))
        }
        Verb::DisableUser | Verb::EnableUser => {
            let disabled = verb == Verb::DisableUser;
            mdm_write!(caller, UsersClient.change_user(ChangeUserRequest { disabled: Some(disabled), ..change }))?;
            Ok(format!("User {name} was {}.", if disabled { "disabled" } else { "enabled" }))
        }
        Verb::DeleteUser => {
            let request = DeleteUserRequest { name: name.clone(), ..Default::default() };
            mdm_write!(caller, UsersClient.delete_user(request))?;
            Ok(format!("User {name} and their API keys were deleted."))
        }
        Verb::CreateKey => {
            let valid_ms = params.number::<u64>("days")?.saturating_mul(DAY_MS);
            let request = CreateKeyRequest { name, role: role(params)?.into(), valid_ms, ..Default::default() };
            let key = mdm_write!(caller, UsersClient.create_key(request))?.key;
            Ok(format!("Copy this key now, it is not shown again: {key}"))
        }
        Verb::DeleteKey => {
            let request = DeleteKeyRequest { name: name.clone(), ..Default::default() };
            mdm_write!(caller, UsersClient.delete_key(request))?;
            Ok(format!("API key {name} was deleted."))
        }
    }
}

/// Returns the console action's required password parameter, without trimming whitespace.
fn password(params: &ActionParams) -> Result<String, ActionError> {
    params.text("password")?;
    Ok(params.raw("password").to_owned())
}

fn role(params: &ActionParams) -> Result<UserRole, ActionError> {
    match params.text("role")?.as_str() {
        "monitor" => Ok(UserRole::Monitor),
        "operator" => Ok(UserRole::Operator),
        "admin" => Ok(UserRole::Admin),
        other => {
            Err(ActionError::InvalidValue(format!("`role` must be `monitor`, `operator` or `admin`, got “{other}”")))
        }
    }
}
