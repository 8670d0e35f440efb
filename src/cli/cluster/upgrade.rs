//! `pflex cluster upgrade-check`: checks whether the next host can be restarted with another release.
//!
//! Uses only RPCs that every release supports, so a new CLI can check an old cluster. [`judge`] is pure.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use pflex_mdm::command::releases::{LAST_UNRECORDED_VERSION, command_version_of};
use pflex_proto::pb::{ClusterStatus, ComponentKind, Pool, admin_client::AdminClient};

use super::{LONG, Tool, fetch};
use crate::{
    cli::names::all,
    client::{Freshness, ask},
    error::{Exit, Failure},
    output::{Document, Record},
};

const THIS_RELEASE: &str = env!("CARGO_PKG_VERSION");
/// An MDM more than this many log entries behind is still catching up; a busy one always lags by a few.
const MOST_LAG: u64 = 1_024;
/// A message names at most this many objects and counts the rest.
const MOST_NAMES: usize = 12;
const POLL: Duration = Duration::from_millis(500);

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
enum Verdict {
    Ok,
    /// Informational; does not block the upgrade.
    Note,
    /// Blocks the upgrade until the cluster has recovered.
    Wait,
    /// Blocks the upgrade permanently.
    Never,
}

#[derive(Debug)]
struct Finding {
    check: &'static str,
    verdict: Verdict,
    detail: String,
}

pub(super) async fn run(args: Args, tool: &Tool) -> Result<(), Failure> {
    let (session, fresh, started) = (tool.session()?, Freshness::Linearizable, Instant::now());
    // A cluster with one MDM has no leader while that one restarts.
    let session = if args.wait { session.within(tool.options.timeout.unwrap_or(LONG)) } else { session };
    let to = args.to.unwrap_or_else(this_release);
    loop {
        let status = fetch(&session, fresh).await?;
        let pools = ask!(session, "list pools", fresh, AdminClient.list_pools(all(fresh)))?.pools;
        let pools: Vec<_> = pools.into_iter().filter_map(|row| row.pool).collect();
        let findings = judge(&status, &pools, &to);
        let first = |verdict| findings.iter().find(|finding| finding.verdict == verdict);
        let blocker = first(Verdict::Never).or_else(|| first(Verdict::Wait));
        let waits = args.wait && blocker.is_some_and(|finding| finding.verdict == Verdict::Wait);
        if waits && started.elapsed() < tool.options.timeout.unwrap_or(LONG) {
            tokio::time::sleep(POLL).await;
            continue;
        }
        tool.print(&Document::List("checks", findings.iter().map(record).collect()))?;
        let Some(blocker) = blocker else {
            eprintln!("one host may be restarted with {} now", to.name);
            return Ok(());
        };
        let exit = if waits { Exit::TimedOut } else { Exit::Conflict };
        return Err(Failure::new(exit, format!("do not restart a host with {}: {}", to.name, blocker.detail)));
    }
}

