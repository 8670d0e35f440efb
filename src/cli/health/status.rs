//! `pflex status`: a one-screen summary that starts with the overall health and its reasons.
//!
//! Everything except IO statistics comes from the MDM. Those are fetched from each client's management port with a
//! short timeout and omitted if it does not answer, so a dead client cannot block the command.
//!
//! The MDM needs up to 3 s to detect a dead server and reports the cluster as healthy meanwhile. So the servers that it
//! considers active are probed directly first, and one that does not answer degrades the reported health.

use std::{cell::Cell, fmt::Write as _, io::IsTerminal as _, time::Duration};

use pflex_admin::{
    grace, mdm_read,
    probe::{self, ProbeResult},
};
use pflex_common::{
    display::{escape, format_ms, names::natural_order, state_phrase},
    net::{Endpoint, TlsContext},
};
use pflex_proto::{
    health::{Code, Severity},
    pb::{ClusterStatus, Component, ComponentKind, Reason, SdcStats, Sds},
};

use super::{
    component_columns, fault_sets, outage,
    transfer_status::{Transfers, first_lines, optional},
};
use crate::{
    base::{
        error::{Exit, Failure},
        units::format_size,
    },
    cli::{Target, cluster, env::CommandEnv, pool, shared::view::ViewArgs},
    connection::{
        lists::list_all,
        session::{Freshness, Session},
        status::fetch_status,
    },
    local,
    output::{self, Document, Format, Record, Value},
};

/// How long `pflex status` waits for the storage clients' IO statistics, which it fetches concurrently.
const STATS_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout for probing the servers: enough for a healthy one under load, and below the MDM's 3 s detection time.
const SERVER_TIMEOUT: Duration = Duration::from_millis(1_500);
/// `pflex status` shows IO statistics for at most this many storage clients, to fit one screen.
const MAX_CLIENTS: usize = 8;
/// How long a person waits for a leader before the last known state is shown. Scripts keep the usual timeout.
const INTERACTIVE_TIMEOUT: Duration = Duration::from_secs(6);

#[derive(clap::Args, Clone, Debug)]
#[command(after_help = "Examples:\n  pflex status --watch\n  pflex status --check || echo \"exit status 8: degraded\"")]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) target: Target,
    #[command(flatten)]
    view: ViewArgs,
    /// Exit with status 8 unless everything is healthy.
    #[arg(long)]
    check: bool,
}

pub(crate) async fn run(args: Args, env: &CommandEnv) -> Result<Exit, Failure> {
    let mut session = env.session()?;
    if env.options.timeout.is_none() && std::io::stdout().is_terminal() {
        session = session.with_timeout(INTERACTIVE_TIMEOUT);
    }
    let healthy = Cell::new(true);
    let is_outage_shown = Cell::new(false);
    args.view
        .repeat_or_stale(async |fresh| {
            if is_outage_shown.take() {
                return Ok(());
            }
            let servers = tokio::select! {
                servers = servers(&session, fresh) => servers,
                // With a timeout, the caller asks to wait for a leader.
                (directory, failure) = Box::pin(outage::confirm(&session)), if env.options.timeout.is_none() => {
                    is_outage_shown.set(!fresh.is_stale());
                    return Box::pin(outage::print(&session, env, Some(directory))).await.and(Err(failure));
                }
            };
            let servers = match servers {
                Err(failure) if fresh.is_stale() => {
                    return Box::pin(outage::print(&session, env, None)).await.and(Err(failure));
                }
                servers => servers?,
            };
            let suspects = probe_servers(&servers, session.tls()).await;
            // Fetch the status after probing the servers: one that answered has registered with the MDM, so the status
            // describes its current process and not one from before a restart.
            let mut status = fetch_status(&session, fresh).await?;
            add_probe_failures(&mut status, suspects);
            if fresh != args.view.freshness() {
                status.mark_leader_unreachable();
            }
            let codes = [Code::NoQuorum, Code::NoLeader, Code::LeaderIsolated];
            // Servers that are all down to the leader may be serving without it.
            if codes.into_iter().any(|code| status.has(code)) || !servers.iter().any(|server| server.alive) {
                let findings = grace::findings((&status).into(), session.tls()).await;
                grace::add_to(&mut status, findings);
            }
            healthy.set(is_healthy(&status));
            let (io, transfers) = tokio::join!(client_stats(&status, session.tls()), Transfers::fetch(&session, fresh));
            match env.format(Format::Table) {
                Format::Table | Format::Wide => {
                    let mut text = render_status(&status, &servers, &io, output::colours());
                    let warning = local::directory_warning(&cluster::cluster_id(&status));
                    let lines = coded_pool_lines(&session, fresh).await.into_iter().chain(transfers.lines());
                    for (key, value) in lines.chain(warning.map(|it| ("processes:", it))) {
                        writeln!(text, "{key:<10} {}", escape::line(&value))
                            .expect("writing to a string does not fail");
                    }
                    output::write_styled(&text)
                }
                format @ (Format::Json | Format::Yaml | Format::Csv | Format::Name) => output::print(
                    &Document::One(transfers.add_to(cluster::with_name(record(&status, &io), &status))),
                    format,
                ),
            }
        })
        .await?;
    // Not a `Failure`: the health and its reasons are already printed, and an error line would repeat them.
    Ok(if args.check && !healthy.get() { Exit::Degraded } else { Exit::Done })
}

