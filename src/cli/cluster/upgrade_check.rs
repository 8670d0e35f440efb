//! `pflex cluster upgrade-check`: checks whether the next host can be restarted with another release.
//!
//! Uses only RPCs of the previous release, so a new CLI can check an old cluster. [`run_checks`] is pure.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use pflex_admin::{mdm_read, probe};
use pflex_common::display::names::format_names;
use pflex_mdm_core::command::{
    CONTENT_CHECKS_VERSION,
    releases::{LAST_UNRECORDED_VERSION, command_version_of},
};
use pflex_proto::{
    health::Code,
    pb::{ClusterStatus, ComponentKind, Device, MetadataLocation, NvmeGateway, NvmeHost, Pool, PoolRow, SdsRow},
};

use super::{CommandEnv, LONG_TIMEOUT};
use crate::{
    base::error::{Exit, Failure},
    cli::{nvme::paths, topology::probe::for_table},
    connection::{
        lists::list_all,
        session::{Freshness, Session},
        status::fetch_status,
    },
    output::{Document, Record},
};

const THIS_RELEASE: &str = env!("CARGO_PKG_VERSION");
/// An MDM more than this many Raft log entries behind is still catching up; a busy one always lags by a few.
const MAX_LAG: u64 = 1_024;
/// The command version of the first release that opens self-contained devices.
const SELF_CONTAINED_VERSION: u32 = 10;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(clap::Args, Debug)]
pub(in crate::cli) struct Args {
    /// The release to upgrade or downgrade to [default: this program's release].
    #[arg(long, value_name = "VERSION", value_parser = parse_release)]
    to: Option<Release>,
    /// Wait until nothing blocks the upgrade, for up to 10 minutes or --timeout.
    #[arg(long)]
    wait: bool,
}

