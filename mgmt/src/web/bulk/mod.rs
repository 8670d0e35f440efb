//! Bulk actions: one of the console's actions, repeated for the selected rows of a list.
//!
//! A list posts its selection and gets a confirmation page, which posts to the same URL. Nothing is changed while there
//! is a risk that this page has not shown, such as one that depends on an input or has arisen since.

mod definitions;
mod pages;
mod plan;
mod selection;

use std::{
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    sync::Arc,
    time::Duration,
};

use axum::{
    Form,
    extract::{Path, State},
    http::StatusCode,
    response::Response,
};
use maud::Markup;
use pflex_common::{display::names::natural_order, mdm::MdmError};
use tokio::time::Instant;

use super::{
    App,
    action::{self, ActionError, ActionParams},
    lists::{List, table::Cell},
    page::{
        form_submission::mdm_error_page,
        layout::{self, Page},
    },
};
use crate::login::Viewer;
use definitions::{BULK_ACTIONS, BulkAction, InputKind};
use pages::Confirmation;
use plan::Step;
use selection::MAX_OBJECTS;
pub(super) use selection::{bar, can_select, checkbox, select_all};

/// Maximum calls of one bulk action; a volume may have a thousand mappings.
const MAX_STEPS: usize = 500;
/// No step begins after this time, so that the report arrives before a proxy's usual timeout of a minute.
const TIME_LIMIT: Duration = Duration::from_secs(45);
/// Risks that are checked at once. A check may wait for a client that does not answer.
const CONCURRENT_CHECKS: usize = 32;
/// The confirmation page's field with the fingerprints of the risks that it showed; absent in a list's request.
const SHOWN_RISKS: &str = "shown_risks";

/// A risk of one step.
struct Risk {
    object: String,
    text: String,
}

impl Risk {
    fn fingerprint(&self) -> String {
        format!("{:016x}", BuildHasherDefault::<DefaultHasher>::default().hash_one((&self.object, &self.text)))
    }
}