pub(crate) fn is_healthy(status: &ClusterStatus) -> bool {
    status.health == "ok"
}

/// Lists the storage servers. Their `alive` flag shows a failure within 3 s; their health status takes 10 s or more.
async fn servers(session: &Session, fresh: Freshness) -> Result<Vec<Sds>, Failure> {
    let reply = mdm_read!(session, "list servers", fresh, Admin.list_sds(list_all(fresh)))?;
    Ok(reply.sds.into_iter().filter_map(|row| row.sds).collect())
}

/// Returns the key and the text of a line for each coded pool, those that survive the fewest failures first.
async fn coded_pool_lines(session: &Session, fresh: Freshness) -> Vec<(&'static str, String)> {
    let read = async { mdm_read!(session, "list pools", fresh, Admin.list_pools(list_all(fresh))) };
    let mut rows = optional(fresh, read).await.unwrap_or_default().pools;
    rows.sort_by_key(|row| row.coding.as_ref().map(|coding| coding.failures_survived));
    let lines: Vec<String> = rows.iter().filter_map(pool::erasure::summary).collect();
    first_lines("erasure:", lines.into_iter(), "pool list")
}

/// Probes the servers that the MDM considers active, and returns a warning for each that does not answer.
async fn probe_servers(servers: &[Sds], tls: &TlsContext) -> Vec<Reason> {
    let probes = servers.iter().filter(|server| server.alive).filter_map(|server| {
        let endpoint: Endpoint = server.addresses.as_ref()?.management.parse().ok()?;
        let object = format!("sds {}", server.name);
        let tls = tls.clone();
        Some(tokio::spawn(async move {
            let why = match probe::server(endpoint.clone(), SERVER_TIMEOUT, &tls).await {
                ProbeResult::Refused => {
                    format!("connection refused at its management port {endpoint}; the MDM has not marked it down yet")
                }
                ProbeResult::Unresponsive => {
                    format!("not responding at its management port {endpoint}; it may be starting")
                }
                // If this host has no route to the server, the probe proves nothing, so trust the MDM's view.
                ProbeResult::Serving(_) | ProbeResult::Unreachable => return None,
            };
            Some(Reason::new(Code::ServerUnreachable, Severity::Warning, object, why))
        }))
    });
    let mut suspects = Vec::new();
    for task in probes.collect::<Vec<_>>() {
        suspects.extend(task.await.ok().flatten());
    }
    suspects
}

/// Adds the servers that failed a direct probe to the health warnings, unless the MDM already reports them.
fn add_probe_failures(status: &mut ClusterStatus, suspects: Vec<Reason>) {
    for suspect in suspects {
        if !faults(status).any(|reason| reason.object == suspect.object) {
            status.add_reasons([suspect]);
        }
    }
}

