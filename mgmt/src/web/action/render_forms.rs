//! Decides which actions a page offers, and lays out their forms.

use maud::{Markup, html};
use pflex_common::display::names::natural_order;

use super::{
    Action, ActionError, ActionParams, FieldKind, FormLocation, Prefill, Subject, actions,
    prefill::{Choice, Offer},
    render_fields::Form,
};
use crate::{
    login::Viewer,
    web::{App, lists::table::Cell, page::prose::prose},
};

const DEFAULT_GROUP: &str = "Manage";
const DESTRUCTIVE_GROUP: &str = "Destructive";

/// Renders the forms at `location` that the user's role allows and that apply now. `name` and `row` are those of the
/// page's object, and empty on a list's page.
pub(crate) async fn forms(location: FormLocation, name: &str, row: &[Cell], app: &App, viewer: &Viewer) -> Markup {
    let subject = Subject::new(location.list(), name, row, app, viewer);
    let mut allowed: Vec<&Action> = Vec::new();
    let is_here = |action: &Action| match (location, action.location) {
        (FormLocation::List(page), FormLocation::List(own)) => own == page || page.sections().contains(&own),
        (page, own) => own == page,
    };
    allowed.extend(actions().filter(|action| is_here(action) && viewer.may_perform(action)));
    // A list's page leads with the actions that create something, and among those with a new, empty volume.
    let creates = |action: &Action| action.creates.is_some() && name.is_empty();
    allowed.sort_by_key(|action| {
        (action.is_destructive(), !creates(action), creates(action) && !action.path.ends_with("volumes/create"))
    });
    let has_headings = allowed.iter().any(|action| action.group.is_some());
    let mut groups: Vec<(&str, Vec<Markup>)> = Vec::new();
    for action in allowed {
        let heading = if action.is_destructive() { DESTRUCTIVE_GROUP } else { action.group.unwrap_or(DEFAULT_GROUP) };
        // A form whose present values are unknown could overwrite them, so it is not offered.
        let prefill = load(action, &subject).await.unwrap_or_else(|_| Prefill::withheld());
        let slot = slot(&Form { action, csrf: viewer.csrf(), object: name, prefill, error: None });
        match groups.iter_mut().find(|(known, _)| *known == heading) {
            Some((_, slots)) => slots.push(slot),
            None => groups.push((heading, vec![slot])),
        }
    }
    html! {
        @if !groups.is_empty() {
            section #actions .actions.grouped[has_headings] aria-label="Actions" {
                @for (heading, slots) in groups {
                    div.action-group.apart[heading == DESTRUCTIVE_GROUP] role="group" aria-label=(heading) {
                        @if has_headings { span.action-heading aria-hidden="true" { (heading) } }
                        div.action-buttons { @for slot in slots { (slot) } }
                    }
                }
            }
        }
    }
}

/// Renders an action's place on the page. It is there even while the action is not offered, so that forms.js can
/// follow changes of state one form at a time.
fn slot(form: &Form<'_>) -> Markup {
    let action = form.action;
    let offer = &form.prefill.offer;
    let is_blocked = matches!(offer, Offer::Blocked(_));
    html! {
        div.action-slot data-action=(action.path) {
            @if *offer != Offer::Withheld {
                details.grave[action.is_destructive()].blocked[is_blocked] id=(element_id(action)) {
                    summary { (action.title) }
                    @if let Offer::Blocked(why) = offer { p.why-blocked { (prose(why)) } } @else { (form.markup()) }
                }
            }
        }
    }
}

/// Renders an action's form as a page's only content, with `given` in place of present values. A refused form has an
/// `error`, and is shown even if the action no longer applies.
pub(crate) async fn single_form(
    action: &Action,
    row: &[Cell],
    app: &App,
    viewer: &Viewer,
    given: &ActionParams,
    error: Option<&ActionError>,
) -> Markup {
    let object = action.fields.iter().find(|field| field.kind == FieldKind::Object);
    let object = object.map_or("", |field| given.raw(field.name).trim());
    let mut prefill = match load(action, &Subject::new(action.location.list(), object, row, app, viewer)).await {
        Ok(prefill) => prefill,
        Err(_) if error.is_some() => Prefill::default(),
        Err(failure) => Prefill::blocked(format!("The present state could not be read: {}.", failure.for_form())),
    };
    match (&prefill.offer, error) {
        (Offer::Withheld, None) => return html! { p.notice.bad { "This action does not apply in the present state." } },
        (Offer::Blocked(why), None) => return html! { p.notice.bad { (prose(why)) } },
        _ => {}
    }
    let fields = action.fields.iter().filter(|field| error.is_some() || given.has(field.name));
    prefill.values.extend(fields.map(|field| (field.name, given.raw(field.name).to_owned())));
    let form = Form { action, csrf: viewer.csrf(), object, prefill, error };
    html! { div.single-form.refused[error.is_some()] id=(element_id(action)) { (form.markup()) } }
}

fn element_id(action: &Action) -> String {
    format!("do-{}", action.path.replace('/', "-"))
}

/// Loads a form's present values and all its choices, and decides whether it is offered.
async fn load(action: &Action, subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    let mut prefill = match action.prefill {
        _ if !(action.applies)(subject) => Prefill::withheld(),
        Some(load) => load(subject).await?,
        None => Prefill::default(),
    };
    let poll = &subject.poll;
    for field in action.fields {
        let known: Vec<_> = match field.kind {
            FieldKind::Pool => poll.pools.iter().filter_map(|row| Some(&row.pool.as_ref()?.name)).collect(),
            FieldKind::Client => poll.clients.iter().filter_map(|row| Some(&row.sdc.as_ref()?.name)).collect(),
            FieldKind::Existing => Vec::new(),
            _ => continue,
        };
        let choices = prefill.choices.entry(field.name);
        let choices = choices.or_insert_with(|| known.into_iter().map(Choice::named).collect());
        // Pools stay in the order of their age, so that a form preselects the oldest.
        if field.kind == FieldKind::Client {
            choices.sort_by(|a, b| natural_order(&a.value, &b.value));
        }
        if choices.is_empty() && field.is_required() && prefill.offer == Offer::Offered {
            prefill.offer = Offer::Withheld;
        }
    }
    Ok(prefill)
}
