//! Executes an action, with the checks that all actions share. Handlers call the MDM with the user's own token, so
//! that the console cannot exceed the user's permissions.

use pflex_admin::mdm_read;
use pflex_proto::pb::{UserRole, WhoAmIRequest};
use serde_json::Value;
use tonic::Code;

use super::{Action, ActionError, ActionParams, FieldKind};
use crate::{
    cluster::Caller,
    login::{Notice, Viewer},
    web::{App, unknown_field_warnings},
};

/// Names of safety options that the command line offers as flags. A console action refuses an unknown field that begins
/// with one, because ignoring it would silently drop the protection.
const PROTECTIONS: [&str; 8] =
    ["access", "bandwidth", "exclusive", "iops", "protect", "read_only", "retention", "token_mode"];

/// One request to perform an action.
#[derive(Clone, Copy)]
pub(crate) struct Call<'a> {
    pub(super) app: &'a App,
    pub(super) viewer: &'a Viewer,
    pub(super) caller: &'a Caller,
    pub(super) params: &'a ActionParams,
}

impl Call<'_> {
    /// Rechecks the user's role with the cluster before a console-local action, because the session's role dates from
    /// login.
    pub(super) async fn recheck_role(self, role: UserRole) -> Result<(), ActionError> {
        let me = mdm_read!(self.caller, Users.who_am_i(WhoAmIRequest {}))?;
        if me.role() >= role { Ok(()) } else { Err(ActionError::InsufficientRole) }
    }
}

/// The result of a successful action.
#[derive(Default, Debug)]
pub(crate) struct Done {
    /// The result, as a sentence.
    pub(crate) text: String,
    pub(crate) warnings: Vec<String>,
    /// The names of the objects that the action created.
    pub(crate) objects: Vec<String>,
    /// The keys that the action adds to the HTTP API's response.
    pub(crate) values: Vec<(&'static str, String)>,
    /// The page that a browser opens next, if not the one that had the form.
    pub(crate) next_page: Option<String>,
}

impl Done {
    pub(super) fn new(text: impl Into<String>) -> Self {
        Self { text: text.into(), ..Self::default() }
    }

    pub(super) fn object(mut self, name: impl Into<String>) -> Self {
        self.objects.push(name.into());
        self
    }

    pub(super) fn value(mut self, key: &'static str, value: impl Into<String>) -> Self {
        self.values.push((key, value.into()));
        self
    }

    pub(super) fn warning(mut self, warning: Option<String>) -> Self {
        self.warnings.extend(warning);
        self
    }

    pub(super) fn go_to(self, url: impl Into<String>) -> Self {
        Self { next_page: Some(url.into()), ..self }
    }

    /// Adds a command for the user to paste, which the next page shows once and the HTTP API returns as `command`.
    pub(super) fn command(self, command: impl Into<String>) -> Self {
        self.value(COMMAND, command)
    }