struct ClientIo {
    name: String,
    stats: SdcStats,
}

impl ClientIo {
    fn has_done_io(&self) -> bool {
        self.stats.volumes.iter().any(|it| [it.reads, it.writes, it.in_flight.into(), it.retries, it.errors] != [0; 5])
    }
}

async fn client_stats(status: &ClusterStatus, tls: &TlsContext) -> Vec<ClientIo> {
    let clients = status.components.iter().filter(|component| component.kind() == ComponentKind::Sdc);
    let probes = clients.take(MAX_CLIENTS).filter_map(|component| {
        let endpoint: Endpoint = component.addresses.as_ref()?.management.parse().ok()?;
        let name = component.name.clone();
        let tls = tls.clone();
        Some(tokio::spawn(async move {
            match probe::client(endpoint, STATS_TIMEOUT, &tls).await {
                ProbeResult::Serving(stats) => Some(ClientIo { name, stats }),
                ProbeResult::Refused | ProbeResult::Unresponsive | ProbeResult::Unreachable => None,
            }
        }))
    });
    let mut answers = Vec::new();
    // Spawn the statistics requests to all storage clients before awaiting any, so that their timeouts overlap.
    for task in probes.collect::<Vec<_>>() {
        let Some(mut client) = task.await.ok().flatten() else { continue };
        let hosts = std::mem::take(&mut client.stats.hosts)
            .into_iter()
            .map(|host| ClientIo { name: host.name, stats: SdcStats { volumes: host.volumes, ..SdcStats::default() } });
        answers.extend([client].into_iter().chain(hosts));
    }
    answers.sort_by(|a, b| natural_order(&a.name, &b.name));
    answers
}

