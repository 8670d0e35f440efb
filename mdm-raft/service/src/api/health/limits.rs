//! The usage of the cluster's limits, and the findings about those that are near.

use pflex_mdm_core::{
    health::{Code, Finding},
    state::{State, limits as max},
};
use pflex_proto::{layer_tree::MAX_RECORDS, pb};

use crate::api::volume_backup;

const NEAR_PERCENT: u128 = 90;
const TOKENS: &str = "tokens recorded";
const REJECTION_SOURCES: &str = "sources of refused tokens";
const EVENTS: &str = "events recorded";
const TREE_VOLUMES: &str = "volumes that come from one another by snapshots and clones";
/// Logs drop their oldest entries, and `health::trees` reports the trees.
const UNREPORTED: [&str; 4] = [TOKENS, REJECTION_SOURCES, EVENTS, TREE_VOLUMES];

/// These are notices: nothing that exists is harmed, and a schedule or backup that fails has a warning of its own.
pub(super) fn findings(state: &State) -> Vec<Finding> {
    let is_near = |it: &pb::Limit| it.limit > 0 && u128::from(it.used) * 100 >= u128::from(it.limit) * NEAR_PERCENT;
    let finding = |pb::Limit { name, used, limit, object }| {
        let object = if object.is_empty() { "cluster".to_owned() } else { object };
        match used >= limit {
            true => Finding::notice(Code::LimitReached, object, format!("the limit of {limit} {name} is reached")),
            false => Finding::notice(Code::LimitNear, object, format!("{used} of at most {limit} {name} are in use")),
        }
    };
    limits_of(state)
        .into_iter()
        .filter(|it| is_near(it) && !UNREPORTED.contains(&it.name.as_str()))
        .map(finding)
        .collect()
}

pub(super) fn limits_of(state: &State) -> Vec<pb::Limit> {
    let cluster_limit = |name: &str, used: usize, limit: usize| pb::Limit {
        name: name.to_owned(),
        used: used as u64,
        limit: limit as u64,
        object: String::new(),
    };
    let usage = state.row_counts();
    let mut limits = vec![
        cluster_limit("domains", usage.domains, max::MAX_DOMAINS),
        cluster_limit("pools", usage.pools, max::MAX_POOLS),
        cluster_limit("fault sets", usage.fault_sets, max::MAX_FAULT_SETS),
        cluster_limit("sds", usage.sds, max::MAX_SDS),
        cluster_limit("devices", usage.devices, max::MAX_DEVICES),
        cluster_limit("sdc", usage.sdcs, max::MAX_SDCS),
        cluster_limit("nvme hosts", state.all_hosts().count(), max::MAX_HOSTS),
        cluster_limit("nvme gateways", state.all_gateways().count(), max::MAX_GATEWAYS),
        cluster_limit("mdm and mgmt", usage.nodes, max::MAX_NODES),
        cluster_limit("volumes", usage.volumes, max::MAX_VOLUMES),
        cluster_limit("snapshots that are being taken", state.all_barriers().len(), max::MAX_BARRIERS),
        cluster_limit("policies", state.all_policies().len(), max::MAX_POLICIES),
        cluster_limit("peers", state.all_peers().len(), max::MAX_PEERS),
        cluster_limit("replications", state.all_replications().len(), max::MAX_REPLICATIONS),
        cluster_limit("sessions", usage.sessions, max::MAX_SESSIONS),
        cluster_limit(TOKENS, usage.tokens, max::MAX_TOKENS),
        cluster_limit(REJECTION_SOURCES, usage.bad_sources, max::MAX_REJECTION_SOURCES),
        cluster_limit(EVENTS, usage.events, max::MAX_EVENTS),
    ];
    limits.extend(volume_backup::limits(state));
    // For per-object limits, report the object with the highest usage.
    let fullest = |name: &str, limit: u64, found: Option<(String, u64)>| {
        let (object, used) = found.unwrap_or_default();
        pb::Limit { name: name.to_owned(), used, limit, object }
    };
    let devices = state.all_sds().map(|sds| (format!("sds {}", sds.name), state.devices_of(sds.id).count() as u64));
    limits.push(fullest("devices of one sds", max::MAX_DEVICES_PER_SDS as u64, devices.max_by_key(|(_, n)| *n)));
    let mut mapped = std::collections::BTreeMap::new();
    for mapping in state.user_mappings() {
        *mapped.entry(mapping.volume).or_insert(0_u64) += 1;
    }
    let mapped = mapped.into_iter().max_by_key(|(_, n)| *n);
    let mapped = mapped.and_then(|(id, n)| Some((format!("volume {}", state.volume(id)?.name), n)));
    limits.push(fullest("mappings of one volume", max::MAX_MAPPINGS_PER_VOLUME as u64, mapped));
    let mut snapshots = std::collections::BTreeMap::new();
    for snapshot in state.all_snapshots() {
        *snapshots.entry(snapshot.snapshot_of.unwrap_or_default()).or_insert(0_u64) += 1;
    }
    let snapshots = snapshots.into_iter().max_by_key(|(_, n)| *n);
    let snapshots = snapshots.and_then(|(id, n)| Some((format!("volume {}", state.volume(id)?.name), n)));
    limits.push(fullest("snapshots of one volume", max::MAX_SNAPSHOTS_PER_VOLUME as u64, snapshots));
    let trees = state.all_trees().map(|tree| state.volumes_of_tree(tree.id)).filter_map(|mut volumes| {
        let first = volumes.next()?;
        Some((format!("volume {}", first.name), 1 + volumes.count() as u64))
    });
    let trees = trees.max_by_key(|(_, n)| *n);
    limits.push(fullest(TREE_VOLUMES, max::MAX_TREE_VOLUMES as u64, trees));
    let records =
        state.all_trees().map(|tree| (tree.layers.retired.len() + tree.layers.boundaries.len(), tree.id)).max();
    let records =
        records.and_then(|(n, id)| Some((format!("volume {}", state.volumes_of_tree(id).next()?.name), n as u64)));
    limits.push(fullest("records of deletions and shrinks in one tree", MAX_RECORDS as u64, records));
    let members = state.all_replications().map(|it| (format!("replication {}", it.name), it.members.len() as u64));
    limits.push(fullest(
        "volumes of one replication",
        max::MAX_REPLICATED_VOLUMES as u64,
        members.max_by_key(|(_, n)| *n),
    ));
    let largest = state.user_volumes().max_by_key(|volume| volume.size);
    let largest = largest.map(|volume| (format!("volume {}", volume.name), volume.size.get()));
    limits.push(fullest("bytes of one volume", max::MAX_VOLUME_BYTES, largest));
    limits.extend(state.all_pools().map(|pool| {
        let usage = state.usage_of(pool);
        pb::Limit {
            name: "bytes of a pool's volumes".to_owned(),
            used: usage.provisioned.get(),
            limit: usage.limit().get(),
            object: format!("pool {}", pool.name),
        }
    }));
    limits
}