    /// Adds a secret for the user to copy, which the next page shows once and the HTTP API returns as `token`.
    pub(super) fn token(self, token: impl Into<String>) -> Self {
        self.value(TOKEN, token)
    }
}

const COMMAND: &str = "command";
const TOKEN: &str = "token";

impl From<Done> for Notice {
    fn from(done: Done) -> Self {
        let command = done.values.into_iter().find(|(key, _)| [COMMAND, TOKEN].contains(key)).map(|(_, text)| text);
        Self { text: done.text, warnings: done.warnings, command }
    }
}

/// Performs an action with its safety checks. `query` has the URL's query parameters; no action takes any, so they
/// count as unknown fields.
pub(crate) async fn run(
    action: &Action,
    app: &App,
    viewer: &Viewer,
    params: &ActionParams,
    query: &ActionParams,
) -> Result<Done, ActionError> {
    if !viewer.may_perform(action) {
        return Err(ActionError::InsufficientRole);
    }
    let unknown = unknown_fields(action, params, query)?;
    let call = Call { app, viewer, caller: &viewer.caller, params };
    let risk = match action.risk {
        Some(check) => check(call).await,
        None => None,
    };
    let mut done = (action.perform)(call).await.map_err(|mut refusal| {
        // A missing field is often a misspelled one, so the error also names the unknown fields.
        if let ActionError::InvalidValue(message) | ActionError::InvalidField { message, .. } = &mut refusal
            && !unknown.is_empty()
        {
            let names = unknown_field_warnings::format_names(unknown.iter().copied());
            *message = format!("{message}; unknown fields: {names}");
        }
        at_new_name(action, params, refusal)
    })?;
    // The OpenAPI document promises exactly these keys.
    debug_assert!(done.values.iter().map(|it| it.0).eq(action.returns.iter().map(|it| it.0)), "{}", action.path);
    done.warnings.splice(0..0, risk);
    Ok(done.warning(unknown_field_warnings::ignored_warning(&unknown)))
}

/// Returns what a browser user must confirm before the action is performed, if anything.
pub(crate) async fn risk(action: &Action, app: &App, viewer: &Viewer, params: &ActionParams) -> Option<String> {
    if !viewer.may_perform(action) {
        return None;
    }
    for check in [action.question, action.risk].into_iter().flatten() {
        if let Some(risk) = check(Call { app, viewer, caller: &viewer.caller, params }).await {
            return Some(risk);
        }
    }
    None
}

/// Attributes the MDM's refusal of a taken or malformed name to the field with that name.
fn at_new_name(action: &Action, params: &ActionParams, error: ActionError) -> ActionError {
    let Some(field) = action.fields.iter().find(|field| field.kind == FieldKind::NewName) else { return error };
    let name = params.raw(field.name).trim();
    // INVALID_ARGUMENT may be about another field, so it is attributed only if the name is evidently malformed.
    let is_plausible = name.starts_with(|letter: char| letter.is_ascii_alphanumeric())
        && name.chars().all(|letter| letter.is_ascii_alphanumeric() || "._-".contains(letter));
    let error = error.at_if(Code::AlreadyExists, field.name);
    if is_plausible { error } else { error.at_if(Code::InvalidArgument, field.name) }
}

/// Returns the names of the request's unknown fields, which will be ignored. Fails if ignoring one is unsafe.
fn unknown_fields<'a>(
    action: &Action,
    params: &'a ActionParams,
    query: &'a ActionParams,
) -> Result<Vec<&'a str>, ActionError> {
    let is_known = |name: &str| action.fields.iter().any(|field| field.name == name);
    let fields: Vec<_> = params.pairs().filter(|(name, _)| !is_known(name)).chain(query.pairs()).collect();
    let names: Vec<_> = fields.iter().map(|(name, _)| *name).collect();
    let refuse = |names: &[&str]| {
        let known = unknown_field_warnings::format_names(action.fields.iter().map(|field| field.name));
        let names = unknown_field_warnings::format_names(names.iter().copied());
        ActionError::InvalidValue(format!(
            "unknown field {names}; nothing was changed; the body of {} takes {known}",
            action.path
        ))
    };
    for (name, value) in fields {
        let value = Value::from(value);
        if let Some(why) = unknown_field_warnings::refusal(name, &value) {
            return Err(ActionError::InvalidValue(why));
        }
        let is_protection = PROTECTIONS.iter().any(|it| name.starts_with(it)) && !name.starts_with("protection_domain");
        if is_protection && unknown_field_warnings::is_set(&value) {
            return Err(refuse(&[name]));
        }
    }
    // Refuse a request with only unknown fields: if its one field is misspelled, the action would see an empty value
    // and clear the setting.
    if !names.is_empty() && !action.fields.is_empty() && !params.pairs().any(|(name, _)| is_known(name)) {
        return Err(refuse(&names));
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn ignored(path: &str, body: Value) -> Result<String, String> {
        let action = crate::web::action::find(path).unwrap();
        let params = ActionParams::from_json(body).unwrap();
        let query = ActionParams::default();
        unknown_fields(action, &params, &query).map(|names| names.join(" ")).map_err(|refusal| refusal.to_string())
    }

    #[test]
    fn an_unknown_field_is_ignored_only_if_that_is_harmless() {
        assert_eq!(
            ignored("volumes/create", json!({"name": "a", "note": "x", "encrypted": false})).unwrap(),
            "encrypted note"
        );
        assert_eq!(ignored("volumes/limit", json!({"volume": "a", "iops": 5})).unwrap(), "");
        for (path, body, named) in [
            ("volumes/create", json!({"name": "a", "encrypted": true}), "`encrypted`"),
            ("volumes/delete", json!({"volume": "a", "dry_run": true}), "`dry_run`"),
            ("volumes/snapshot", json!({"volume": "a", "protect": "30d"}), "`protect`"),
            ("volumes/snapshot", json!({"volume": "a", "protected_until": "1h"}), "`protected_until`"),
            ("alerts/webhook", json!({"ulr": "https://example.org"}), "`ulr`"),
        ] {
            assert!(ignored(path, body).unwrap_err().contains(named), "{path}");
        }
    }
}
