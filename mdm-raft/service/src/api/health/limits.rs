//! The usage of the cluster's limits, and the findings about those that are near.

use pflex_mdm_core::{
    health::{Code, Finding, Noun, Object},
    state::{State, limits as max},
};
use pflex_proto::{layer_tree::MAX_RECORDS, pb};

use crate::api::volume_backup;

const NEAR_PERCENT: u128 = 90;
const TOKENS: &str = "tokens recorded";
const REJECTION_SOURCES: &str = "sources of refused tokens";
const EVENTS: &str = "events recorded";
const TREE_VOLUMES: &str = "volumes that come from one another by snapshots and clones";
const TREE_RECORDS: &str = "records of deletions and shrinks in one tree";
const SESSIONS: &str = "sessions";
const CREDENTIALS: &str = "logins, login codes and API keys";
const JOIN_TOKENS: &str = "join tokens";
/// At these limits, callers are refused for what others have used.
const SHARED: [&str; 4] = [TREE_RECORDS, SESSIONS, CREDENTIALS, JOIN_TOKENS];
/// Logs drop their oldest entries, and `health::trees` reports the trees.
const UNREPORTED: [&str; 4] = [TOKENS, REJECTION_SOURCES, EVENTS, TREE_VOLUMES];

struct Limit {
    name: String,
    used: u64,
    limit: u64,
    object: Object,
}

pub(super) fn findings(state: &State) -> Vec<Finding> {
    measure(state, true).into_iter().filter_map(finding).collect()
}

pub(super) fn limits_of(state: &State) -> Vec<pb::Limit> {
    let row = |Limit { name, used, limit, object }| pb::Limit {
        name,
        used,
        limit,
        object: if object == Object::CLUSTER { String::new() } else { object.into() },
    };
    measure(state, false).into_iter().map(row).collect()
}

/// A limit that clones share, or that keeps callers out, is a warning. The others are notices: nothing that exists is
/// harmed, and a schedule or backup that fails has a warning of its own.
fn finding(Limit { name, used, limit, object }: Limit) -> Option<Finding> {
    if !is_near(used, limit) || UNREPORTED.contains(&name.as_str()) {
        return None;
    }
    let reached = format!("the limit of {limit} {name} is reached");
    Some(match used >= limit {
        true if SHARED.contains(&name.as_str()) => Finding::warning(Code::LimitReached, object, reached),
        true => Finding::notice(Code::LimitReached, object, reached),
        false => Finding::notice(Code::LimitNear, object, format!("{used} of at most {limit} {name} are in use")),
    })
}

fn is_near(used: u64, limit: u64) -> bool {
    limit > 0 && u128::from(used) * 100 >= u128::from(limit) * NEAR_PERCENT
}

