//! The part of the Alerts page that says where alerts go, and whether they arrive.

use maud::{Markup, html};
use pflex_proto::{health::Code, pb::UserRole};

use super::{prose::prose, why::object_link};
use crate::{
    cluster::ClusterView,
    login::Viewer,
    web::{App, lists::table::time},
};

pub(super) async fn section(app: &App, viewer: &Viewer, view: &ClusterView) -> Markup {
    // An address and the error of a delivery may contain a secret, so only administrators see them.
    let channels = if viewer.has_role(UserRole::Admin) { Some(app.notifier.channels().await) } else { None };
    let reasons = view.poll.iter().flat_map(|poll| &poll.status.reasons);
    let failing: Vec<_> = reasons.filter(|reason| reason.known_code() == Some(Code::AlertsFailing)).collect();
    html! { div #channels data-live {
        @if let Some(channels) = &channels {
            @let destinations = Vec::from_iter(channels.iter().map(|channel| channel.destination.as_str()));
            p.hint {
                @if channels.is_empty() {
                    "No notification channel is configured; alerts appear only here."
                } @else {
                    "Alerts go to " (destinations.join(" and ")) "."
                }
            }
            @for channel in channels { @if let Some(failure) = &channel.failure {
                p.notice.bad {
                    "This console's last " (channel.name) " delivery failed at " (time(failure.at_ms)) ": "
                    (prose(&failure.why))
                }
            } }
        }
        @if !failing.is_empty() {
            div.notice.bad {
                strong { "Alerts may not be arriving." }
                @for reason in failing { div { (object_link(&reason.object)) ": " (prose(&reason.cause)) } }
            }
        }
    } }
}
