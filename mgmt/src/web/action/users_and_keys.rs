//! Actions on users and API keys.

use pflex_admin::{mdm_read, user::UserChange};
use pflex_proto::pb::{
    ChangeUserRequest, CreateKeyRequest, CreateUserRequest, DeleteKeyRequest, DeleteUserRequest, ListKeysRequest,
    ListRequest, UserRole, UserRow,
};
use tonic::Code;

use super::{
    Action, ActionError, ActionParams, Call, Done, Field, FieldKind, FormLocation, Prefill, Subject, field,
    prefill::Choice,
};
use crate::web::lists::{List, rows::role_name};

const DAY_MS: u64 = 86_400_000;

const USERS: FormLocation = FormLocation::List(List::Users);
const KEYS: FormLocation = FormLocation::List(List::Keys);
const NEW_NAME: Field = field("name", "Name", FieldKind::NewName);
const USER: Field = field("name", "User", FieldKind::Existing);
const PASSWORD: Field = field("password", "New password", FieldKind::Password);
const PROJECT: Field = field("project", "Project", FieldKind::Optional).hint("Empty is the whole cluster");
const ROLE: Field = field(
    "role",
    "Role",
    FieldKind::Choice(&[
        ("monitor", "monitor: read-only access"),
        ("operator", "operator: manages storage"),
        ("admin", "admin: everything"),
    ]),
);

pub(super) const ACTIONS: &[Action] = &[
    Action::new("users/create", USERS, "Add a user", "The user logs in with this name and password.")
        .admin()
        .fields(&[NEW_NAME, PASSWORD, ROLE, PROJECT])
        .creates(List::Users)
        .run(|call| Box::pin(create_user(call))),
    Action::new("users/set-password", USERS, "Set a password", "Ends all of the user's sessions.")
        .admin()
        .fields(&[USER, PASSWORD])
        .in_rows()
        .prefill(|subject| Box::pin(users(subject, |_| true)))
        .run(|call| Box::pin(set_password(call))),
    Action::new("users/set-role", USERS, "Set a role", "Ends all of the user's sessions.")
        .admin()
        .fields(&[USER, ROLE])
        .in_rows()
        .prefill(|subject| Box::pin(users_with_roles(subject)))
        .ask(|call| Box::pin(async move { dependants(call, UserChange::Role(role(call.params).ok()?)).await }))
        .run(|call| Box::pin(set_role(call))),
    Action::new("users/disable", USERS, "Disable", "The user cannot log in, and all sessions and keys stop working.")
        .admin()
        .fields(&[USER])
        .destructive()
        .in_rows_when(|subject| subject.cell("state") != "disabled")
        .prefill(|subject| Box::pin(users(subject, |user| !user.disabled)))
        .ask(|call| Box::pin(dependants(call, UserChange::End)))
        .run(|call| Box::pin(set_disabled(call, true))),
    Action::new("users/enable", USERS, "Enable", "The user can log in again.")
        .admin()
        .fields(&[USER])
        .in_rows_when(|subject| subject.cell("state") == "disabled")
        .prefill(|subject| Box::pin(users(subject, |user| user.disabled)))
        .run(|call| Box::pin(set_disabled(call, false))),
    Action::new("users/delete", USERS, "Delete", "Deletes the user with their sessions and API keys.")
        .admin()
        .fields(&[USER])
        .destructive()
        .in_rows()
        .prefill(|subject| Box::pin(users(subject, |_| true)))
        .ask(|call| Box::pin(dependants(call, UserChange::End)))
        .run(|call| Box::pin(delete_user(call))),
    Action::new(
        "keys/create",
        KEYS,
        "Create an API key",
        "A program that sends the key has the permissions of its role. The key is shown only once.",
    )
    .admin()
    .fields(&[
        NEW_NAME,
        ROLE,
        field("days", "Validity in days", FieldKind::Number).hint("0 never expires"),
        PROJECT,
        field("shared", "Belongs to no user, and so outlives your account", FieldKind::Flag),
    ])
    .creates(List::Keys)
    .returns(&[("key", "The secret, which is not shown again")])
    .run(|call| Box::pin(create_key(call))),
    Action::new("keys/delete", KEYS, "Delete a key", "Programs that use the key lose access at once.")
        .admin()
        .fields(&[field("name", "Key", FieldKind::Existing)])
        .destructive()
        .in_rows()
        .prefill(|subject| Box::pin(keys(subject)))
        .run(|call| Box::pin(delete_key(call))),
];