/// With `only_near`, visits only the volumes and trees that can lead to a finding.
fn measure(state: &State, only_near: bool) -> Vec<Limit> {
    let cluster_limit = |name: &str, used: usize, limit: usize| Limit {
        name: name.to_owned(),
        used: used as u64,
        limit: limit as u64,
        object: Object::CLUSTER,
    };
    let usage = state.row_counts();
    let join_tokens = state.auth().all_join_tokens().filter(|token| token.until > state.log_time());
    let mut limits = vec![
        cluster_limit("domains", usage.domains, max::MAX_DOMAINS),
        cluster_limit("pools", usage.pools, max::MAX_POOLS),
        cluster_limit("fault sets", usage.fault_sets, max::MAX_FAULT_SETS),
        cluster_limit("sds", usage.sds, max::MAX_SDS),
        cluster_limit("devices", usage.devices, max::MAX_DEVICES),
        cluster_limit("sdc", usage.sdcs, max::MAX_SDCS),
        cluster_limit("nvme hosts", state.nvme().all_hosts().count(), max::MAX_HOSTS),
        cluster_limit("nvme gateways", state.nvme().all_gateways().count(), max::MAX_GATEWAYS),
        cluster_limit("mdm and mgmt", usage.control_daemons, max::MAX_CONTROL_DAEMONS),
        cluster_limit("volumes", usage.volumes, max::MAX_VOLUMES),
        cluster_limit("snapshots that are being taken", state.snapshots().all_barriers().len(), max::MAX_BARRIERS),
        cluster_limit("policies", state.snapshots().all_policies().len(), max::MAX_POLICIES),
        cluster_limit("projects", state.projects().all().len(), max::MAX_PROJECTS),
        cluster_limit("peers", state.replications().all_peers().len(), max::MAX_PEERS),
        cluster_limit("replications", state.replications().all_replications().len(), max::MAX_REPLICATIONS),
        cluster_limit(SESSIONS, usage.sessions, max::MAX_SESSIONS),
        cluster_limit(CREDENTIALS, state.auth().unexpired_credentials(state.log_time()).count(), max::MAX_CREDENTIALS),
        cluster_limit(JOIN_TOKENS, join_tokens.count(), max::MAX_JOIN_TOKENS),
        cluster_limit(TOKENS, usage.tokens, max::MAX_TOKENS),
        cluster_limit(REJECTION_SOURCES, usage.bad_sources, max::MAX_REJECTION_SOURCES),
        cluster_limit(EVENTS, usage.events, max::MAX_EVENTS),
    ];
    limits.extend(volume_backup::limits(state).map(|(name, used, limit)| cluster_limit(name, used, limit)));
    // For per-object limits, report the object with the highest usage.
    let fullest = |name: &str, limit: u64, found: Option<(Object, u64)>| {
        let (object, used) = found.unwrap_or((Object::CLUSTER, 0));
        Limit { name: name.to_owned(), used, limit, object }
    };
    let devices = state.all_sds().map(|sds| (Noun::Sds.named(&sds.name), state.devices_of(sds.id).count() as u64));
    limits.push(fullest("devices of one sds", max::MAX_DEVICES_PER_SDS as u64, devices.max_by_key(|(_, n)| *n)));
    let least = if only_near { max::MAX_MAPPINGS_PER_VOLUME * NEAR_PERCENT as usize / 100 } else { 1 };
    let mapped = state.most_mapped_volume(least).map(|(volume, n)| (Noun::Volume.named(&volume.name), n as u64));
    limits.push(fullest("mappings of one volume", max::MAX_MAPPINGS_PER_VOLUME as u64, mapped));
    let mut snapshots = std::collections::BTreeMap::new();
    // Each snapshot has a layer of its own, so only a large tree can have many.
    let trees: Vec<_> = if only_near { state.large_trees().collect() } else { state.snapshots().all_trees().collect() };
    let volumes = trees.iter().flat_map(|tree| state.snapshots().volumes_of_tree(tree.id));
    for snapshot in volumes.filter(|it| it.snapshot_of.is_some() && !it.is_internal()) {
        *snapshots.entry(snapshot.snapshot_of.unwrap_or_default()).or_insert(0_u64) += 1;
    }
    let snapshots = snapshots.into_iter().max_by_key(|(_, n)| *n);
    let snapshots = snapshots.and_then(|(id, n)| Some((Noun::Volume.named(&state.volume(id)?.name), n)));
    limits.push(fullest("snapshots of one volume", max::MAX_SNAPSHOTS_PER_VOLUME as u64, snapshots));
    let trees = state.snapshots().all_trees().map(|tree| state.snapshots().volumes_of_tree(tree.id)).filter_map(
        |mut volumes| {
            let first = volumes.next()?;
            Some((Noun::Volume.named(&first.name), 1 + volumes.count() as u64))
        },
    );
    let trees = if only_near { None } else { trees.max_by_key(|(_, n)| *n) };
    limits.push(fullest(TREE_VOLUMES, max::MAX_TREE_VOLUMES as u64, trees));
    let records =
        state.tree_with_most_records().map(|it| (it.layers.retired.len() + it.layers.boundaries.len(), it.id));
    let records = records
        .and_then(|(n, id)| Some((Noun::Volume.named(&state.snapshots().volumes_of_tree(id).next()?.name), n as u64)));
    limits.push(fullest(TREE_RECORDS, MAX_RECORDS as u64, records));
    let members =
        state.replications().all_replications().map(|it| (Noun::Replication.named(&it.name), it.members.len() as u64));
    limits.push(fullest(
        "volumes of one replication",
        max::MAX_REPLICATED_VOLUMES as u64,
        members.max_by_key(|(_, n)| *n),
    ));
    let largest = state.largest_volume().map(|volume| (Noun::Volume.named(&volume.name), volume.size.get()));
    limits.push(fullest("bytes of one volume", max::MAX_VOLUME_BYTES, largest));
    limits.extend(state.all_pools().map(|pool| {
        let usage = state.space_of(pool);
        Limit {
            name: "bytes of a pool's volumes".to_owned(),
            used: usage.provisioned.get(),
            limit: usage.limit().get(),
            object: Noun::Pool.named(&pool.name),
        }
    }));
    limits
}

#[cfg(test)]
mod tests {
    use pflex_mdm_core::health::Severity;

    use super::*;

    #[test]
    fn a_limit_is_a_warning_only_if_it_is_reached_and_shared() {
        let at = |name: &str, used| {
            let limit = Limit { name: name.to_owned(), used, limit: 100, object: Object::CLUSTER };
            finding(limit).map(|it| (it.code, it.severity))
        };
        assert_eq!([at("volumes", 89), at(EVENTS, 100)], [None, None]);
        assert_eq!(at(TREE_RECORDS, 90), Some((Code::LimitNear, Severity::Info)));
        assert_eq!(at("volumes", 100), Some((Code::LimitReached, Severity::Info)));
        for name in [TREE_RECORDS, "sessions", CREDENTIALS, JOIN_TOKENS] {
            assert_eq!(at(name, 100), Some((Code::LimitReached, Severity::Warning)), "{name}");
        }
        assert!(findings(&State::default()).is_empty());
    }
}