fn render_status(status: &ClusterStatus, servers: &[Sds], io: &[ClientIo], colours: bool) -> String {
    let mut text = format!("{:<11}{}\n", "health:", render_health(status, colours));
    let mut line = |key: &str, value: String| {
        let key = if key.is_empty() { String::new() } else { format!("{key}:") };
        writeln!(text, "{key:<11}{}", escape::line(&value)).expect("writing to a string does not fail");
    };
    for reason in &status.reasons {
        line("", output::prose(&format!("{}: {}: {}", reason.severity, reason.object, reason.why)));
    }
    let count = |spare: bool, noun: &str| {
        let members = || status.members.iter().filter(|member| member.spare == spare);
        format!("{} of {} {noun} up", members().filter(|member| member.state == "up").count(), members().count())
    };
    let spares = status.members.iter().any(|member| member.spare).then(|| format!(", {}", count(true, "spares")));
    let leader = match status.members.iter().find(|member| member.id == status.leader) {
        Some(member) => {
            let address = member.addresses.as_ref().map(|addresses| addresses.api.as_str()).unwrap_or("-");
            format!("leader is mdm{} at {address}, term {}", member.id, status.term)
        }
        None => format!("no leader known in term {}", status.term),
    };
    let name = if status.name.is_empty() { String::new() } else { format!("{}, ", status.name) };
    line("cluster", format!("{name}{}, revision {}", cluster::cluster_id(status), status.revision));
    line("quorum", format!("{}{}; {leader}", count(false, "members"), spares.unwrap_or_default()));
    let never_seen = |server: &&Sds| {
        let mut rows = status.components.iter().filter(|row| row.kind() == ComponentKind::Sds);
        rows.any(|row| row.name == server.name && row.status == "NEVER-SEEN")
    };
    let never_started = server_names(servers.iter().filter(|server| !server.alive).filter(never_seen));
    let down = server_names(servers.iter().filter(|server| !server.alive && !never_seen(server)));
    let suspect_names = server_names(servers.iter().filter(|server| server.alive && has_health_reason(status, server)));
    let alive = servers.len() - down.len() - never_started.len() - suspect_names.len();
    let list = |what: &str, names: &[&str]| {
        if names.is_empty() { String::new() } else { format!("; {what}: {}", names.join(", ")) }
    };
    let maintained = server_names(servers.iter().filter(|server| server.maintenance_since_ms.is_some()));
    let prepares = |server: &&Sds| server.maintenance_since_ms.is_none() && server.protected_since_ms.is_some();
    let prepared = list("entering maintenance", &server_names(servers.iter().filter(prepares)));
    let all = servers.len();
    let down = list("down", &down);
    let suspect_names = list("suspect", &suspect_names);
    let maintained = list("in maintenance", &maintained);
    let never_started = list("never seen", &never_started);
    // Capacity without servers means a project's credential, which sees none.
    if all > 0 || status.capacity_bytes == 0 {
        line("servers", format!("{alive} of {all} active{down}{never_started}{suspect_names}{prepared}{maintained}"));
    }
    let clients: Vec<_> = status.components.iter().filter(|row| row.kind() == ComponentKind::Sdc).collect();
    let active = clients.iter().filter(|client| client.status == "ACTIVE").count();
    line("clients", format!("{active} of {} active", clients.len()));
    line(
        "capacity",
        format!(
            "{}, {} provisioned, {}{}",
            format_size(status.capacity_bytes),
            format_size(status.provisioned_bytes),
            if status.usage_unknown {
                "usage unknown".to_owned()
            } else {
                format!("{} used", format_size(status.used_bytes))
            },
            status.writable_bytes.map(|left| format!(", {} left", format_size(left))).unwrap_or_default()
        ),
    );
    line("PGs", pg_summary(status));
    if let Some(words) = fault_sets::summary(&status.fault_sets) {
        line("survives", words);
    }
    if let Some(words) = rebuild_summary(status) {
        line("rebuild", words);
    }
    for client in io.iter().filter(|client| client.has_done_io()) {
        line("io", client_line(client));
    }
    let inactive = status.components.iter().filter(|component| component.status != "ACTIVE");
    for component in inactive.filter(|component| !component_columns::is_reported_inactive(component, &status.reasons)) {
        let last_seen = component_columns::last_seen(component);
        let last_seen = if last_seen.is_empty() { last_seen } else { format!(", last seen {last_seen}") };
        line(
            "inactive",
            format!("{} {}{last_seen}", component_columns::display_name(component), state_phrase(&component.status)),
        );
    }
    for component in status.components.iter().filter(|component| component_columns::is_flapping(component)) {
        let counts = component.oscillation.unwrap_or_default();
        let times = format!("{} times in the last hour, {} in the last minute", counts.hour, counts.minute);
        line("flapping", format!("{} was stale or down {times}", component_columns::display_name(component)));
    }
    text
}

/// Summarizes the running and waiting rebuilds, if there are any.
fn rebuild_summary(status: &ClusterStatus) -> Option<String> {
    let running = status.rebuilds_running;
    let waiting = status.rebuilds_waiting;
    let jobs = |n: u32| if n == 1 { "1 job".to_owned() } else { format!("{n} jobs") };
    let who = match (running, waiting) {
        (0, 0) => return None,
        (running, 0) => format!("{} running", jobs(running)),
        (0, waiting) => format!("{} waiting", jobs(waiting)),
        (running, waiting) => format!("{} running, {waiting} waiting", jobs(running)),
    };
    let left = status.rebuild_groups_left;
    let done = status.rebuild_groups_done;
    Some(format!("{who}; {done} of {} PGs done (`pflex rebuild list`)", left + done))
}

fn server_names<'a>(servers: impl Iterator<Item = &'a Sds>) -> Vec<&'a str> {
    let mut names: Vec<&str> = servers.map(|server| server.name.as_str()).collect();
    names.sort_by(|a, b| natural_order(a, b));
    names
}

/// Whether one of the cluster's health warnings names this server.
fn has_health_reason(status: &ClusterStatus, server: &Sds) -> bool {
    faults(status).any(|reason| reason.object.strip_prefix("sds ") == Some(&server.name))
}

