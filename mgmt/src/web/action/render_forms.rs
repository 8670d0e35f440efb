//! Renders the HTML forms of the actions that the user's role allows.

use maud::{Markup, html};

use super::{
    FormValues,
    definitions::{ACTIONS, Action, Field, FieldKind, FormLocation},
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
    html! {
        @if !actions.is_empty() {
            section.actions aria-label="Actions" {
                @for action in actions {
                    details id={ "do-" (action.path.replace('/', "-")) } {
                        summary { (action.title) }
                        (form(action, object, viewer, known, typed, snapshots))
                    }
                }
            }
        }
    }
}

fn form(
    action: &Action,
    object: &str,
    viewer: &Viewer,
    known: &ClusterPoll,
    typed: &FormValues,
    snapshots: &[&str],
) -> Markup {
    let is_grave = action.fields.iter().any(|field| field.kind == FieldKind::ConfirmName);
    html! {
        form method="post" action={ "/do/" (action.path) } {
            p { (action.description) }
            input type="hidden" name="csrf" value=(viewer.csrf());
            @for field in action.fields {
                (input(field, object, known, typed.get(&(action.path, field.name)).map(String::as_str), snapshots))
            }
            button class=[is_grave.then_some("grave")] { (action.title) }
        }
    }
}

/// Maximum entries in a console form's drop-down list; beyond it a text field is shown.
const MAX_CHOICES: usize = 200;

fn select_or_input<'a>(field: &Field, names: impl Iterator<Item = &'a str>) -> Markup {
    let names: Vec<_> = names.take(MAX_CHOICES + 1).collect();
    html! {
        label {
            (field.label)
            @if names.len() > MAX_CHOICES {
                input name=(field.name) required autocomplete="off" spellcheck="false";
            } @else {
                select name=(field.name) { @for name in names { option { (name) } } }
            }
        }
    }
}

fn input(field: &Field, object: &str, known: &ClusterPoll, typed: Option<&str>, snapshots: &[&str]) -> Markup {
    let pools = || known.pools.iter().filter_map(|row| row.pool.as_ref()).map(|pool| pool.name.as_str());
    let clients = || known.clients.iter().filter_map(|row| row.sdc.as_ref()).map(|sdc| sdc.name.as_str());
    html! {
        @match field.kind {
            FieldKind::Object => input type="hidden" name=(field.name) value=(object);,
            FieldKind::ConfirmName => label {
                (field.label) ": " b { (object) }
                input name=(field.name) required autocomplete="off" spellcheck="false";
            },
            FieldKind::Text | FieldKind::Optional => label {
                (field.label)
                input name=(field.name) value=[typed] autocomplete="off" spellcheck="false";
            },
            FieldKind::Password => label {
                (field.label)
                input name=(field.name) type="password" required autocomplete="new-password";
            },
            FieldKind::Secret => label {
                (field.label)
                input name=(field.name) type="password" autocomplete="new-password";
            },
            FieldKind::Size | FieldKind::Number if field.is_optional => label {
                (field.label)
                input name=(field.name) autocomplete="off" placeholder="unchanged";
            },
            FieldKind::Size => label { (field.label) input name=(field.name) required autocomplete="off" placeholder="10GiB"; },
            FieldKind::Number => label { (field.label) input name=(field.name) type="number" min="0" value="0" required; },
            FieldKind::Pool => (select_or_input(field, pools())),
            FieldKind::Client => (select_or_input(field, clients())),
            FieldKind::Snapshot => (select_or_input(field, snapshots.iter().copied())),
            FieldKind::Choice(choices) => label {
                (field.label)
                select name=(field.name) { @for (value, label) in choices {
                    option value=(value) selected[typed == Some(*value)] { (label) }
                } }
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::{Sdc, SdcRow};

    use super::*;

    #[test]
    fn many_clients_get_a_text_field_instead_of_a_list() {
        let client = |n: usize| SdcRow {
            sdc: Some(Sdc { name: format!("client-{n}"), ..Default::default() }),
            ..Default::default()
        };
        let shown = |count| {
            let poll = ClusterPoll { clients: (0..count).map(client).collect(), ..ClusterPoll::default() };
            let field = Field { name: "client", label: "Client", kind: FieldKind::Client, is_optional: false };
            input(&field, "", &poll, None, &[]).into_string()
        };
        assert!(shown(MAX_CHOICES).contains("<option>client-199</option>"));
        let many = shown(8_192);
        assert!(many.contains("<input name=\"client\" required") && !many.contains("client-0"), "{many}");
    }
}
