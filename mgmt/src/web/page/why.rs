//! The "Why" page, which shows the cluster's explanation of an object's state, and links to it.

use std::sync::Arc;

use axum::{
    extract::{Query, State},
    response::Response,
};
use maud::{Markup, html};
use pflex_admin::mdm_read;
use pflex_common::{display::names::without_repeated_kind, mdm::MdmError};
use pflex_proto::pb::{Cause, WhyRequest};
use serde::Deserialize;

use super::{
    layout::{self, Page},
    prose::prose,
};
use crate::{
    cluster::explain,
    formatting,
    login::Viewer,
    web::{
        App,
        lists::{
            List,
            table::{self, Tone},
        },
        percent_encode,
    },
};

/// Maximum causes shown in an explanation of an object's state: after a data center outage there is one for each
/// server.
const MAX_CAUSES: usize = 500;
/// The object kinds whose state the MDM can explain on the "Why" page.
const KINDS: [&str; 10] = ["volume", "pool", "sds", "sdc", "domain", "fault-set", "device", "pg", "mdm", "mgmt"];

/// Returns the URL of the page that explains an object's state; `None` for kinds without one, such as a user.
pub(crate) fn explanation_url(object: &str) -> Option<String> {
    let name_of = |noun: &str| object.strip_prefix(noun)?.strip_prefix(' ').map(percent_encode);
    for list in [List::NODES, List::BACKUP_TARGETS, List::REPLICATIONS, List::PEERS] {
        if let Some(name) = list.noun().and_then(name_of) {
            return Some(format!("{}/{name}", list.path()));
        }
    }
    if let Some(name) = name_of("backup schedule") {
        return Some(format!("{}?q={name}", List::BACKUP_SCHEDULES.path()));
    }
    let (kind, name) = object.split_once(' ').unwrap_or((object, ""));
    let query = match kind {
        "cluster" if name.is_empty() => object,
        // A device is displayed with its server but looked up by id alone.
        "device" => object.split(" of ").next()?,
        // A numeric MDM name is a Raft member id, for which there is no "Why" page.
        "mdm" if name.parse::<u64>().is_ok() => return None,
        _ if KINDS.contains(&kind) && !name.is_empty() => object,
        _ => return None,
    };
    Some(format!("/why?object={}", percent_encode(query)))
}

/// Renders an object's name, linked to the "Why" page that explains its state.
pub(crate) fn object_link(object: &str) -> Markup {
    let shown = without_repeated_kind(object);
    html! { @match explanation_url(object) { Some(address) => a href=(address) { (shown) }, None => (shown) } }
}

#[derive(Deserialize, Default)]
#[serde(default)]
pub(crate) struct Object {
    pub(crate) object: String,
}

/// Serves the "Why" page, which explains an object's state.
pub(crate) async fn page(State(app): State<Arc<App>>, viewer: Viewer, Query(asked): Query<Object>) -> Response {
    let object = if asked.object.trim().is_empty() { "cluster" } else { asked.object.trim() };
    let answer = render_explanation(&viewer, object).await;
    let body = html! {
        h1 { "Why" }
        form.filter method="get" role="search" {
            label { "Object" input type="search" name="object" value=(object) placeholder="volume db" autocomplete="off"; }
            button { "Explain" }
        }
        p.hint { "A name, or a kind and a name: " code { "volume db" } ", " code { "sds1" } ", " code { "device 3" } ", " code { "pg 1.17" } ", " code { "cluster" } "." }
        section #why data-live { @match answer { Ok(markup) => (markup), Err(error) => p.notice.bad { (explain(&error)) } } }
    };
    layout::page(&app, &viewer, Page { title: "Why", menu_path: "/why", body })
}

/// Fetches and renders the MDM's explanation of an object's state.
pub(crate) async fn render_explanation(viewer: &Viewer, object: &str) -> Result<Markup, MdmError> {
    let request = WhyRequest { stale: false, object: object.to_owned() };
    let explanations = mdm_read!(viewer.caller, Insight.why(request))?.explanations;
    let since = |cause: &Cause| {
        html! {
            @if cause.at_ms > 0 { " " span.hint { (table::time(cause.at_ms))} }
        }
    };
    Ok(html! {
        @for explanation in &explanations {
            @let (verb, state) = verb_and_state(&explanation.state);
            p { strong { (without_repeated_kind(&explanation.object)) } " " (verb) " " span class={ "state " (Tone::from_state(&explanation.state).class()) } { (state) } }
            ul { @for cause in explanation.causes.iter().take(MAX_CAUSES) { li { (prose(&cause.what)) (since(cause)) } } }
            @if explanation.causes.len() > MAX_CAUSES { p.hint { (explanation.causes.len() - MAX_CAUSES) " more causes" } }
        }
    })
}

fn verb_and_state(api_value: &str) -> (&'static str, &str) {
    match formatting::state(api_value) {
        "never seen" => ("has", "never been seen"),
        label => ("is", label),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_explainable_objects_are_linked() {
        assert_eq!(explanation_url("device 3 of sds sds1").unwrap(), "/why?object=device%203");
        assert_eq!(explanation_url("volume a b&c").unwrap(), "/why?object=volume%20a%20b%26c");
        assert_eq!(explanation_url("cluster").unwrap(), "/why?object=cluster");
        let pages = ["backup target s3", "backup schedule daily", "replication db", "peer west"].map(explanation_url);
        let expected = ["/backup-targets/s3", "/backup-schedules?q=daily", "/replications/db", "/peers/west"];
        assert_eq!(pages.map(Option::unwrap), expected);
        for without in ["user alice", "mdm 1", "mdm", "token audit", "", "console mgmt1"] {
            assert_eq!(explanation_url(without), None, "{without}");
        }
        assert_eq!(object_link("mdm mdm1").into_string(), "<a href=\"/why?object=mdm%20mdm1\">mdm1</a>");
        assert_eq!(object_link("<b>").into_string(), "&lt;b&gt;");
    }
}
