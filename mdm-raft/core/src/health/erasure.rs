//! Findings about a coded pool: what it survives, whether it can heal, and whether its sealing keeps up.

use std::collections::BTreeMap;

use super::{Code, Finding, Noun, Object, Observations, remote_host};
use crate::state::{
    PgState, State, describe_fault_domains, describe_survival, listed,
    model::{Pg, Pool},
};

pub(super) fn findings(seen: &Observations<'_>, pool: &Pool, object: &Object) -> Vec<Finding> {
    let state = seen.state;
    let all = pool.pg_count;
    let mut found = Vec::from_iter(unavailable_shards(state, pool, object));
    if let blocked @ 1.. = state.capacity().count_coded_pgs(pool, seen.devices, |report| report.sealing_blocked) {
        let cause = format!(
            "{blocked} of {all} placement groups need to seal data for space, but have too few replicas or fewer than \
             {} complete holders in service, so overwrites wait when the space runs out",
            pool.holders_to_seal()
        );
        found.push(Finding::warning(Code::SealingBlocked, object, cause));
    }
    if let slowed @ 1.. = state.capacity().count_coded_pgs(pool, seen.devices, |report| report.writers_slowed) {
        let cause = format!("writes to {slowed} of {all} placement groups are slowed until sealing has freed space");
        found.push(Finding::warning(Code::WritersSlowed, object, cause));
    }
    for finding in &mut found {
        finding.related = state.user_volumes_in(pool.id).map(|volume| Noun::Volume.named(&volume.name)).collect();
    }
    found.extend(degraded_pgs(state, pool, object));
    found.extend(cannot_heal(state, pool, object));
    found.extend(shared_host(state, pool, object));
    found
}

fn unavailable_shards(state: &State, pool: &Pool, object: &Object) -> Option<Finding> {
    let count =
        Some(state.pgs_of(pool.id).filter(|pg| state.erasure().lacks_shards(pg)).count()).filter(|count| *count > 0)?;
    let names = state.volumes_at_risk(pool.id);
    let volumes = if names.is_empty() { String::new() } else { format!(", in volumes {}", listed(&names)) };
    let cause = format!(
        "{count} of {} placement groups have fewer than {} complete holders of shards in service, so reads of sealed \
         data wait{volumes}",
        pool.pg_count,
        pool.data_shards()
    );
    let remedy = "bring back the servers or devices that are down; if they are gone for good, add others, and \
                  give up their data with `pflex device discard`";
    Some(Finding::critical(Code::ShardsUnavailable, object, cause).with_remedy(remedy))
}

fn degraded_pgs(state: &State, pool: &Pool, object: &Object) -> Option<Finding> {
    let degraded: Vec<&Pg> = state.pgs_of(pool.id).filter(|pg| state.pg_state(pg) == PgState::Degraded).collect();
    let survived = degraded.iter().map(|pg| state.erasure().failures_survived(pg)).min()?;
    let code = if survived > Some(0) { Code::PgsDegraded } else { Code::PgsLastReplica };
    let count = degraded.len();
    let all = pool.pg_count;
    let outlook = describe_survival(survived);
    Some(Finding::warning(code, object, format!("{count} of {all} placement groups are degraded, and {outlook}")))
}

/// A warning only when something is lost that cannot be rebuilt. A server in maintenance is expected back.
fn cannot_heal(state: &State, pool: &Pool, object: &Object) -> Option<Finding> {
    if state.erasure().has_domain_to_heal_in(pool) || state.pgs_of(pool.id).next().is_none() {
        return None;
    }
    let domains = state.erasure().fault_domains_for_rebuilds(pool);
    let width = pool.width();
    let cause = format!("its {} have devices on {}", pool.describe_redundancy(), describe_fault_domains(domains));
    Some(if domains == width {
        Finding::notice(Code::CannotHeal, object, format!("{cause}, so those of a lost one could not be rebuilt"))
    } else {
        Finding::warning(Code::CannotHeal, object, format!("{cause}, and a rebuild needs {width}"))
            .with_remedy("bring back what is down, or add a server")
    })
}

/// Finds a host with more holders of one PG than the scheme can lose.
fn shared_host(state: &State, pool: &Pool, object: &Object) -> Option<Finding> {
    let host_of = |id| remote_host(&state.sds(state.device(id)?.sds)?.registration.as_ref()?.addresses.data);
    let parity = pool.erasure?.parity_shards();
    let (host, count) = state.pgs_of(pool.id).find_map(|pg| {
        let mut hosts: BTreeMap<&str, usize> = BTreeMap::new();
        pg.final_replicas().filter_map(host_of).for_each(|host| *hosts.entry(host).or_default() += 1);
        hosts.into_iter().find(|(_, count)| *count > parity)
    })?;
    let cause = format!("{count} of its {} are on host {host}, whose loss would lose data", pool.describe_redundancy());
    Some(Finding::notice(Code::SingleHost, object, cause))
}
