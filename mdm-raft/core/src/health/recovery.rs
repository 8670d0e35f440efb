//! Findings after a restore: what the cluster waits for, and what it does not know (safety rule S19).

use super::{Code, Finding, Noun, Object, Severity};
use crate::state::State;

/// The maximum number of PGs or devices listed in one finding.
const MAX_LISTED: usize = 8;

pub(super) fn findings(state: &State) -> Vec<Finding> {
    let mut found = Vec::new();
    for (pool, cause) in state.recovery().pools_waiting_for_servers() {
        found.push(Finding::critical(
            Code::Recovering,
            Noun::Pool.named(state.pool(pool).map_or("", |pool| &pool.name)),
            cause,
        ));
    }
    found.extend(unknown_pgs(state));
    if !state.is_recovering() {
        return found;
    }
    let awaited = state.recovery().awaited_sds();
    found.push(Finding::critical(Code::Recovering, Object::CLUSTER, progress(state, awaited.len())));
    for sds in awaited {
        let object =
            state.sds(sds).map_or_else(|| Noun::Sds.named(format!("#{sds}")), |sds| Noun::Sds.named(&sds.name));
        let cause = format!("{} not reported since the restore", state.recovery().describe_awaited_sds(sds));
        found.push(Finding::warning(Code::ServerAwaited, object, cause));
    }
    let devices: Vec<_> = state.recovery().unknown_devices().iter().take(MAX_LISTED).map(ToString::to_string).collect();
    if !devices.is_empty() {
        let cause = format!("devices {} hold replicas but were added after the backup", devices.join(", "));
        let remedy = "add their servers again with `pflex sds add` and start them before ending the recovery";
        found.push(Finding::warning(Code::UnknownReplicas, Object::CLUSTER, cause).with_remedy(remedy));
    }
    found
}

fn progress(state: &State, awaited: usize) -> String {
    let closed = "no IO is served until you run `pflex cluster end-recovery`";
    let has_backup = state.recovery().catalog_recovery().is_none_or(|recovery| !recovery.without_backup);
    let restored = if has_backup { "restored from a backup" } else { "rebuilt from its servers" };
    let all = state.all_sds().len();
    if state.recovery().awaits_first_catalog() {
        format!("{restored}; no server has sent its catalog (its saved cluster map) yet, so start the servers")
    } else if awaited == 0 {
        format!("{restored}; all servers and devices have reported their state; {closed}")
    } else {
        format!("{restored}; {} of {all} servers have reported their state; {closed}", all - awaited)
    }
}

fn unknown_pgs(state: &State) -> Option<Finding> {
    let pgs: Vec<_> = state
        .recovery()
        .unknown_pgs()
        .filter(|row| state.pool(row.pg.pool).is_none())
        .map(|row| row.pg.to_string())
        .collect();
    let cause = format!(
        "{} placement groups on devices are not in the backup or any catalog (a server's saved cluster map) so far: \
         {}; their chunks are kept",
        pgs.len(),
        pgs[..pgs.len().min(MAX_LISTED)].join(", ")
    );
    let severity = if state.is_recovering() { Severity::Warning } else { Severity::Info };
    (!pgs.is_empty()).then(|| Finding::new(Code::UnknownReplicas, severity, Object::CLUSTER, cause))
}