/// Returns the findings that doubt whether their object works. A notice or a wrong clock does not.
fn faults(status: &ClusterStatus) -> impl Iterator<Item = &Reason> {
    let reasons = status.reasons.iter().filter(|reason| reason.severity != Severity::Info.as_str());
    reasons.filter(|reason| reason.known_code() != Some(Code::ClockSkew))
}

fn render_health(status: &ClusterStatus, colours: bool) -> String {
    let colour = match status.health.as_str() {
        "ok" => "32",
        "degraded" => "33",
        _ => "31",
    };
    if colours { format!("\x1b[1;{colour}m{}\x1b[0m", status.health) } else { status.health.clone() }
}

fn client_line(client: &ClientIo) -> String {
    let sum = |field: fn(&pflex_proto::pb::VolumeStats) -> u64| client.stats.volumes.iter().map(field).sum::<u64>();
    let longest_us = client.stats.volumes.iter().map(|volume| volume.longest_stall_us).max().unwrap_or(0);
    format!(
        "{}: {} reads ({}), {} writes ({}), {} in flight, {} retries, {} errors, longest stall {}",
        client.name,
        sum(|volume| volume.reads),
        format_size(sum(|volume| volume.read_bytes)),
        sum(|volume| volume.writes),
        format_size(sum(|volume| volume.written_bytes)),
        sum(|volume| volume.in_flight.into()),
        sum(|volume| volume.retries),
        sum(|volume| volume.errors),
        format_ms(longest_us / 1_000),
    )
}

/// The output of `pflex status` in the JSON, YAML and CSV formats.
fn record(status: &ClusterStatus, io: &[ClientIo]) -> Record {
    let component = |component: &Component| {
        Value::Object(vec![
            ("name", (&component.name).into()),
            ("kind", component_columns::kind(component).into()),
            ("status", (&component.status).into()),
        ])
    };
    let volumes: Vec<Value> = io.iter().flat_map(volume_rows).collect();
    cluster::record(status)
        .hidden("reasons", Value::List(status.reasons.iter().map(reason).collect()))
        .hidden("capacity_bytes", Value::Bytes(status.capacity_bytes))
        .hidden("provisioned_bytes", Value::Bytes(status.provisioned_bytes))
        .hidden("used_bytes", (!status.usage_unknown).then_some(Value::Bytes(status.used_bytes)))
        .hidden("writable_bytes", status.writable_bytes.map(Value::Bytes))
        .hidden("pgs", status.pgs)
        .hidden("pgs_degraded", status.pgs_degraded)
        .hidden("pgs_unavailable", status.pgs_unavailable)
        .hidden("pgs_unassigned", status.pgs_unassigned)
        .hidden("rebuilds_running", status.rebuilds_running)
        .hidden("rebuilds_waiting", status.rebuilds_waiting)
        .hidden("rebuild_groups_left", status.rebuild_groups_left)
        .hidden("rebuild_groups_done", status.rebuild_groups_done)
        .hidden("fault_sets", Value::List(status.fault_sets.iter().map(fault_sets::value).collect()))
        .hidden("components", Value::List(status.components.iter().map(component).collect()))
        .hidden("io", Value::List(volumes))
}

pub(super) fn reason(reason: &Reason) -> Value {
    Value::Object(vec![
        ("object", (&reason.object).into()),
        ("severity", (&reason.severity).into()),
        ("why", (&reason.why).into()),
        ("code", (&reason.code).into()),
        ("cause", (&reason.cause).into()),
        ("remedy", (&reason.remedy).into()),
        ("since", (reason.since_ms > 0).then_some(Value::Time(reason.since_ms)).into()),
    ])
}

fn volume_rows(client: &ClientIo) -> Vec<Value> {
    let row = |volume: &pflex_proto::pb::VolumeStats| {
        Value::Object(vec![
            ("sdc", (&client.name).into()),
            ("volume", (&volume.name).into()),
            ("reads", volume.reads.into()),
            ("read_bytes", Value::Bytes(volume.read_bytes)),
            ("writes", volume.writes.into()),
            ("written_bytes", Value::Bytes(volume.written_bytes)),
            ("in_flight", volume.in_flight.into()),
            ("retries", volume.retries.into()),
            ("errors", volume.errors.into()),
            ("longest_stall_us", volume.longest_stall_us.into()),
        ])
    };
    client.stats.volumes.iter().map(row).collect()
}

