//! Output columns shared by all components: last heartbeat, failure counts, host and restarts.

use pflex_admin::mdm_read;
use pflex_proto::{
    health::Code,
    pb::{Component, ComponentKind, Reason, RegistrationRow, RegistrationsRequest},
};

use crate::{
    base::{
        error::Failure,
        units::{format_size, format_time},
    },
    connection::session::{Freshness, Session},
    output::{Record, Value, prose},
};

/// A component's kind, such as `sds`, as spelled on the command line.
pub(crate) fn kind(component: &Component) -> &'static str {
    match component.kind() {
        ComponentKind::Unspecified => "unknown",
        ComponentKind::Mdm => "mdm",
        ComponentKind::Sds => "sds",
        ComponentKind::Sdc => "sdc",
        ComponentKind::Mgmt => "mgmt",
    }
}

/// Names a component in a sentence, like `server sds1`.
pub(crate) fn display_name(component: &Component) -> String {
    let noun = match component.kind() {
        ComponentKind::Unspecified => "component",
        ComponentKind::Mdm => return component.name.clone(),
        ComponentKind::Sds => "server",
        ComponentKind::Sdc => "client",
        ComponentKind::Mgmt => "console",
    };
    format!("{noun} {}", component.name)
}

/// Whether one of the findings already says that the component is not active.
pub(crate) fn is_reported_inactive(component: &Component, reasons: &[Reason]) -> bool {
    const INACTIVE: [Code; 6] = [
        Code::MdmDown,
        Code::ServerDown,
        Code::ServerStale,
        Code::ServerNeverSeen,
        Code::ClientDown,
        Code::ConsoleDown,
    ];
    let object = prose(&format!("{} {}", kind(component), component.name));
    reasons.iter().any(|it| it.known_code().is_some_and(|code| INACTIVE.contains(&code)) && prose(&it.object) == object)
}

/// The time since the last heartbeat, like `3 s ago`; empty if the answering MDM does not know it.
pub(crate) fn last_seen(component: &Component) -> String {
    component.heard_ms_ago.map_or_else(String::new, format_ago)
}

pub(crate) fn format_ago(ms: u64) -> String {
    if ms < 1_000 { "now".to_owned() } else { format!("{} ago", age(ms)) }
}

/// Formats an age with one coarse unit, so that it does not flicker under `--watch`. JSON output has this text too.
pub(crate) fn age(ms: u64) -> String {
    match ms / 1_000 {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds @ 120..7_200 => format!("{} min", seconds / 60),
        seconds @ 7_200..172_800 => format!("{} h", seconds / 3_600),
        seconds => format!("{} d", seconds / 86_400),
    }
}

/// Formats how often an MDM, server or client failed in the last minute, hour and day: `1/4/4`.
pub(crate) fn format_failure_counts(component: &Component) -> String {
    let counts = component.oscillation.unwrap_or_default();
    format!("{}/{}/{}", counts.minute, counts.hour, counts.day)
}

/// Whether the MDM, server or client failed more than twice in the last hour.
pub(crate) fn is_flapping(component: &Component) -> bool {
    component.oscillation.is_some_and(|counts| counts.hour > 2)
}

/// Adds the output columns that MDMs, servers and clients have in common.
pub(crate) fn columns(record: Record, component: &Component) -> Record {
    let counts = component.oscillation.unwrap_or_default();
    let host = component.host.clone().unwrap_or_default();
    let until = Some(component.kept_out_until_log_ms).filter(|until| *until != 0);
    record
        .detail("why", "WHY", &component.why)
        .detail("heard", "LAST SEEN", last_seen(component))
        .hidden("heard_ms_ago", component.heard_ms_ago)
        .hidden("since_log_ms", component.since_log_ms)
        .detail("losses", "FAILURES 1M/1H/1D", format_failure_counts(component))
        .hidden("losses_minute", counts.minute)
        .hidden("losses_hour", counts.hour)
        .hidden("losses_day", counts.day)
        .hidden("kept_out_until_log_ms", until)
        .detail("host", "HOST", &host.host_name)
        .hidden("os", &host.os)
        .hidden("kernel", &host.kernel)
        .hidden("architecture", &host.architecture)
        .hidden("cores", host.cores)
        .hidden("memory_bytes", Value::Bytes(host.memory_bytes))
        .hidden("booted_at", Some(host.booted_at_ms).filter(|ms| *ms > 0).map_or(Value::Null, Value::Time))
        .detail("version", "VERSION", &component.version)
        .detail("registrations", "STARTS", component.registrations)
}

/// Fetches a component's recent registrations (process starts), newest first.
pub(crate) async fn fetch_registrations(
    session: &Session,
    kind: ComponentKind,
    name: &str,
    fresh: Freshness,
) -> Result<Vec<RegistrationRow>, Failure> {
    let request = RegistrationsRequest { stale: fresh.is_stale(), kind: kind.into(), name: name.to_owned() };
    let reply = mdm_read!(session, &format!("list the registrations of {name}"), fresh, Vitals.registrations(request))?;
    Ok(reply.registrations.into_iter().rev().collect())
}

/// Adds a component's recent process starts to its output row.
pub(crate) fn with_registrations(record: Record, starts: &[RegistrationRow]) -> Record {
    let value = |start: &RegistrationRow| {
        Value::Object(vec![
            ("count", start.count.into()),
            ("at", Value::Time(start.at_ms)),
            ("version", (&start.version).into()),
            ("host", (&start.host_name).into()),
            ("process", hex(&start.process_mark).into()),
        ])
    };
    let last: Vec<String> = starts.iter().take(3).map(|start| format_time(start.at_ms)).collect();
    record.detail("last_starts", "LAST STARTS", last).hidden("starts", Value::List(starts.iter().map(value).collect()))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Describes the host of an MDM, server or client in one line, for `pflex topology`.
pub(crate) fn describe_host(component: &Component) -> String {
    let Some(host) = component.host.as_ref().filter(|host| !host.host_name.is_empty()) else { return String::new() };
    format!("{} ({}, {} cores, {})", host.host_name, host.os, host.cores, format_size(host.memory_bytes))
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::Oscillation;

    use super::*;

    #[test]
    fn ages_and_counters_are_short() {
        let texts = ["now", "now", "1 s ago", "61 s ago", "2 min ago", "3 h ago", "9 d ago"];
        assert_eq!([0, 999, 1_500, 61_000, 120_000, 3 * 3_600_000, 9 * 86_400_000].map(format_ago), texts);
        let oscillation_of = |minute, hour, day| Component {
            oscillation: Some(Oscillation { minute, hour, day }),
            ..Component::default()
        };
        assert_eq!(format_failure_counts(&oscillation_of(1, 4, 9)), "1/4/9");
        assert!(is_flapping(&oscillation_of(0, 3, 3)) && !is_flapping(&oscillation_of(2, 2, 9)));
        assert_eq!(last_seen(&Component::default()), "", "only the leader knows the last heartbeat");
    }
}