/// The result of one step.
enum Outcome {
    Done { text: String, warnings: Vec<String> },
    Failed(String),
    Skipped(&'static str),
}

/// Serves the confirmation page of a bulk action, or performs the action once it is confirmed.
pub(super) async fn submit(
    State(app): State<Arc<App>>,
    viewer: Viewer,
    Path((list, verb)): Path<(String, String)>,
    Form(pairs): Form<Vec<(String, String)>>,
) -> Response {
    let url = format!("/bulk/{list}/{verb}");
    let Some(bulk) = BULK_ACTIONS.iter().find(|bulk| bulk.url() == url) else {
        return layout::error_page(StatusCode::NOT_FOUND, "Unknown action", &url);
    };
    let (status, body) = match respond(bulk, &app, &viewer, &pairs).await {
        Ok(page) => page,
        Err(error) => return mdm_error_page(&error),
    };
    let mut response = page(bulk, &app, &viewer, body);
    *response.status_mut() = status;
    response
}

/// Serves a bulk action's address to a GET: from the browser's history, or to refresh the header of a submitted page.
pub(super) async fn without_selection(
    State(app): State<Arc<App>>,
    viewer: Viewer,
    Path((list, verb)): Path<(String, String)>,
) -> Response {
    let url = format!("/bulk/{list}/{verb}");
    let Some(bulk) = BULK_ACTIONS.iter().find(|bulk| bulk.url() == url) else {
        return layout::error_page(StatusCode::NOT_FOUND, "Unknown action", &url);
    };
    page(bulk, &app, &viewer, pages::without_selection(bulk))
}

fn page(bulk: &BulkAction, app: &App, viewer: &Viewer, body: Markup) -> Response {
    let title = bulk.title.trim_end_matches(" of");
    layout::page(app, viewer, Page { title, menu_path: bulk.list.path(), body })
}

async fn respond(
    bulk: &BulkAction,
    app: &App,
    viewer: &Viewer,
    pairs: &[(String, String)],
) -> Result<(StatusCode, Markup), MdmError> {
    let names = selection::selected(pairs);
    let form = ActionParams::from(pairs.to_vec());
    let refuse = |status, why: &str| Ok((status, pages::refusal(bulk, why)));
    if !viewer.is_csrf_valid(form.raw("csrf")) {
        return refuse(StatusCode::FORBIDDEN, &ActionError::Csrf.to_string());
    }
    if !viewer.may_perform(bulk.action()) {
        return refuse(StatusCode::FORBIDDEN, &ActionError::InsufficientRole.to_string());
    }
    if names.is_empty() || names.len() > MAX_OBJECTS {
        return refuse(StatusCode::BAD_REQUEST, &format!("select 1 to {MAX_OBJECTS} rows of the list"));
    }
    let mut rows = bulk.list.table(app, viewer, "").await?.rows;
    rows.retain(|row| names.contains(&row[0].text().as_str()));
    let choices = choices(bulk, app, viewer, &rows).await?;
    let is_confirmed = pairs.iter().any(|(field, _)| field == SHOWN_RISKS);
    let form = if is_confirmed { form } else { defaults(bulk, &choices) };
    let steps = plan::steps(bulk, &names, &rows, &form);
    if steps.len() > MAX_STEPS {
        let why = format!("the selection has more than {MAX_STEPS} mappings; select fewer volumes");
        return refuse(StatusCode::BAD_REQUEST, &why);
    }
    let risks = risks(bulk, app, viewer, &steps).await;
    let page = Confirmation { bulk, names: &names, rows: &rows, choices: &choices, form: &form, risks: &risks };
    let ask = |status, error: Option<&str>| Ok((status, page.render(viewer.csrf(), error)));
    if !is_confirmed {
        return ask(StatusCode::OK, None);
    }
    if let Some(expected) = bulk.confirmation(names.len()).filter(|expected| form.raw("again").trim() != expected) {
        return ask(StatusCode::BAD_REQUEST, Some(&format!("the confirmation does not match “{expected}”")));
    }
    if risks.iter().any(|risk| !form.raw(SHOWN_RISKS).contains(&risk.fingerprint())) {
        return ask(StatusCode::CONFLICT, Some("there are new risks; review them and confirm again"));
    }
    let outcomes = perform(bulk, app, viewer, &steps).await;
    match common_failure(&outcomes).filter(|_| !bulk.inputs.is_empty()) {
        Some(why) => Ok((StatusCode::CONFLICT, page.render_failed(viewer.csrf(), why))),
        None => Ok((StatusCode::OK, pages::report(bulk, names.len(), &steps, &outcomes))),
    }
}

/// Returns the names among which the action's input of a client or a schedule chooses.
async fn choices(bulk: &BulkAction, app: &App, viewer: &Viewer, rows: &[Vec<Cell>]) -> Result<Vec<String>, MdmError> {
    let mut names = Vec::new();
    for input in bulk.inputs {
        let list = match input.kind {
            InputKind::Client => List::Clients,
            InputKind::Schedule => List::Schedules,
            InputKind::MappedClient => {
                names.extend(rows.iter().flat_map(|row| plan::mapped_clients(row)).map(str::to_owned));
                continue;
            }
            InputKind::Text | InputKind::Optional | InputKind::Access => continue,
        };
        names.extend(list.table(app, viewer, "").await?.rows.iter().map(|row| row[0].text()));
    }
    names.sort_by(|a, b| natural_order(a, b));
    names.dedup();
    Ok(names)
}

/// Returns the inputs of a new confirmation page. A client or a schedule is preselected only if there is no other.
fn defaults(bulk: &BulkAction, choices: &[String]) -> ActionParams {
    let defaults = bulk.inputs.iter().filter_map(|input| match (input.kind, choices) {
        (InputKind::Client | InputKind::Schedule, [only]) => Some((input.name.to_owned(), only.clone())),
        (InputKind::Access, _) => Some((input.name.to_owned(), "default".to_owned())),
        _ => None,
    });
    defaults.collect::<Vec<_>>().into()
}

async fn risks(bulk: &BulkAction, app: &App, viewer: &Viewer, steps: &[Step]) -> Vec<Risk> {
    let mut found = Vec::new();
    for steps in steps.chunks(CONCURRENT_CHECKS) {
        let checks: Vec<_> = steps.iter().map(|step| risk(bulk, app, viewer, step)).collect();
        found.extend(futures::future::join_all(checks).await.into_iter().flatten());
    }
    found
}

async fn risk(bulk: &BulkAction, app: &App, viewer: &Viewer, step: &Step) -> Option<Risk> {
    let text = action::risk(bulk.action(), app, viewer, step.params.as_ref().ok()?).await?;
    Some(Risk { object: step.object.clone(), text })
}

/// Runs the steps in turn; a failure does not stop the others.
async fn perform(bulk: &BulkAction, app: &App, viewer: &Viewer, steps: &[Step]) -> Vec<Outcome> {
    let deadline = Instant::now() + TIME_LIMIT;
    let mut outcomes = Vec::new();
    for step in steps {
        outcomes.push(match &step.params {
            Err(why) => Outcome::Skipped(why),
            Ok(_) if Instant::now() > deadline => {
                Outcome::Failed("not attempted, because the others took too long; select it again".to_owned())
            }
            Ok(params) => match action::run(bulk.action(), app, viewer, params, &ActionParams::default()).await {
                Ok(done) => Outcome::Done { text: done.text, warnings: done.warnings },
                Err(error) => Outcome::Failed(error.for_form()),
            },
        });
    }
    outcomes
}

/// Returns the reason if every step failed for the same one, which points to an input that the user can correct.
fn common_failure(outcomes: &[Outcome]) -> Option<&str> {
    let Some(Outcome::Failed(first)) = outcomes.first() else { return None };
    outcomes.iter().all(|outcome| matches!(outcome, Outcome::Failed(why) if why == first)).then_some(first)
}
