//! The audit trail: lists its events, and sends each to the telemetry collector.

use std::time::Duration;

use pflex_common::telemetry::logs::AUDIT_TARGET;
use pflex_mdm_core::state::{
    State,
    model::{Event, Severity},
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::Revision,
    pb::{self, ListEventsReply, ListEventsRequest},
};
use tonic::Status;

use super::insight::InsightService;
use crate::api::{Call, View};

/// The maximum number of cluster events in one reply to a request that lists them.
const MAX_EVENTS_PER_REPLY: usize = 4_096;
const DEFAULT_EVENTS: usize = 256;

const EXPORT_INTERVAL: Duration = Duration::from_millis(250);
/// A backlog goes out in small batches, which neither hold the state's lock for long nor overflow the exporter's queue.
const EXPORT_BATCH: usize = 16;
const BACKLOG_INTERVAL: Duration = Duration::from_millis(15);
/// A new leader repeats the events of this time before it took over, which its predecessor may not have sent.
const EXPORT_OVERLAP_MS: u64 = 30_000;

impl InsightService {
    pub(super) async fn list_events(
        &self,
        call: &Call,
        request: &ListEventsRequest,
    ) -> Result<ListEventsReply, Status> {
        let least = match request.least_severity.as_str() {
            "" | "info" => Severity::Info,
            "warning" => Severity::Warning,
            "critical" => Severity::Critical,
            other => {
                let shown: String = other.chars().take(40).collect();
                let what = format!("severity must be info, warning or critical, got {shown:?}");
                return Err(grpc_error_status::status(Reason::Invalid, what));
            }
        };
        let limit = match request.limit as usize {
            0 => DEFAULT_EVENTS,
            limit => limit.min(MAX_EVENTS_PER_REPLY),
        };
        let or_endless = |bound: u64| if bound == 0 { u64::MAX } else { bound };
        let revisions = (Revision(request.after_revision), Revision(or_endless(request.before_revision)));
        let times = request.since_ms..or_endless(request.until_ms);
        let text = request.text.to_lowercase();
        let wanted = ObjectFilter::parse(&request.object);

        let has_text = |it: &pb::Event| {
            text.is_empty()
                || [&it.object, &it.what, &it.who, &it.severity].iter().any(|it| it.to_lowercase().contains(&text))
        };
        let find = |view: View<'_>| {
            let found = view.events(revisions, least, wanted.exact());
            let found = found.filter(|event| times.contains(&event.at_wall_ms));
            let mut newest =
                found.filter_map(|event| Some(event_message(&event, wanted.find_in(&event)?))).filter(has_text);
            (newest.by_ref().take(limit).collect::<Vec<_>>(), newest.next().is_some())
        };
        let (revision, (mut events, more)) = call.view_copy(request.stale, find).await?;
        events.reverse();
        Ok(ListEventsReply { events, revision: revision.get(), more })
    }

    /// Logs each event for the collector while this MDM leads, until it shuts down. The revision identifies a
    /// repetition.
    pub(in crate::api) async fn export_events(self) {
        let lead = || async {
            let since_ms = self.mdm.log_time().get().saturating_sub(EXPORT_OVERLAP_MS);
            let sent_before = |state: &State| {
                state.events_after(Revision(0)).rfind(|it| it.at.get() < since_ms).map(|it| it.revision)
            };
            let mut sent = self.mdm.read_local_copy(sent_before).unwrap_or_default();
            loop {
                let next = |state: &State| {
                    state.events_after(sent).take(EXPORT_BATCH).map(|it| event_message(it, "")).collect::<Vec<_>>()
                };
                let batch = self.mdm.read_local(next);
                let pause = if batch.len() == EXPORT_BATCH { BACKLOG_INTERVAL } else { EXPORT_INTERVAL };
                for pb::Event { revision, at_ms, severity, kind, object, what, who, project, .. } in batch {
                    tracing::info!(
                        target: AUDIT_TARGET,
                        revision, at_ms, severity, kind, object, who, project,
                        "{object}: {what}"
                    );
                    sent = Revision(revision);
                }
                tokio::time::sleep(pause).await;
            }
        };
        self.mdm.while_leader(lead, || ()).await;
    }
}

/// The objects whose events a request lists.
#[derive(Clone, Copy)]
enum ObjectFilter<'a> {
    All,
    /// A kind and a name, as events store them.
    Exact(&'a str),
    /// A name alone, of any kind of object.
    Name(&'a str),
    /// `device 3`, which events follow with its server.
    Device(&'a str),
    /// The id of an MDM. Events spell it `mdm 1` or `mdm mdm1`.
    Mdm(&'a str),
}

impl<'a> ObjectFilter<'a> {
    fn parse(words: &'a str) -> Self {
        let is_number = |text: &&str| text.parse::<u64>().is_ok();
        match words.split_once(' ') {
            None if words.is_empty() => Self::All,
            None => Self::Name(words),
            Some(("device", id)) if is_number(&id) => Self::Device(words),
            Some(_) => mdm_id(words).filter(is_number).map_or(Self::Exact(words), Self::Mdm),
        }
    }

    /// Returns the object if the events' index can find it. The other filters visit all events.
    const fn exact(self) -> Option<&'a str> {
        match self {
            Self::Exact(object) => Some(object),
            Self::All | Self::Name(_) | Self::Device(_) | Self::Mdm(_) => None,
        }
    }

    /// Returns the first of the event's objects that matches; an empty one for the event as a whole.
    fn find_in(self, event: &Event) -> Option<&str> {
        let objects = std::iter::once(&event.object).chain(event.parts.iter().map(|part| &part.object));
        match self {
            Self::All => Some(""),
            _ => objects.map(String::as_str).find(|object| self.matches(object)),
        }
    }

    fn matches(self, object: &str) -> bool {
        match self {
            Self::All => true,
            Self::Exact(wanted) => object == wanted,
            Self::Name(name) => object.rsplit(' ').next() == Some(name),
            Self::Device(device) => object.split(" of ").next() == Some(device),
            Self::Mdm(id) => mdm_id(object) == Some(id),
        }
    }
}

fn mdm_id(object: &str) -> Option<&str> {
    object.strip_prefix("mdm ").map(|name| name.strip_prefix("mdm").unwrap_or(name))
}

/// Converts an audit event for the API. If it covers several objects, uses the part about `object`.
fn event_message(event: &Event, object: &str) -> pb::Event {
    let part = event.parts.iter().find(|part| part.object == object);
    let (kind, object, what) = match part {
        Some(part) => (&part.kind, &part.object, &part.what),
        None => (&event.kind, &event.object, &event.what),
    };
    pflex_common::compat::decode_event(pb::Event {
        revision: event.revision.get(),
        log_time_ms: event.at.get(),
        at_ms: event.at_wall_ms,
        severity: event.severity.to_string(),
        kind: kind.clone(),
        object: object.clone(),
        what: what.clone(),
        who: event.who.clone(),
        project: event.project.clone(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_is_found_by_each_of_its_spellings() {
        let objects = ["volume db", "volume db@a", "pool db", "volume mydb", "device 3 of sds a", "mdm 3", "mdm mdm3"];
        let found = |words| Vec::from_iter(objects.into_iter().filter(|it| ObjectFilter::parse(words).matches(it)));
        assert_eq!(found("db"), ["volume db", "pool db"]);
        assert_eq!(found("volume db"), ["volume db"]);
        assert_eq!(found("device 3"), ["device 3 of sds a"]);
        assert_eq!(found("mdm mdm3"), ["mdm 3", "mdm mdm3"]);
        assert_eq!(found(""), objects);
    }
}
