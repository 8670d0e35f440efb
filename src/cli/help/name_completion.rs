//! Object names for shell completion, fetched from an MDM while the user waits. Any MDM may answer, the timeout is
//! short, and any error just yields no suggestions.

use std::time::Duration;

use clap_complete::engine::{ArgValueCandidates, CompletionCandidate};
use pflex_admin::mdm_read;
use pflex_common::net::TlsContext;

use crate::{
    base::{error::Failure, trace::Trace},
    cli::Target,
    connection::{
        lists::list_all,
        session::{Freshness, Session},
    },
};

/// Timeout for fetching names for shell completion: enough for a healthy cluster, short enough for typing.
const TIMEOUT: Duration = Duration::from_millis(500);
const STALE: Freshness = Freshness::Stale;

/// The kind of cluster object whose names the shell's tab completion offers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NameKind {
    Domains,
    Pools,
    FaultSets,
    Nodes,
    Servers,
    Clients,
    Hosts,
    Volumes,
    Snapshots,
    Schedules,
    BackupTargets,
    Peers,
    Replications,
    Projects,
}

impl NameKind {
    /// The object names that shell completion offers for an argument, for use in `#[arg(add = ...)]`.
    pub(crate) fn candidates(self) -> ArgValueCandidates {
        ArgValueCandidates::new(move || {
            fetch_candidates(self).into_iter().map(CompletionCandidate::new).collect::<Vec<_>>()
        })
    }
}

fn fetch_candidates(kind: NameKind) -> Vec<String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let tls = TlsContext::plaintext();
    let (Ok(runtime), Ok(members)) = (runtime, target(std::env::args()).members(&tls)) else { return Vec::new() };
    let random = uuid::Uuid::new_v4();
    let session = Session::for_members(members, TIMEOUT, Trace::new(random.as_u128(), random.as_u64_pair().0), &tls);
    let answer = runtime.block_on(async { tokio::time::timeout(TIMEOUT, names(&session, kind)).await });
    answer.ok().and_then(Result::ok).unwrap_or_default()
}

async fn names(session: &Session, kind: NameKind) -> Result<Vec<String>, Failure> {
    let what = "complete";
    let request = list_all(STALE);
    Ok(match kind {
        NameKind::Domains => {
            let rows = mdm_read!(session, what, STALE, Admin.list_domains(request))?.domains;
            rows.into_iter().map(|row| row.name).collect()
        }
        NameKind::Projects => {
            let rows = mdm_read!(session, what, STALE, Projects.list(request))?.projects;
            rows.into_iter().filter_map(|row| Some(row.project?.name)).collect()
        }
        NameKind::Pools => {
            let rows = mdm_read!(session, what, STALE, Admin.list_pools(request))?.pools;
            rows.into_iter().filter_map(|row| row.pool).map(|pool| pool.name).collect()
        }
        NameKind::FaultSets => {
            let rows = mdm_read!(session, what, STALE, Topology.list_fault_sets(request))?.fault_sets;
            rows.into_iter().map(|row| row.name).collect()
        }
        NameKind::Nodes => {
            mdm_read!(session, what, STALE, Nodes.list(request))?.nodes.into_iter().map(|row| row.name).collect()
        }
        NameKind::Servers => {
            let rows = mdm_read!(session, what, STALE, Admin.list_sds(request))?.sds;
            rows.into_iter().filter_map(|row| row.sds).map(|sds| sds.name).collect()
        }
        NameKind::Clients => {
            let rows = mdm_read!(session, what, STALE, Admin.list_sdcs(request))?.sdcs;
            rows.into_iter().filter_map(|row| row.sdc).map(|sdc| sdc.name).collect()
        }
        NameKind::Hosts => {
            let rows = mdm_read!(session, what, STALE, Hosts.list(request))?.hosts;
            rows.into_iter().map(|row| row.name).collect()
        }
        NameKind::Snapshots => {
            crate::cli::snapshot::list(session, STALE, "", None).await?.into_iter().map(|row| row.name).collect()
        }
        NameKind::Schedules => {
            let rows = mdm_read!(session, what, STALE, Snapshots.list_schedules(request))?.schedules;
            rows.into_iter().map(|row| row.name).collect()
        }
        NameKind::BackupTargets => {
            let rows = mdm_read!(session, what, STALE, Backups.list_targets(request))?.targets;
            rows.into_iter().map(|row| row.name).collect()
        }
        NameKind::Peers => {
            let rows = mdm_read!(session, what, STALE, Replications.list_peers(request))?.peers;
            rows.into_iter().map(|row| row.name).collect()
        }
        NameKind::Replications => {
            let rows = mdm_read!(session, what, STALE, Replications.list(request))?.replications;
            rows.into_iter().map(|row| row.name).collect()
        }
        NameKind::Volumes => {
            let rows = mdm_read!(session, what, STALE, Admin.list_volumes(request))?.volumes;
            rows.into_iter().map(|volume| volume.name).collect()
        }
    })
}

/// Extracts `--mdm` and `--context` by hand, because clap cannot parse an incomplete command line.
fn target(words: impl Iterator<Item = String>) -> Target {
    let words: Vec<String> = words.collect();
    let value = |flag: &str| {
        let after = words.iter().zip(words.iter().skip(1)).find(|(word, _)| *word == flag).map(|(_, value)| value);
        let joined = words.iter().find_map(|word| word.strip_prefix(flag)?.strip_prefix('='));
        after.map(String::as_str).or(joined).map(ToOwned::to_owned)
    };
    Target { mdm: value("--mdm"), context: value("--context") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completion_queries_the_cluster_named_on_the_command_line() {
        let target = |line: &str| target(line.split(' ').map(ToOwned::to_owned));
        assert_eq!(target("pflex volume --mdm a:1 show d").mdm.as_deref(), Some("a:1"));
        assert_eq!(target("pflex --context=b volume show d").context.as_deref(), Some("b"));
        assert_eq!(target("pflex volume show --mdm").mdm, None);
    }
}
