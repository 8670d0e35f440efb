//! Findings about replicas that are unverified or differ.

use std::collections::BTreeSet;

use pflex_proto::ids::{PgId, VtreeId};

use super::{Code, Finding, Noun, Observations};
use crate::state::{State, limits::MAX_DIFFERENCES, listed, model::Pool};

/// The volumes that get a finding of their own. The last one counts the rest.
const MAX_VOLUMES: usize = 32;
/// The offsets that a finding names.
const MAX_OFFSETS: usize = 4;

pub(super) fn findings(seen: &Observations<'_>) -> Vec<Finding> {
    let state = seen.state;
    let mut trees = state.verification().differing_trees();
    let mut found: Vec<_> = trees.by_ref().take(MAX_VOLUMES).filter_map(|vtree| differing(state, vtree)).collect();
    if let (Some(last), more @ 1..) = (found.last_mut(), trees.count()) {
        last.cause += &format!("; replicas also differ in {more} more volumes");
    }
    let pools = state.all_pools().filter(|pool| pool.used && pool.copies > 1);
    found.extend(pools.filter_map(|pool| unverified(seen, pool)));
    found
}

fn differing(state: &State, vtree: VtreeId) -> Option<Finding> {
    let verification = state.verification();
    let volume = verification.first_volume_of(vtree)?;
    let pool = state.pool(volume.pool)?;
    let all = || verification.differences_of(vtree);
    let ranges = all().flat_map(|difference| difference.ranges()).take(MAX_OFFSETS + 1);
    let mut offsets: Vec<String> = ranges.map(|range| range.offset_bytes.to_string()).collect();
    if let Some(surplus) = offsets.get_mut(MAX_OFFSETS) {
        "...".clone_into(surplus);
    }
    let pgs: BTreeSet<PgId> = all().map(|difference| difference.pg).collect();
    let servers: BTreeSet<&str> = pgs.iter().flat_map(|pg| verification.servers_of(*pg)).collect();
    let mut cause = format!(
        "its replicas on {} differ in {} of its chunks, at byte offsets {}, so reads may return wrong data; all are \
         kept, and {} wait",
        listed(&Vec::from_iter(servers.into_iter().map(str::to_owned))),
        all().len(),
        offsets.join(", "),
        waiting_work(pool)
    );
    let chosen = all().filter(|difference| difference.keep.is_some()).count();
    if chosen > 0 {
        cause += &format!("; {chosen} are overwritten with the chosen replica as soon as all replicas are in sync");
    }
    let sharing =
        state.snapshots().volumes_of_tree(vtree).filter(|other| other.id != volume.id && !other.is_internal());
    let related = sharing.map(|other| Noun::Volume.named(&other.name)).chain([Noun::Pool.named(&pool.name)]).collect();
    let finding = Finding::critical(Code::ReplicasDiffer, Noun::Volume.named(&volume.name), cause);
    Some(Finding { related, ..finding.with_remedy(Code::ReplicasDiffer.remedy()) })
}

/// Only a notice: the cluster is no worse than before its upgrade, and tools that wait for health must go on.
fn unverified(seen: &Observations<'_>, pool: &Pool) -> Option<Finding> {
    let state = seen.state;
    let (cause, remedy) = if state.has_content_checks() {
        let left = || state.pgs_of(pool.id).filter(|pg| !pg.verification.is_done);
        left().next()?;
        let remedy = match left().filter(|pg| !pg.has_all_replicas_in_sync()).count() {
            _ if state.verification().is_full() => {
                format!("the comparison pauses at {MAX_DIFFERENCES} differing chunks, so resolve those")
            }
            0 => "wait for the comparison, or raise scrub.rate_mib_s".to_owned(),
            degraded => format!("{degraded} are compared only once all their replicas are in sync"),
        };
        (format!("the replicas of {} of {} placement groups are unverified", left().count(), pool.pg_count), remedy)
    } else {
        let mdms = seen.quorum.members.iter().map(|member| member.name());
        let mdms = mdms.filter(|name| !state.verification().is_mdm_upgraded(name));
        let servers = state.verification().outdated_servers().map(|sds| sds.name.clone());
        let outdated: Vec<String> = mdms.chain(servers).collect();
        state.verification().awaits_upgrade().then_some(())?;
        let cause = "its replicas are unverified until all MDMs and servers run 0.7.0 or later";
        (cause.to_owned(), format!("upgrade {}", listed(&outdated)))
    };
    let cause = format!("{cause}, and {} wait for their comparison", waiting_work(pool));
    Some(Finding::notice(Code::ReplicasUnverified, Noun::Pool.named(&pool.name), cause).with_remedy(remedy))
}

const fn waiting_work(pool: &Pool) -> &'static str {
    if pool.erasure.is_some() { "drains, rebalancing and sealing" } else { "drains and rebalancing" }
}