#[derive(Clone, Debug)]
struct Release {
    name: String,
    command_version: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CheckOutcome {
    Ok,
    /// An informational finding of the upgrade check, which does not block the upgrade.
    Note,
    /// A finding that blocks a rolling upgrade until the cluster has recovered.
    Wait,
    /// A finding that blocks a rolling upgrade permanently; waiting does not help.
    Incompatible,
}

#[derive(Debug)]
struct Finding {
    check: &'static str,
    outcome: CheckOutcome,
    detail: String,
}

pub(super) async fn run(args: Args, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    let fresh = Freshness::Linearizable;
    let started = Instant::now();
    // With `--wait`, keep retrying: a cluster with one MDM has no leader while that MDM restarts.
    let session = if args.wait { session.with_timeout(env.options.timeout.unwrap_or(LONG_TIMEOUT)) } else { session };
    let to = args.to.unwrap_or_else(this_release);
    session.require_whole_cluster("check the upgrade").await?;
    loop {
        let status = fetch_status(&session, fresh).await?;
        let pools = mdm_read!(session, "list pools", fresh, Admin.list_pools(list_all(fresh)))?.pools;
        let mut findings = run_checks(&status, &pools, &to);
        if to.command_version < SELF_CONTAINED_VERSION {
            let servers = mdm_read!(session, "list devices", fresh, Admin.list_sds(list_all(fresh)))?.sds;
            let layouts = futures::future::join_all(servers.iter().map(|row| device_layouts(&session, row))).await;
            let (outcome, detail) = check_devices(&layouts.concat(), &to);
            findings.push(Finding { check: "devices", outcome, detail });
        }
        let gateways = paths::gateways(&session, fresh).await?;
        if !gateways.is_empty() {
            let (outcome, detail) = check_gateways(&gateways, &paths::connected_hosts(&session).await?);
            findings.push(Finding { check: "gateways", outcome, detail });
        }
        let first = |verdict| findings.iter().find(|finding| finding.outcome == verdict);
        let blocker = first(CheckOutcome::Incompatible).or_else(|| first(CheckOutcome::Wait));
        let waits = args.wait && blocker.is_some_and(|finding| finding.outcome == CheckOutcome::Wait);
        if waits && started.elapsed() < env.options.timeout.unwrap_or(LONG_TIMEOUT) {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }
        env.print(&Document::List("checks", findings.iter().map(record).collect()))?;
        let Some(blocker) = blocker else {
            eprintln!("one host may be restarted with {} now", to.name);
            return Ok(());
        };
        let exit = if waits { Exit::TimedOut } else { Exit::Conflict };
        return Err(Failure::new(exit, format!("do not restart a host with {}: {}", to.name, blocker.detail)));
    }
}

fn this_release() -> Release {
    Release { name: THIS_RELEASE.to_owned(), command_version: pflex_mdm_core::command::COMMAND_VERSION }
}

fn parse_release(name: &str) -> Result<Release, String> {
    match command_version_of(name) {
        Some(command_version) => Ok(Release { name: name.to_owned(), command_version }),
        None if name == THIS_RELEASE => Ok(this_release()),
        None => {
            Err(format!("pflex {THIS_RELEASE} does not know this release; check a newer release with its own binary"))
        }
    }
}

fn run_checks(status: &ClusterStatus, pools: &[PoolRow], to: &Release) -> Vec<Finding> {
    let checks = [
        ("versions", check_versions(status)),
        ("formats", check_formats(status, to)),
        ("quorum", check_quorum(status)),
        ("processes", check_processes(status)),
        ("groups", check_pgs(status, pools)),
    ];
    checks.into_iter().map(|(check, (outcome, detail))| Finding { check, outcome, detail }).collect()
}

fn check_versions(status: &ClusterStatus) -> (CheckOutcome, String) {
    let mut running = BTreeMap::<&str, Vec<&str>>::new();
    for component in status.components.iter().filter(|component| !component.version.is_empty()) {
        running.entry(&component.version).or_default().push(&component.name);
    }
    let each: Vec<_> = running.iter().map(|(version, who)| format!("{version}: {}", format_names(who))).collect();
    (if each.len() > 1 { CheckOutcome::Note } else { CheckOutcome::Ok }, each.join("; "))
}

fn check_formats(status: &ClusterStatus, to: &Release) -> (CheckOutcome, String) {
    let used = status.command_version_used;
    let Release { name, command_version } = to;
    if used > *command_version {
        let mut why =
            format!("the cluster has used features of format {used}, and {name} reads up to {command_version}");
        if (*command_version + 1..=used).contains(&CONTENT_CHECKS_VERSION) {
            why += "; the servers store block checksums that it cannot read";
        }
        return (CheckOutcome::Incompatible, why);
    }
    let used = used.max(LAST_UNRECORDED_VERSION);
    let mut detail = format!("nothing newer than format {used} is stored; {name} reads up to {command_version}");
    if used < CONTENT_CHECKS_VERSION {
        detail += "; a downgrade is possible only until all MDMs and servers run 0.7.0 or later";
    }
    (CheckOutcome::Ok, detail)
}

/// Returns each device of a server, and whether it is self-contained; `None` if that is unknown.
async fn device_layouts(session: &Session, row: &SdsRow) -> Vec<(u32, Option<bool>)> {
    let is_older = row.component.as_ref().is_some_and(|it| predates_self_contained_devices(&it.version));
    let known = |device: &Device| match device.metadata_location() {
        Some(location) => Some(location != MetadataLocation::DataDir),
        None => is_older.then_some(false),
    };
    // An MDM leader of an older release does not know.
    let stats = match &row.sds {
        Some(sds) if sds.alive && row.devices.iter().any(|device| known(device).is_none()) => {
            for_table(&format!("server {}", sds.name), sds.addresses.as_ref(), session.tls(), probe::server).await
        }
        Some(_) | None => None,
    };
    let reported = |id| Some(stats.as_ref()?.devices.iter().find(|it| it.device_id == id)?.self_contained);
    row.devices.iter().map(|device| (device.id, known(device).or_else(|| reported(device.id)))).collect()
}

fn predates_self_contained_devices(release: &str) -> bool {
    command_version_of(release).is_some_and(|version| version < SELF_CONTAINED_VERSION)
}

fn check_devices(layouts: &[(u32, Option<bool>)], to: &Release) -> (CheckOutcome, String) {
    let ids = |wanted| {
        let ids: Vec<_> = layouts.iter().filter(|(_, is)| *is == wanted).map(|(id, _)| id.to_string()).collect();
        (!ids.is_empty()).then(|| format_names(&ids.iter().map(String::as_str).collect::<Vec<_>>()))
    };
    match (ids(Some(true)), ids(None)) {
        (Some(ids), _) => {
            (CheckOutcome::Incompatible, format!("{} cannot open self-contained devices: {ids}", to.name))
        }
        (None, Some(ids)) => (CheckOutcome::Wait, format!("devices that are down may be self-contained: {ids}")),
        (None, None) => (CheckOutcome::Ok, "no device is self-contained".into()),
    }
}

fn check_quorum(status: &ClusterStatus) -> (CheckOutcome, String) {
    // A restart does not depend on the spares.
    let voters = || status.members.iter().filter(|member| !member.spare);
    for member in voters() {
        if member.state != "up" {
            return (CheckOutcome::Wait, format!("mdm{} is {}; start it or replace it", member.id, member.state));
        }
        if member.role == "learner" || member.lag > MAX_LAG {
            return (
                CheckOutcome::Wait,
                format!("mdm{} is catching up, {} Raft log entries behind", member.id, member.lag),
            );
        }
    }
    match voters().count() {
        _ if status.recovering => {
            (CheckOutcome::Wait, "a restore is unfinished; see `pflex cluster end-recovery`".into())
        }
        ..3 => (CheckOutcome::Note, "with fewer than three MDMs, metadata changes wait while one MDM restarts".into()),
        _ if status.failures_survived == Some(0) => {
            (CheckOutcome::Wait, "links between the MDMs are down, so a restart may lose the quorum".into())
        }
        count => (CheckOutcome::Ok, format!("all {count} MDMs are up to date")),
    }
}

/// Checks that servers and clients are running. A stopped client endangers no data and does not block the upgrade.
fn check_processes(status: &ClusterStatus) -> (CheckOutcome, String) {
    for (kind, verdict) in [(ComponentKind::Sds, CheckOutcome::Wait), (ComponentKind::Sdc, CheckOutcome::Note)] {
        let started = status.components.iter().filter(|one| one.kind() == kind && one.registrations > 0);
        let inactive: Vec<_> = started.filter(|one| one.status != "ACTIVE").map(|one| one.name.as_str()).collect();
        if !inactive.is_empty() {
            return (verdict, format!("not running: {}; see `pflex health`", format_names(&inactive)));
        }
    }
    (CheckOutcome::Ok, "all servers and clients are running".into())
}

fn check_pgs(status: &ClusterStatus, rows: &[PoolRow]) -> (CheckOutcome, String) {
    let ClusterStatus { pgs, pgs_degraded, pgs_unavailable, .. } = status;
    let note = |what: &str, applies: fn(&Pool) -> bool| {
        let names: Vec<_> =
            rows.iter().flat_map(|row| &row.pool).filter(|pool| applies(pool)).map(|pool| pool.name.as_str()).collect();
        (!names.is_empty()).then(|| format!("{what}: {}", format_names(&names)))
    };
    let single = note("IO waits during each restart in pools with one copy", |pool| pool.copies == 1);
    let strict = note("writes wait during each restart in pools that need all replicas in sync", |pool| {
        pool.copies > 1 && pool.min_in_sync == pool.copies
    });
    let notes: Vec<_> = single.into_iter().chain(strict).collect();
    // After a disk was moved, a coded PG can be whole and yet have two shards on one server.
    let exposed = rows.iter().filter(|row| row.coding.as_ref().is_some_and(|it| it.failures_survived == Some(0)));
    let exposed: Vec<_> = exposed.flat_map(|row| &row.pool).map(|pool| pool.name.as_str()).collect();
    if pgs_degraded + pgs_unavailable > 0 {
        let counts =
            format!("of {pgs} placement groups {pgs_degraded} are degraded and {pgs_unavailable} are unavailable");
        (CheckOutcome::Wait, format!("{counts}; see `pflex pg list --unhealthy`"))
    } else if !exposed.is_empty() {
        let names = format_names(&exposed);
        (CheckOutcome::Wait, format!("erasure-coded pools that survive no failure: {names}; see `pflex status`"))
    } else if status.has(Code::ReplicasColocated) {
        (CheckOutcome::Wait, "replicas or shards share a server or fault set; see `pflex status`".into())
    } else if notes.is_empty() {
        (CheckOutcome::Ok, format!("all {pgs} placement groups are active"))
    } else {
        (CheckOutcome::Note, notes.join("; "))
    }
}

/// A restarted gateway helps only once its hosts have connected again.
fn check_gateways(gateways: &[NvmeGateway], hosts: &[NvmeHost]) -> (CheckOutcome, String) {
    // Only the upgrade itself can give a second path to a host that the other gateways are too old for.
    let are_too_old = gateways.iter().filter(|gateway| !gateway.is_outdated).count() < 2;
    let has_options = |host: &NvmeHost| host.identifiers != 0 || !host.networks.is_empty();
    let single = hosts.iter().filter(|it| it.connected_gateways.len() == 1);
    let (excused, exposed): (Vec<_>, Vec<_>) = single.partition(|host| are_too_old && has_options(host));
    let exposed: Vec<_> = exposed.iter().map(|it| it.name.as_str()).collect();
    match gateways.iter().find(|gateway| !gateway.problem.is_empty()) {
        _ if gateways.len() == 1 => {
            (CheckOutcome::Note, "the IO of NVMe hosts waits while the only gateway restarts".into())
        }
        Some(gateway) => (CheckOutcome::Wait, format!("gateway {}: {}", gateway.client, gateway.problem)),
        None if exposed.is_empty() && !excused.is_empty() => {
            (CheckOutcome::Note, "some NVMe hosts have one path until a second gateway is upgraded".into())
        }
        None if exposed.is_empty() => (CheckOutcome::Ok, "each connected NVMe host has several paths".into()),
        None => (CheckOutcome::Wait, format!("NVMe hosts with only one path: {}", format_names(&exposed))),
    }
}

fn record(finding: &Finding) -> Record {
    let verdict = match finding.outcome {
        CheckOutcome::Ok => "ok",
        CheckOutcome::Note => "note",
        CheckOutcome::Wait | CheckOutcome::Incompatible => "blocks",
    };
    let row = Record::new(finding.check).column("check", "CHECK", finding.check);
    row.column("verdict", "VERDICT", verdict).column("detail", "DETAIL", &finding.detail)
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::{ClusterMember, CodingStatus, Component, ErasureScheme, Reason};

    use super::*;

    /// Applies `change` to a healthy cluster's status, and returns the upgrade checks that are then not ok.
    fn findings_after(change: fn(&mut ClusterStatus)) -> Vec<(&'static str, CheckOutcome)> {
        let member = |id| ClusterMember { id, state: "up".into(), ..ClusterMember::default() };
        let component = |kind: ComponentKind| Component {
            kind: kind.into(),
            version: "0.1.0".into(),
            status: "ACTIVE".into(),
            registrations: 1,
            ..Component::default()
        };
        let components = [ComponentKind::Sds, ComponentKind::Sdc].map(component).into();
        let mut status = ClusterStatus { members: (1..=3).map(member).collect(), components, ..Default::default() };
        change(&mut status);
        let findings = run_checks(&status, &[], &parse_release("0.1.0").unwrap());
        findings.iter().filter(|one| one.outcome != CheckOutcome::Ok).map(|one| (one.check, one.outcome)).collect()
    }

    #[test]
    fn a_device_that_is_or_may_be_self_contained_blocks_a_downgrade() {
        let outcome = |second| check_devices(&[(1, Some(false)), (2, second)], &parse_release("0.4.0").unwrap()).0;
        let expected = [CheckOutcome::Ok, CheckOutcome::Wait, CheckOutcome::Incompatible];
        assert_eq!([Some(false), None, Some(true)].map(outcome), expected);
        assert_eq!(["0.4.0", "0.5.0", THIS_RELEASE].map(predates_self_contained_devices), [true, false, false]);
    }

    #[test]
    fn a_pool_without_a_replica_to_spare_is_noted() {
        let outcome = |(copies, min_in_sync)| {
            let pool = Some(Pool { copies, min_in_sync, ..Pool::default() });
            check_pgs(&ClusterStatus::default(), &[PoolRow { pool, ..PoolRow::default() }]).0
        };
        assert_eq!([(2, 0), (2, 1), (3, 2)].map(outcome), [CheckOutcome::Ok; 3]);
        assert_eq!([(1, 1), (2, 2), (3, 3)].map(outcome), [CheckOutcome::Note; 3]);
    }

    #[test]
    fn a_coded_pool_blocks_until_it_is_whole_and_survives_a_failure() {
        let outcome = |(pgs_degraded, survived)| {
            let erasure = Some(ErasureScheme { data_shards: 4, parity_shards: 2 });
            let pool = Some(Pool { copies: 3, min_in_sync: 2, erasure, ..Pool::default() });
            let coding = Some(CodingStatus { failures_survived: Some(survived), ..CodingStatus::default() });
            let status = ClusterStatus { pgs_degraded, ..ClusterStatus::default() };
            check_pgs(&status, &[PoolRow { pool, coding, ..PoolRow::default() }]).0
        };
        assert_eq!([(0, 2), (1, 1), (0, 0)].map(outcome), [CheckOutcome::Ok, CheckOutcome::Wait, CheckOutcome::Wait]);
    }

    #[test]
    fn each_obstacle_is_named_by_its_own_check() {
        assert_eq!(findings_after(|_| {}), []);
        assert_eq!(
            findings_after(|status| status.components[0].version = "0.2.0".into()),
            [("versions", CheckOutcome::Note)]
        );
        assert_eq!(findings_after(|status| status.command_version_used = 8), [("formats", CheckOutcome::Incompatible)]);
        assert_eq!(
            findings_after(|status| status.members[1].state = "unreachable".into()),
            [("quorum", CheckOutcome::Wait)]
        );
        assert_eq!(findings_after(|status| status.members[1].lag = 5_000), [("quorum", CheckOutcome::Wait)]);
        assert_eq!(findings_after(|status| status.recovering = true), [("quorum", CheckOutcome::Wait)]);
        assert_eq!(
            findings_after(|status| status.components[0].status = "DOWN".into()),
            [("processes", CheckOutcome::Wait)]
        );
        assert_eq!(
            findings_after(|status| status.components[1].status = "DOWN".into()),
            [("processes", CheckOutcome::Note)]
        );
        let colocate = |status: &mut ClusterStatus| {
            status.reasons.push(Reason { code: Code::ReplicasColocated.as_str().into(), ..Reason::default() });
        };
        assert_eq!(findings_after(colocate), [("groups", CheckOutcome::Wait)]);
        assert_eq!(findings_after(|status| status.pgs_degraded = 1), [("groups", CheckOutcome::Wait)]);
        assert_eq!(findings_after(|status| status.pgs_unavailable = 1), [("groups", CheckOutcome::Wait)]);
    }

    #[test]
    fn a_path_that_only_the_upgrade_can_add_is_not_awaited() {
        let outcome = |is_outdated, networks| {
            let gateways = [NvmeGateway::default(), NvmeGateway { is_outdated, ..NvmeGateway::default() }];
            let host = NvmeHost { connected_gateways: vec!["sdc1".into()], networks, ..NvmeHost::default() };
            check_gateways(&gateways, &[host]).0
        };
        assert_eq!(outcome(true, vec!["::1/128".into()]), CheckOutcome::Note);
        assert_eq!([outcome(false, vec!["::1/128".into()]), outcome(true, Vec::new())], [CheckOutcome::Wait; 2]);
    }
}