/// Counts the placement groups by state.
fn pg_summary(status: &ClusterStatus) -> String {
    let ClusterStatus { pgs, pgs_degraded, pgs_unavailable, pgs_unassigned, .. } = *status;
    let whole = [pgs_degraded, pgs_unavailable, pgs_unassigned].into_iter().fold(pgs, u32::saturating_sub);
    let unassigned = if pgs_unassigned > 0 { format!(", {pgs_unassigned} unassigned") } else { String::new() };
    format!("{whole} active, {pgs_degraded} degraded, {pgs_unavailable} unavailable{unassigned}")
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::ClusterMember;

    use super::*;

    fn status() -> ClusterStatus {
        ClusterStatus {
            cluster_id: vec![0; 16],
            leader: 2,
            term: 4,
            health: "degraded".into(),
            members: [1, 2, 3].map(|id| ClusterMember { id, state: "up".into(), ..ClusterMember::default() }).to_vec(),
            reasons: vec![Reason {
                object: "sds sds1".into(),
                severity: "warning".into(),
                why: "it is down".into(),
                ..Reason::default()
            }],
            pgs: 64,
            pgs_degraded: 40,
            ..ClusterStatus::default()
        }
    }

    #[test]
    fn unassigned_pgs_are_not_counted_as_active() {
        let status = ClusterStatus { pgs_unassigned: 8, ..status() };
        assert_eq!(pg_summary(&status), "16 active, 40 degraded, 0 unavailable, 8 unassigned");
    }

    #[test]
    fn health_comes_first_and_its_reasons_next() {
        let down = Sds { name: "sds1".into(), ..Sds::default() };
        let alive = Sds { name: "sds2".into(), alive: true, ..Sds::default() };
        let mut status = status();
        let screen = render_status(&status, &[down, alive.clone()], &[], false);
        let mut lines = screen.lines();
        assert_eq!(lines.next(), Some("health:    degraded"));
        assert_eq!(lines.next().map(str::trim), Some("warning: sds1: it is down"));
        assert!(screen.contains("3 of 3 members up; leader is mdm2 at -, term 4"), "{screen}");
        assert!(screen.contains("1 of 2 active; down: sds1"), "{screen}");
        assert!(screen.contains("24 active, 40 degraded, 0 unavailable"));
        assert!(screen.lines().count() < 24, "one screen");
        let added = Sds { name: "sds3".into(), ..Sds::default() };
        let row = Component { name: "sds3".into(), status: "NEVER-SEEN".into(), ..Component::default() };
        let row = Component { kind: ComponentKind::Sds.into(), ..row };
        let awaits = ClusterStatus { components: vec![row], ..status.clone() };
        let awaits = super::render_status(&awaits, &[added, alive.clone()], &[], false);
        assert!(awaits.contains("1 of 2 active; never seen: sds3"), "{awaits}");
        assert!(awaits.contains("server sds3 has never been seen"), "{awaits}");
        let unresponsive = Sds { name: "sds1".into(), ..alive.clone() };
        let in_maintenance = Sds { maintenance_since_ms: Some(1), ..alive.clone() };
        let in_maintenance = super::render_status(&status, &[in_maintenance], &[], false);
        assert!(in_maintenance.contains("in maintenance: sds2"), "{in_maintenance}");
        status.reasons[0].why = "it does not answer".into();
        let screen = super::render_status(&status, &[unresponsive, alive], &[], false);
        assert!(screen.contains("1 of 2 active; suspect: sds1"), "{screen}");
    }

    #[test]
    fn a_notice_neither_makes_a_server_suspect_nor_hides_that_it_does_not_answer() {
        let reason = |code, severity| Reason::new(code, severity, "sds sds1".to_owned(), "why".to_owned());
        let server = Sds { name: "sds1".into(), alive: true, ..Sds::default() };
        let mut status = ClusterStatus { health: "ok".into(), ..ClusterStatus::default() };
        status.add_reasons([reason(Code::DeviceRefused, Severity::Info)]);
        assert!(!has_health_reason(&status, &server));
        add_probe_failures(&mut status, vec![reason(Code::ServerUnreachable, Severity::Warning)]);
        assert!(has_health_reason(&status, &server));
        assert_eq!(status.health, "degraded");
    }

    #[test]
    fn a_wrong_clock_does_not_make_a_server_suspect() {
        let mut status = ClusterStatus::default();
        status.add_reasons([Reason::new(Code::ClockSkew, Severity::Warning, "sds sds1".to_owned(), String::new())]);
        assert!(!has_health_reason(&status, &Sds { name: "sds1".into(), alive: true, ..Sds::default() }));
    }

    #[test]
    fn an_unresponsive_server_degrades_health_and_is_listed_once() {
        let reason = |why: &str| Reason {
            object: "sds sds1".into(),
            severity: "warning".into(),
            why: why.into(),
            ..Reason::default()
        };
        let mut healthy = ClusterStatus { health: "ok".into(), ..ClusterStatus::default() };
        add_probe_failures(&mut healthy, vec![]);
        assert!(is_healthy(&healthy));
        add_probe_failures(&mut healthy, vec![reason("connection refused")]);
        assert_eq!((healthy.health.as_str(), healthy.reasons.len()), ("degraded", 1));
        let mut known = status();
        add_probe_failures(&mut known, vec![reason("connection refused")]);
        assert_eq!(known.reasons, [reason("it is down")], "the MDM has noticed meanwhile");
        let mut critical = ClusterStatus::default();
        critical.mark_leader_unreachable();
        add_probe_failures(&mut critical, vec![reason("connection refused")]);
        assert_eq!(critical.health, "critical", "never better than what the MDM says");
    }

    #[test]
    fn the_rebuild_line_appears_only_during_a_rebuild() {
        let mut status = status();
        assert!(!render_status(&status, &[], &[], false).contains("rebuild"));
        status.rebuilds_running = 1;
        status.rebuilds_waiting = 0;
        status.rebuild_groups_left = 40;
        status.rebuild_groups_done = 24;
        let shown = render_status(&status, &[], &[], false);
        assert!(shown.contains("rebuild:   1 job running; 24 of 64 PGs done"), "{shown}");
        status.rebuilds_waiting = 2;
        assert!(render_status(&status, &[], &[], false).contains("1 job running, 2 waiting; "));
        status.rebuilds_running = 0;
        assert!(render_status(&status, &[], &[], false).contains("2 jobs waiting; "));
    }

    #[test]
    fn idle_clients_and_reported_failures_get_no_lines_of_their_own() {
        let down = Component { name: "mdm2".into(), status: "DOWN".into(), ..Component::default() };
        let mut status =
            ClusterStatus { components: vec![Component { kind: ComponentKind::Mdm.into(), ..down }], ..status() };
        let io = [("idle", 0), ("busy", 1)].map(|(name, reads)| {
            let volumes = vec![pflex_proto::pb::VolumeStats { reads, ..Default::default() }];
            ClientIo { name: name.into(), stats: SdcStats { volumes, ..SdcStats::default() } }
        });
        let shown = render_status(&status, &[], &io, false);
        assert!(
            shown.contains("inactive:  mdm2 is down") && shown.contains("busy") && !shown.contains("idle"),
            "{shown}"
        );
        status.add_reasons([Reason::new(Code::MdmDown, Severity::Warning, "mdm 2".to_owned(), "down".to_owned())]);
        let shown = render_status(&status, &[], &io, false);
        assert!(shown.contains("warning: mdm2: down") && !shown.contains("inactive:"), "{shown}");
    }

    #[test]
    fn only_ok_is_healthy() {
        assert!(!is_healthy(&status()));
        assert!(!is_healthy(&ClusterStatus::default()), "an empty health value is not healthy");
        assert!(is_healthy(&ClusterStatus { health: "ok".into(), ..ClusterStatus::default() }));
    }
}
