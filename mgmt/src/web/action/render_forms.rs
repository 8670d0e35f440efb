//! Renders the HTML forms of the actions that the user's role allows.

use maud::{Markup, html};
use tonic::Code;

use super::{
    ActionError, ActionParams, FormValues,
    definitions::{ACTIONS, AccountVerb, Action, Field, FieldKind, FormLocation, Verb},
};
use crate::{cluster::ClusterPoll, login::Viewer};

/// Renders the forms at `location` that the user's role allows. `object` is the page's subject, `typed` holds values to
/// prefill, and `snapshots` are the volume's snapshots.
pub(crate) fn forms(
    place: FormLocation,
    object: &str,
    viewer: &Viewer,
    known: &ClusterPoll,
    typed: &FormValues,
    snapshots: &[&str],
) -> Markup {
    let actions = ACTIONS.iter().filter(|action| action.location == place && viewer.has_role(action.role));
    let actions: Vec<_> = actions
        .filter(|action| !snapshots.is_empty() || action.fields.iter().all(|field| field.kind != FieldKind::Snapshot))
        .collect();
    let context = Context { object, known, typed, snapshots };
    html! {
        @if !actions.is_empty() {
            section.actions aria-label="Actions" {
                @for action in actions {
                    @let class = is_destructive(action).then_some("grave");
                    details id={ "do-" (action.path.replace('/', "-")) } class=[class] {
                        summary { (action.title) }
                        (form(action, viewer.csrf(), &context, None))
                    }
                }
            }
        }
    }
}

/// Renders a refused action's form with the submitted values, except passwords, and with the error.
pub(crate) fn refused_form(
    action: &Action,
    csrf: &str,
    known: &ClusterPoll,
    given: &ActionParams,
    snapshots: &[&str],
    error: &ActionError,
) -> Markup {
    let typed = action.fields.iter().map(|field| ((action.path, field.name), given.raw(field.name).to_owned()));
    let object = action.fields.iter().find(|field| field.kind == FieldKind::Object);
    let object = object.map_or("", |field| given.raw(field.name));
    let context = Context { object, known, typed: &typed.collect(), snapshots };
    html! { div.refused { (form(action, csrf, &context, Some(error))) } }
}

/// The values and choices that a form's fields show.
struct Context<'a> {
    object: &'a str,
    known: &'a ClusterPoll,
    typed: &'a FormValues,
    snapshots: &'a [&'a str],
}

/// Whether the action deletes something, cuts off access, or takes storage out of service.
fn is_destructive(action: &Action) -> bool {
    action.fields.iter().any(|field| field.kind == FieldKind::ConfirmName)
        || matches!(
            action.verb,
            Verb::UnmapVolume
                | Verb::DrainServer
                | Verb::DrainDevice
                | Verb::DisapproveClient
                | Verb::Accounts(AccountVerb::DisableUser | AccountVerb::DeleteUser | AccountVerb::DeleteKey)
        )
}

/// Returns the name of the visible field that an error is about. Validation errors begin with it, in backticks.
fn field_at_fault(action: &Action, error: &ActionError) -> Option<&'static str> {
    let message = error.to_string();
    let name = match error {
        ActionError::Cluster(error) if error.code() == Some(Code::AlreadyExists) => "name",
        _ if message.starts_with("the confirmation does not match") => "again",
        _ => message.strip_prefix('`')?.split_once('`')?.0,
    };
    action.fields.iter().find(|field| field.name == name && field.kind != FieldKind::Object).map(|field| field.name)
}

fn form(action: &Action, csrf: &str, context: &Context<'_>, error: Option<&ActionError>) -> Markup {
    let class = is_destructive(action).then_some("grave");
    let at_fault = error.and_then(|error| field_at_fault(action, error));
    html! {
        form method="post" action={ "/do/" (action.path) } class=[class] {
            @if let (Some(error), None) = (error, at_fault) {
                p.notice.bad role="alert" { "The action failed: " (error) }
            }
            p { (action.description) }
            input type="hidden" name="csrf" value=(csrf);
            @for field in action.fields {
                @let error = error.filter(|_| at_fault == Some(field.name));
                @let typed = context.typed.get(&(action.path, field.name)).map(String::as_str);
                (input(field, context, typed, error.is_some()))
                @if let Some(error) = error { p #field-error .field-error role="alert" { (error) } }
            }
            button class=[class] { (action.title) }
        }
    }
}

/// Maximum entries in a console form's drop-down list; beyond it a text field is shown.
const MAX_CHOICES: usize = 200;

/// Returns the values and labels of a field's drop-down list; `None` if the field is typed in.
fn choices<'a>(field: &Field, context: &Context<'a>, typed: Option<&'a str>) -> Option<Vec<(&'a str, &'a str)>> {
    let known = context.known;
    let mut names: Vec<&str> = match field.kind {
        FieldKind::Choice(choices) => return Some(choices.to_vec()),
        FieldKind::Pool => known.pools.iter().filter_map(|row| Some(row.pool.as_ref()?.name.as_str())).collect(),
        FieldKind::Client => known.clients.iter().filter_map(|row| Some(row.sdc.as_ref()?.name.as_str())).collect(),
        FieldKind::Snapshot => context.snapshots.to_vec(),
        FieldKind::Object
        | FieldKind::ConfirmName
        | FieldKind::Text
        | FieldKind::Optional
        | FieldKind::Password
        | FieldKind::Secret
        | FieldKind::Size
        | FieldKind::Number => return None,
    };
    // A submitted object that no longer exists stays selected, or resubmitting would act on another one.
    if let Some(typed) = typed.filter(|typed| !typed.is_empty() && !names.contains(typed)) {
        names.push(typed);
    }
    (names.len() <= MAX_CHOICES).then(|| names.into_iter().map(|name| (name, name)).collect())
}

