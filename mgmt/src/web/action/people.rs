//! Actions on users and API keys.

use pflex_proto::pb::{
    ChangeUserRequest, CreateKeyRequest, CreateUserRequest, DeleteKeyRequest, DeleteUserRequest, UserRole,
    users_client::UsersClient,
};

use super::{Given, Refusal, table::PeopleVerb as Verb};
use crate::{cluster::change, login::Viewer};

const DAY_MS: u64 = 86_400_000;

/// Executes a user or API key action and returns the confirmation text.
pub(super) async fn perform(verb: Verb, viewer: &Viewer, given: &Given) -> Result<String, Refusal> {
    let (caller, name) = (&viewer.caller, given.text("name")?);
    let change = ChangeUserRequest { name: name.clone(), ..Default::default() };
    match verb {
        Verb::CreateUser => {
            let (password, role) = (password(given)?, role(given)?.into());
            let request = CreateUserRequest { name: name.clone(), password, role, ..Default::default() };
            change!(caller, UsersClient.create_user(request))?;
            Ok(format!("User {name} was created."))
        }
        Verb::SetPassword => {
            let request = ChangeUserRequest { password: Some(password(given)?), ..change };
            change!(caller, UsersClient.change_user(request))?;
            Ok(format!("The password of {name} was changed; the user must log in again."))
        }
        Verb::SetRole => {
            let request = ChangeUserRequest { role: Some(role(given)?.into()), ..change };
            change!(caller, UsersClient.change_user(request))?;
            Ok(format!("The role of {name} was changed; the user must log in again."))
        }
        Verb::DisableUser | Verb::EnableUser => {
            let disabled = verb == Verb::DisableUser;
            change!(caller, UsersClient.change_user(ChangeUserRequest { disabled: Some(disabled), ..change }))?;
            Ok(format!("User {name} was {}.", if disabled { "disabled" } else { "enabled" }))
        }
        Verb::DeleteUser => {
            let request = DeleteUserRequest { name: name.clone(), ..Default::default() };
            change!(caller, UsersClient.delete_user(request))?;
            Ok(format!("User {name} and their API keys were deleted."))
        }
        Verb::CreateKey => {
            let valid_ms = given.number::<u64>("days")?.saturating_mul(DAY_MS);
            let request = CreateKeyRequest { name, role: role(given)?.into(), valid_ms, ..Default::default() };
            let key = change!(caller, UsersClient.create_key(request))?.key;
            Ok(format!("Copy this key now, it is not shown again: {key}"))
        }
        Verb::DeleteKey => {
            let request = DeleteKeyRequest { name: name.clone(), ..Default::default() };
            change!(caller, UsersClient.delete_key(request))?;
            Ok(format!("API key {name} was deleted."))
        }
    }
}

/// Returns the required password without trimming whitespace.
fn password(given: &Given) -> Result<String, Refusal> {
    given.text("password")?;
    Ok(given.raw("password").to_owned())
}

fn role(given: &Given) -> Result<UserRole, Refusal> {
    match given.text("role")?.as_str() {
        "monitor" => Ok(UserRole::Monitor),
        "operator" => Ok(UserRole::Operator),
        "admin" => Ok(UserRole::Admin),
        other => Err(Refusal::Value(format!("`role` must be `monitor`, `operator` or `admin`, got “{other}”"))),
    }
}
