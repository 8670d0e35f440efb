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
    let route = request.extensions.get::<Route>().map_or("", |route| &route.0);
    let path = request.uri.path();
    if is_open(route, path) {
        return None;
    }
    if let Some(page) = request.uri.query().filter(|_| route == "/why").and_then(object_page) {
        return Some(Redirect::to(&page).into_response());
    }
    let why = format!("this is for the whole cluster, and you are confined to project {project}");
    Some(match route {
        "/" => Redirect::to(List::PROJECTS.path()).into_response(),
        _ if path.starts_with("/api/") => error_response(StatusCode::FORBIDDEN, &why),
        _ => error_page(StatusCode::FORBIDDEN, "Not allowed", &why),
    })
}

/// Events link to an object's explanation, which names servers. Returns that object's own page instead.
fn object_page(query: &str) -> Option<String> {
    let (kind, name) = query.strip_prefix("object=")?.split_once("%20")?;
    let lists = [("volume", List::Volumes), ("sdc", List::Clients), ("pool", List::Pools)];
    lists.into_iter().find(|(known, _)| *known == kind).map(|(_, list)| format!("{}/{name}", list.path()))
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

#[cfg(test)]
mod tests {
    use axum::http::{Request, header::LOCATION};

    use super::*;
    use crate::web::page::why::explanation_url;

    #[test]
    fn a_link_to_an_explanation_leads_to_the_page_of_the_object() {
        let follow = |object| {
            let request = Request::get(explanation_url(object).unwrap()).extension(Route("/why".into()));
            let response = refusal(&request.body(()).unwrap().into_parts().0, "shop").unwrap();
            response.headers().get(LOCATION).map(|to| to.to_str().unwrap().to_owned()).ok_or(response.status())
        };
        assert_eq!(follow("volume db").as_deref(), Ok("/volumes/db"));
        assert_eq!(follow("sdc app1").as_deref(), Ok("/clients/app1"));
        assert_eq!(follow("sds sds1"), Err(StatusCode::FORBIDDEN));
    }
}