fn this_release() -> Release {
    Release { name: THIS_RELEASE.to_owned(), command_version: pflex_mdm::command::COMMAND_VERSION }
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

fn judge(status: &ClusterStatus, pools: &[Pool], to: &Release) -> Vec<Finding> {
    let checks = [
        ("versions", versions(status)),
        ("formats", formats(status, to)),
        ("quorum", quorum(status)),
        ("processes", processes(status)),
        ("groups", groups(status, pools)),
    ];
    checks.into_iter().map(|(check, (verdict, detail))| Finding { check, verdict, detail }).collect()
}

fn versions(status: &ClusterStatus) -> (Verdict, String) {
    let mut running = BTreeMap::<&str, Vec<&str>>::new();
    for component in status.components.iter().filter(|component| !component.version.is_empty()) {
        running.entry(&component.version).or_default().push(&component.name);
    }
    let each: Vec<_> = running.iter().map(|(version, who)| format!("{version}: {}", names(who))).collect();
    (if each.len() > 1 { Verdict::Note } else { Verdict::Ok }, each.join("; "))
}

fn formats(status: &ClusterStatus, to: &Release) -> (Verdict, String) {
    let (used, Release { name, command_version }) = (status.command_version_used, to);
    if used > *command_version {
        let why = format!("the cluster has used features of format {used}, and {name} reads up to {command_version}");
        return (Verdict::Never, why);
    }
    let used = used.max(LAST_UNRECORDED_VERSION);
    (Verdict::Ok, format!("nothing newer than format {used} is stored; {name} reads up to {command_version}"))
}

fn quorum(status: &ClusterStatus) -> (Verdict, String) {
    for member in &status.members {
        if member.state != "up" {
            return (Verdict::Wait, format!("mdm{} cannot be reached; start it or replace it", member.id));
        }
        if member.role == "learner" || member.lag > MOST_LAG {
            return (Verdict::Wait, format!("mdm{} is catching up, {} entries behind", member.id, member.lag));
        }
    }
    match status.members.len() {
        _ if status.recovering => (Verdict::Wait, "a restore is unfinished; see `pflex cluster end-recovery`".into()),
        ..3 => (Verdict::Note, "with fewer than three MDMs, changes wait while one restarts".into()),
        count => (Verdict::Ok, format!("all {count} MDMs are up to date")),
    }
}

/// A stopped client endangers no data, so it is only a note.
fn processes(status: &ClusterStatus) -> (Verdict, String) {
    for (kind, verdict) in [(ComponentKind::Sds, Verdict::Wait), (ComponentKind::Sdc, Verdict::Note)] {
        let started = status.components.iter().filter(|one| one.kind() == kind && one.registrations > 0);
        let away: Vec<_> = started.filter(|one| one.status != "ACTIVE").map(|one| one.name.as_str()).collect();
        if !away.is_empty() {
            return (verdict, format!("not running: {}; see `pflex health`", names(&away)));
        }
    }
    (Verdict::Ok, "all servers and clients are running".into())
}

fn groups(status: &ClusterStatus, pools: &[Pool]) -> (Verdict, String) {
    let ClusterStatus { pgs, pgs_degraded, pgs_unavailable, .. } = status;
    let single: Vec<_> = pools.iter().filter(|pool| pool.copies == 1).map(|pool| pool.name.as_str()).collect();
    if pgs_degraded + pgs_unavailable > 0 {
        let counts =
            format!("of {pgs} placement groups {pgs_degraded} are degraded and {pgs_unavailable} are unavailable");
        (Verdict::Wait, format!("{counts}; see `pflex pg list --unhealthy`"))
    } else if single.is_empty() {
        (Verdict::Ok, format!("all {pgs} placement groups are active"))
    } else {
        (Verdict::Note, format!("IO waits during each restart in pools with one copy: {}", names(&single)))
    }
}

fn names(all: &[&str]) -> String {
    match all.split_at(all.len().min(MOST_NAMES)) {
        (shown, []) => shown.join(", "),
        (shown, rest) => format!("{} and {} more", shown.join(", "), rest.len()),
    }
}

fn record(finding: &Finding) -> Record {
    let verdict = match finding.verdict {
        Verdict::Ok => "ok",
        Verdict::Note => "note",
        Verdict::Wait | Verdict::Never => "blocks",
    };
    let row = Record::new(finding.check).column("check", "CHECK", finding.check);
    row.column("verdict", "VERDICT", verdict).column("detail", "DETAIL", &finding.detail)
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::{ClusterMember, Component};

    use super::*;

    /// The checks that are not ok after `change` to a healthy cluster.
    fn after(change: fn(&mut ClusterStatus)) -> Vec<(&'static str, Verdict)> {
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
        let findings = judge(&status, &[], &parse_release("0.1.0").unwrap());
        findings.iter().filter(|one| one.verdict != Verdict::Ok).map(|one| (one.check, one.verdict)).collect()
    }

    #[test]
    fn each_obstacle_is_named_by_its_own_check() {
        assert_eq!(after(|_| {}), []);
        assert_eq!(after(|status| status.components[0].version = "0.2.0".into()), [("versions", Verdict::Note)]);
        assert_eq!(after(|status| status.command_version_used = 8), [("formats", Verdict::Never)]);
        assert_eq!(after(|status| status.members[1].state = "unreachable".into()), [("quorum", Verdict::Wait)]);
        assert_eq!(after(|status| status.members[1].lag = 5_000), [("quorum", Verdict::Wait)]);
        assert_eq!(after(|status| status.recovering = true), [("quorum", Verdict::Wait)]);
        assert_eq!(after(|status| status.components[0].status = "DOWN".into()), [("processes", Verdict::Wait)]);
        assert_eq!(after(|status| status.components[1].status = "DOWN".into()), [("processes", Verdict::Note)]);
        assert_eq!(after(|status| status.pgs_degraded = 1), [("groups", Verdict::Wait)]);
        assert_eq!(after(|status| status.pgs_unavailable = 1), [("groups", Verdict::Wait)]);
    }
}
