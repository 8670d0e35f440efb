//! The overview's banner: one sentence about the data, and the findings that lead to it. Pure.

use maud::{Markup, html};
use pflex_proto::{
    health::{Code, Severity},
    pb::{ClusterStatus, Reason},
};

use super::{
    prose::prose,
    quorum_diagram::{CHECK, CROSS, EXCLAMATION},
    why::object_link,
};
use crate::web::lists::table::Tone;

/// The Why page has the rest.
const MAX_REASONS: usize = 5;
const FRAGILE: &[Code] = &[Code::SingleCopy, Code::SingleMdm, Code::SingleHost];
/// What takes replicas out of service.
const ABSENCES: &[Code] = &[Code::ServerDown, Code::ServerMaintenance, Code::DeviceDown];

pub(super) fn banner(status: &ClusterStatus, is_unresponsive: bool) -> Markup {
    let (tone, said, because) = headline(status, is_unresponsive);
    let is_in = |reason: &Reason, codes: &[Code]| reason.known_code().is_some_and(|code| codes.contains(&code));
    // Under a fault, a notice would read as its cause.
    let is_shown = |reason: &&Reason| tone == Tone::Good || reason.level() > Severity::Info || is_in(reason, ABSENCES);
    let mut reasons: Vec<_> = status.reasons.iter().filter(is_shown).collect();
    reasons.sort_by_key(|it| (!is_in(it, because), it.level() < Severity::Critical, !is_in(it, ABSENCES)));
    reasons.truncate(MAX_REASONS);
    let more = status.reasons.len() - reasons.len();
    let symbol = match tone {
        Tone::Good => CHECK,
        Tone::Bad => CROSS,
        Tone::Busy | Tone::Warning | Tone::Quiet => EXCLAMATION,
    };
    html! {
        div class={ "answer " (tone.class()) } {
            svg viewBox="0 0 16 16" aria-hidden="true" { circle cx="8" cy="8" r="8" {} path d=(symbol) {} }
            div {
                p.said { (said) }
                ul {
                    @for reason in reasons { li { (object_link(&reason.object)) ": " (prose(&reason.why)) } }
                    @if more > 0 { li { a href="/why" { (more) " more finding" @if more > 1 { "s" } } } }
                }
            }
        }
    }
}

/// Returns the sentence, and the codes of the findings that it is about. The tone is that of the cluster's health.
fn headline(status: &ClusterStatus, is_unresponsive: bool) -> (Tone, &'static str, &'static [Code]) {
    let is_fragile = FRAGILE.iter().any(|code| status.has(*code));
    let tone = if status.health == "degraded" { Tone::Warning } else { Tone::Bad };
    match status.health.as_str() {
        _ if is_unresponsive => (
            Tone::Bad,
            "The cluster is not responding. This is its last known state.",
            &[Code::NoQuorum, Code::NoLeader],
        ),
        "ok" if is_fragile => (Tone::Good, "All data is available, but there is a single point of failure.", FRAGILE),
        "ok" => (Tone::Good, "All data is safe.", &[]),
        _ if status.pgs_unavailable > 0 => {
            (Tone::Bad, "Some data is unavailable.", &[Code::PgsUnavailable, Code::ShardsUnavailable])
        }
        _ if status.has(Code::PgsLastReplica) => {
            (tone, "All data is available, but another disk failure would lose data.", &[Code::PgsLastReplica])
        }
        _ if status.pgs_degraded > 0 => (tone, "All data is available, with reduced redundancy.", &[Code::PgsDegraded]),
        "degraded" if is_fragile => (tone, "All data is available, but there are warnings.", &[]),
        "degraded" => (tone, "All data is safe, but there are warnings.", &[]),
        _ => (tone, "The cluster has a critical problem.", &[]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reason_for_the_headline_comes_first_then_its_cause_and_no_notice() {
        let mut status = ClusterStatus::default();
        status.add_reasons(
            [
                (Code::MdmDown, Severity::Warning, "mdm 1"),
                (Code::ServerDown, Severity::Warning, "sds host1"),
                (Code::PgsLastReplica, Severity::Warning, "pool fast"),
                (Code::AlertsFailing, Severity::Info, "mgmt console1"),
            ]
            .map(|(code, severity, object)| Reason::new(code, severity, object.into(), "why".into())),
        );
        let page = banner(&status, false).into_string();
        let places = ["answer warning", "would lose data", "fast", "host1", "mdm 1", "1 more finding<"];
        let places = places.map(|text| page.find(text).unwrap());
        assert!(places.is_sorted() && !page.contains("console1"), "{page}");
    }
}
