//! What the console offers to a user who is confined to a project. Every other route is refused, so a new one starts
//! closed. The MDM filters the rows of the lists, and decides on the actions.

use axum::{
    http::{StatusCode, request::Parts},
    response::{IntoResponse as _, Redirect, Response},
};

use super::{
    ACTION, Action, List, action, api_collections::Collection, page::layout::error_page,
    rest_api_handlers::error_response,
};

const LISTS: [List; 11] = [
    List::PROJECTS,
    List::Volumes,
    List::Pools,
    List::Clients,
    List::Events,
    List::Mappings,
    List::Attachments,
    List::Schedules,
    List::BACKUPS,
    List::BACKUP_JOBS,
    List::BACKUP_SCHEDULES,
];

/// The routes besides those of [`LISTS`] and their actions.
const ROUTES: [&str; 4] = ["/logout", "/live", "/api/v1/status", "/api/v1/snapshots"];

/// The pattern of the route that a request has matched.
#[derive(Clone)]
pub(super) struct Route(pub(super) std::sync::Arc<str>);

pub(crate) fn shows(list: List) -> bool {
    LISTS.contains(&list)
}

pub(crate) fn offers(action: &Action) -> bool {
    shows(action.location.list()) && action.location.list() != List::Pools && !action.path.starts_with("replications/")
}

/// Returns the response that refuses a request of a project's user; `None` if its route is open.
pub(crate) fn refusal(request: &Parts, project: &str) -> Option<Response> {
    let (route, path) = (request.extensions.get::<Route>().map_or("", |route| &route.0), request.uri.path());
    if is_open(route, path) {
        return None;
    }
    let why = format!("this is for the whole cluster, and you are confined to project {project}");
    Some(match route {
        "/" => Redirect::to(List::PROJECTS.path()).into_response(),
        _ if path.starts_with("/api/") => error_response(StatusCode::FORBIDDEN, &why),
        _ => error_page(StatusCode::FORBIDDEN, "Not allowed", &why),
    })
}

fn is_open(route: &str, path: &str) -> bool {
    if let Some(prefix) = route.strip_suffix("{list}/{verb}") {
        let rest = path.strip_prefix(prefix).unwrap_or_default();
        let collection = Collection::find(rest.split('/').next().unwrap_or_default());
        let is_shown = collection.is_some_and(|it| !matches!(it, Collection::List(list) if !shows(list)));
        // A GET of the API's route reads one object, and a bulk action checks its own action.
        return action::find(rest).is_some_and(offers) || (is_shown && (route == ACTION || prefix == "/bulk/"));
    }
    let list_path = route.strip_prefix("/api/v1").unwrap_or(route).trim_end_matches("/{name}");
    ROUTES.contains(&route) || LISTS.iter().any(|list| list.path() == list_path)
}