async fn users(subject: &Subject<'_>, is_choice: fn(&UserRow) -> bool) -> Result<Prefill, ActionError> {
    let users = subject.users().await?.iter().filter(|user| is_choice(user));
    Ok(Prefill::default().choices("name", users.map(|user| &user.name)))
}

async fn users_with_roles(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    let users = subject.users().await?;
    let choice = |user: &UserRow| Choice {
        present: [("role", role_name(user.role()).to_owned())].into(),
        ..Choice::named(&user.name)
    };
    Ok(Prefill::default().entries("name", users.iter().map(choice)))
}

async fn keys(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    let keys = mdm_read!(subject.viewer.caller, Users.list_keys(ListKeysRequest::default()))?.keys;
    Ok(Prefill::default().choices("name", keys.into_iter().map(|key| key.name)))
}

async fn dependants(call: Call<'_>, change: UserChange) -> Option<String> {
    call.caller.dependent_keys(call.params.raw("name").trim(), change).await.ok()?
}

/// Returns the field `project`. Fails on MDMs that would ignore it, and so grant the whole cluster.
pub(super) async fn project(Call { caller, params, .. }: Call<'_>) -> Result<String, ActionError> {
    let name = params.raw("project").trim().to_owned();
    if !name.is_empty() {
        let found = mdm_read!(caller, Projects.list(ListRequest { stale: false, name: name.clone(), brief: false }));
        found.map_err(|error| ActionError::from(error).at_if(Code::NotFound, "project"))?;
    }
    Ok(name)
}

async fn create_user(call @ Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("name")?;
    let password = password(params)?;
    let role = role(params)?.into();
    let request =
        CreateUserRequest { name: name.clone(), password, role, project: project(call).await?, request: None };
    caller.create_user(request).await?;
    Ok(Done::new(format!("User {name} was created.")).object(name))
}

/// Applies a change to the action's user, and returns the user's name.
async fn change_user(call: Call<'_>, change: ChangeUserRequest) -> Result<String, ActionError> {
    let name = call.params.text("name")?;
    call.caller.change_user(ChangeUserRequest { name: name.clone(), ..change }).await?;
    Ok(name)
}

async fn set_password(call: Call<'_>) -> Result<Done, ActionError> {
    let change = ChangeUserRequest { password: Some(password(call.params)?), ..Default::default() };
    let name = change_user(call, change).await.map_err(|error| error.at_if(Code::InvalidArgument, "password"))?;
    Ok(Done::new(format!("The password of {name} was changed; the user must log in again.")))
}

async fn set_role(call: Call<'_>) -> Result<Done, ActionError> {
    let change = ChangeUserRequest { role: Some(role(call.params)?.into()), ..Default::default() };
    let name = change_user(call, change).await?;
    Ok(Done::new(format!("The role of {name} was changed; the user must log in again.")))
}

async fn set_disabled(call: Call<'_>, disabled: bool) -> Result<Done, ActionError> {
    let name = change_user(call, ChangeUserRequest { disabled: Some(disabled), ..Default::default() }).await?;
    Ok(Done::new(format!("User {name} was {}.", if disabled { "disabled" } else { "enabled" })))
}

async fn delete_user(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("name")?;
    caller.delete_user(DeleteUserRequest { name: name.clone(), ..Default::default() }).await?;
    Ok(Done::new(format!("User {name} and their API keys were deleted.")))
}

async fn create_key(call @ Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("name")?;
    let valid_ms = params.number::<u64>("days")?.saturating_mul(DAY_MS);
    let request = CreateKeyRequest {
        name: name.clone(),
        role: role(params)?.into(),
        valid_ms,
        shared: params.flag("shared")?,
        project: project(call).await?,
        request: None,
    };
    let key = caller.create_key(request).await?.key;
    Ok(Done::new(format!("Copy this key now, it is not shown again: {key}")).value("key", key).object(name))
}

async fn delete_key(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("name")?;
    caller.delete_key(DeleteKeyRequest { name: name.clone(), ..Default::default() }).await?;
    Ok(Done::new(format!("API key {name} was deleted.")))
}

/// Returns the required password parameter, without trimming whitespace.
fn password(params: &ActionParams) -> Result<String, ActionError> {
    params.text("password")?;
    Ok(params.raw("password").to_owned())
}

fn role(params: &ActionParams) -> Result<UserRole, ActionError> {
    match params.text("role")?.as_str() {
        "monitor" => Ok(UserRole::Monitor),
        "operator" => Ok(UserRole::Operator),
        "admin" => Ok(UserRole::Admin),
        other => Err(ActionError::field("role", format!("must be `monitor`, `operator` or `admin`, got “{other}”"))),
    }
}
