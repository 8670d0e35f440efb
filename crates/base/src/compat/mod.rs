//! What the clients and stored state of older releases rely on: texts, and attributes in [`labels`]. The texts here are
//! theirs, and must not follow later rewordings.

pub mod labels;

use pflex_proto::pb;

/// Begins the text of the event about a changed log filter.
pub const LOG_FILTER_SET: &str = "log filter set to ";
/// Begins the text of the event about a failing snapshot schedule.
pub const SNAPSHOTS_MISSING: &str = "scheduled snapshots are missing: ";
/// The command line of release 0.4.0 looks for this in an NBD refusal.
pub const NO_KEY: &str = "this client has no key";
/// Like [`NO_KEY`], for a client whose keys do not fit.
pub const WRONG_KEY: &str = "key was wrapped with another key";

/// The start of the text of an event `io.interrupt`.
pub const IO_INTERRUPTED: &str = "IO is interrupted: ";
/// The same for a bad link, during which IO may go on.
pub const NETWORK_FAULT: &str = "network fault: ";

/// Gives its real kind to an event that was stored as a denied request or a change of labels, before command version 10.
pub fn decode_event(event: pb::Event) -> pb::Event {
    let is_schedule = event.object.starts_with("schedule ");
    let keys = || {
        event.what.strip_prefix("labels changed: ").filter(|_| is_schedule).into_iter().flat_map(|it| it.split(", "))
    };
    let (kind, text) = match event.what.strip_prefix("was refused: ") {
        Some(text) if text.starts_with(LOG_FILTER_SET) => ("log.filter", text),
        Some(text) if is_schedule && text.starts_with(SNAPSHOTS_MISSING) => ("schedule.fail", text),
        Some(text) if text.starts_with(IO_INTERRUPTED) || text.starts_with(NETWORK_FAULT) => ("io.interrupt", text),
        _ if keys().any(|key| key == labels::DUE) => ("schedule.tick", "its snapshots are due"),
        _ if keys().any(labels::is_run_history) => ("schedule.progress", "its progress was recorded"),
        _ => return event,
    };
    let (what, who) = text.split_once('\t').unwrap_or((text, &event.who));
    pb::Event { kind: kind.to_owned(), what: what.to_owned(), who: who.to_owned(), ..event }
}
