//! The forms of actions, for those who may do them.

use maud::{Markup, html};

use super::{
    Typed,
    table::{ACTIONS, Action, Field, Kind, Place},
};
use crate::{cluster::Reading, login::Viewer};

/// Renders the forms at `place` that the user's role allows. `object` is the page's subject, `typed` holds values to
/// prefill, and `snapshots` are the volume's snapshots.
pub(crate) fn forms(
    place: Place,
    object: &str,
    viewer: &Viewer,
    known: &Reading,
    typed: &Typed,
    snapshots: &[&str],
) -> Markup {
    let actions = ACTIONS.iter().filter(|action| action.place == place && viewer.may(action.role));
    let actions: Vec<_> = actions
        .filter(|action| !snapshots.is_empty() || action.fields.iter().all(|field| field.kind != Kind::Snapshot))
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

fn form(action: &Action, object: &str, viewer: &Viewer, known: &Reading, typed: &Typed, snapshots: &[&str]) -> Markup {
    let is_grave = action.fields.iter().any(|field| field.kind == Kind::Again);
    html! {
        form method="post" action={ "/do/" (action.path) } {
            p { (action.what) }
            input type="hidden" name="csrf" value=(viewer.csrf());
            @for field in action.fields {
                (input(field, object, known, typed.get(&(action.path, field.name)).map(String::as_str), snapshots))
            }
            button class=[is_grave.then_some("grave")] { (action.title) }
        }
    }
}

/// Maximum entries in a drop-down list; beyond it a text field is shown.
const MOST_CHOICES: usize = 200;

fn one_of<'a>(field: &Field, names: impl Iterator<Item = &'a str>) -> Markup {
    let names: Vec<_> = names.take(MOST_CHOICES + 1).collect();
    html! {
        label {
            (field.label)
            @if names.len() > MOST_CHOICES {
                input name=(field.name) required autocomplete="off" spellcheck="false";
            } @else {
                select name=(field.name) { @for name in names { option { (name) } } }
            }
        }
    }
}

fn input(field: &Field, object: &str, known: &Reading, typed: Option<&str>, snapshots: &[&str]) -> Markup {
    let pools = || known.pools.iter().filter_map(|row| row.pool.as_ref()).map(|pool| pool.name.as_str());
    let clients = || known.clients.iter().filter_map(|row| row.sdc.as_ref()).map(|sdc| sdc.name.as_str());
    html! {
        @match field.kind {
            Kind::Object => input type="hidden" name=(field.name) value=(object);,
            Kind::Again => label {
                (field.label) ": " b { (object) }
                input name=(field.name) required autocomplete="off" spellcheck="false";
            },
            Kind::Text | Kind::Optional => label {
                (field.label)
                input name=(field.name) value=[typed] autocomplete="off" spellcheck="false";
            },
            Kind::Password => label {
                (field.label)
                input name=(field.name) type="password" required autocomplete="new-password";
            },
            Kind::Secret => label {
                (field.label)
                input name=(field.name) type="password" autocomplete="new-password";
            },
            Kind::Size | Kind::Number if field.is_optional => label {
                (field.label)
                input name=(field.name) autocomplete="off" placeholder="unchanged";
            },
            Kind::Size => label { (field.label) input name=(field.name) required autocomplete="off" placeholder="10GiB"; },
            Kind::Number => label { (field.label) input name=(field.name) type="number" min="0" value="0" required; },
            Kind::Pool => (one_of(field, pools())),
            Kind::Client => (one_of(field, clients())),
            Kind::Snapshot => (one_of(field, snapshots.iter().copied())),
            Kind::Choice(choices) => label {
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
    fn one_of_thousands_of_clients_is_typed_and_not_chosen() {
        let client = |n: usize| SdcRow {
            sdc: Some(Sdc { name: format!("client-{n}"), ..Default::default() }),
            ..Default::default()
        };
        let shown = |count| {
            let known = Reading { clients: (0..count).map(client).collect(), ..Reading::default() };
            let field = Field { name: "client", label: "Client", kind: Kind::Client, is_optional: false };
            input(&field, "", &known, None, &[]).into_string()
        };
        assert!(shown(MOST_CHOICES).contains("<option>client-199</option>"));
        let many = shown(8_192);
        assert!(many.contains("<input name=\"client\" required") && !many.contains("client-0"), "{many}");
    }
}