fn input(field: &Field, context: &Context<'_>, typed: Option<&str>, is_invalid: bool) -> Markup {
    let (kind, value, placeholder, is_required) = match field.kind {
        FieldKind::Object => return html! { input type="hidden" name=(field.name) value=(context.object); },
        FieldKind::Password => (Some("password"), None, None, true),
        FieldKind::Secret => (Some("password"), None, None, false),
        FieldKind::Size | FieldKind::Number if field.is_optional => (None, typed, Some("unchanged"), false),
        FieldKind::Size => (None, typed, Some("10GiB"), true),
        FieldKind::Number => (Some("number"), typed.or(Some("0")), None, true),
        FieldKind::Text | FieldKind::Optional | FieldKind::Choice(_) => (None, typed, None, false),
        FieldKind::ConfirmName | FieldKind::Pool | FieldKind::Client | FieldKind::Snapshot => (None, typed, None, true),
    };
    let (invalid, described_by) = (is_invalid.then_some("true"), is_invalid.then_some("field-error"));
    html! {
        label {
            (field.label)
            @if field.kind == FieldKind::ConfirmName { ": " b { (context.object) } }
            @if let Some(choices) = choices(field, context, typed) {
                select name=(field.name) aria-invalid=[invalid] aria-describedby=[described_by] autofocus[is_invalid] {
                    @for (value, label) in choices {
                        option value=(value) selected[typed == Some(value)] { (label) }
                    }
                }
            } @else {
                input name=(field.name) required[is_required] type=[kind] value=[value] placeholder=[placeholder]
                    min=[(kind == Some("number")).then_some("0")] spellcheck="false"
                    autocomplete=(if kind == Some("password") { "new-password" } else { "off" })
                    aria-invalid=[invalid] aria-describedby=[described_by] autofocus[is_invalid];
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::{Sdc, SdcRow};

    use super::*;

    fn refused(path: &str, given: &[(&str, &str)], error: &str) -> String {
        let action = ACTIONS.iter().find(|action| action.path == path).unwrap();
        let given: Vec<_> = given.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let error = ActionError::InvalidValue(error.to_owned());
        refused_form(action, "", &ClusterPoll::default(), &given.into(), &["db@new"], &error).into_string()
    }

    #[test]
    fn a_refused_form_keeps_its_values_and_marks_the_field_at_fault() {
        let page = refused("volumes/create", &[("name", "\"<db>"), ("size", "ten")], "`size` is “ten”");
        assert!(page.contains("value=\"&quot;&lt;db&gt;\"") && !page.contains("grave"), "{page}");
        let (before, size) = page.split_once("name=\"size\"").unwrap();
        assert!(!before.contains("aria-invalid") && !before.contains("role=\"alert\""), "{page}");
        assert!(size.contains("value=\"ten\"") && size.contains("aria-invalid") && size.contains("is “ten”"), "{page}");
    }

    #[test]
    fn a_refused_form_never_returns_a_password() {
        for path in ["users/create", "users/set-password", "alerts/email"] {
            let page = refused(path, &[("password", "hunter2")], "no");
            assert!(page.contains("type=\"password\"") && !page.contains("hunter2"), "{page}");
        }
    }

    #[test]
    fn a_refused_form_does_not_switch_to_another_snapshot() {
        let page = refused("volumes/delete-snapshot", &[("volume", "db"), ("snapshot", "db@gone")], "`volume` is busy");
        assert!(page.contains("value=\"db@gone\" selected") && page.contains("class=\"grave\""), "{page}");
        assert!(page.contains("The action failed: `volume` is busy"), "a hidden field shows no error: {page}");
    }

    #[test]
    fn many_clients_get_a_text_field_instead_of_a_list() {
        let client = |n: usize| SdcRow {
            sdc: Some(Sdc { name: format!("client-{n}"), ..Default::default() }),
            ..Default::default()
        };
        let shown = |count| {
            let poll = ClusterPoll { clients: (0..count).map(client).collect(), ..ClusterPoll::default() };
            let field = Field { name: "client", label: "Client", kind: FieldKind::Client, is_optional: false };
            let context = Context { object: "", known: &poll, typed: &FormValues::new(), snapshots: &[] };
            input(&field, &context, None, false).into_string()
        };
        assert!(shown(MAX_CHOICES).contains(">client-199</option>"));
        let many = shown(8_192);
        assert!(many.contains("<input name=\"client\" required") && !many.contains("client-0"), "{many}");
    }
}
