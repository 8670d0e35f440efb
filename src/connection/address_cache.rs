//! A cache of each cluster's last known MDMs: `pflex cluster init` writes only the first to the context, and membership
//! changes. Commands that select a cluster by context try these too, and then send the cluster id, because an address
//! may have been reused. They also send the generation of a restored cluster, so that they never use the MDMs from before
//! it (safety rule S39).
//!
//! The cache is `~/.config/pflex/members.toml`, apart from the user-edited contexts. Any error in it counts as an empty
//! cache.

use std::path::PathBuf;

use pflex_common::{durable_file, net::Endpoint};
use pflex_proto::ids::{ClusterGeneration, ClusterId};
use serde::{Deserialize, Serialize};

use crate::connection::{contexts, sudo_user};

/// The command line caches the MDM addresses of at most this many clusters; the least recently updated is dropped.
const MAX_CLUSTERS: usize = 64;
/// The oldest are kept, because contexts name a cluster's first MDMs.
const MAX_FORMER: usize = 64;

#[derive(Serialize, Deserialize, Default, PartialEq, Eq, Clone, Debug)]
struct MdmCache {
    #[serde(default)]
    clusters: Vec<Cluster>,
}

#[derive(Serialize, Deserialize, PartialEq, Eq, Clone, Debug)]
struct Cluster {
    id: ClusterId,
    mdm: Vec<Endpoint>,
    /// The addresses of MDMs that have left. A context that names only those must still find the cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    former: Vec<Endpoint>,
    /// Set once the cluster was restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    generation: Option<ClusterGeneration>,
}

/// The addresses of the MDMs that a `pflex` command contacts.
#[derive(PartialEq, Eq, Clone, Debug)]
pub(crate) struct Members {
    pub(crate) mdm: Vec<Endpoint>,
    /// The cluster id that the contacted MDMs must have; set if an address or the generation comes from the cache.
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) generation: Option<ClusterGeneration>,
}

impl MdmCache {
    /// Returns the MDM addresses in `named`, followed by the other cached ones of the same cluster.
    fn complete(&self, named: Vec<Endpoint>) -> Members {
        let known = self.clusters.iter().find(|cluster| overlap(&cluster.mdm, &named));
        let known = known.or_else(|| self.clusters.iter().find(|cluster| overlap(&cluster.former, &named)));
        let others = known.into_iter().flat_map(|cluster| &cluster.mdm).filter(|member| !named.contains(member));
        let others: Vec<_> = others.cloned().collect();
        let generation = known.and_then(|cluster| cluster.generation);
        let cluster = known.filter(|_| !others.is_empty() || generation.is_some()).map(|cluster| cluster.id);
        Members { mdm: named.into_iter().chain(others).collect(), cluster, generation }
    }

    fn record(&mut self, id: ClusterId, generation: Option<ClusterGeneration>, members: Vec<Endpoint>) {
        let is_superseded_by = |cluster: &Cluster| {
            cluster.id == id
                && cluster.generation > generation
                && (overlap(&cluster.mdm, &members) || overlap(&cluster.former, &members))
        };
        if self.clusters.iter().any(is_superseded_by) {
            return;
        }
        // Only an entry that shares an MDM: a backup restored on other hosts has the same id, but is another cluster.
        let before = self.clusters.iter().filter(|cluster| cluster.id == id && overlap(&cluster.mdm, &members));
        let former = before.flat_map(|cluster| cluster.former.iter().chain(&cluster.mdm));
        let former = former.filter(|address| !members.contains(address)).take(MAX_FORMER).cloned().collect();
        self.forget(&members, None);
        self.clusters.insert(0, Cluster { id, mdm: members, former, generation });
        self.clusters.truncate(MAX_CLUSTERS);
    }

    /// Makes sure that these addresses lead to no cluster but `owner`.
    fn forget(&mut self, members: &[Endpoint], owner: Option<ClusterId>) {
        self.clusters.retain(|cluster| Some(cluster.id) == owner || !overlap(&cluster.mdm, members));
        for cluster in self.clusters.iter_mut().filter(|cluster| Some(cluster.id) != owner) {
            cluster.former.retain(|address| !members.contains(address));
        }
    }
}

fn overlap(one: &[Endpoint], other: &[Endpoint]) -> bool {
    one.iter().any(|address| other.contains(address))
}

fn path() -> Option<PathBuf> {
    Some(contexts::path().ok()?.with_file_name("members.toml"))
}

fn load() -> MdmCache {
    let text = path().and_then(|path| std::fs::read_to_string(path).ok()).unwrap_or_default();
    toml::from_str(&text).unwrap_or_default()
}

fn save(cache: &MdmCache) {
    let text = toml::to_string(cache).expect("the cache serializes to TOML");
    if let Some(path) = path().filter(|path| path.parent().is_some_and(std::path::Path::exists))
        && !sudo_user::owns_config_dir()
    {
        // Best effort: without the cache, the next command uses only the MDM addresses in the context file.
        let _ = durable_file::replace(&path, text.as_bytes());
    }
}

/// Extends the MDM addresses in `named` with the cached ones of the same cluster.
pub(crate) fn complete(named: Vec<Endpoint>) -> Members {
    load().complete(named)
}

/// Caches a cluster's generation and MDM addresses, as reported by its leader.
pub(crate) fn remember(id: ClusterId, generation: u64, members: Vec<Endpoint>) {
    let mut cache = load();
    let generation = (generation > 1).then_some(ClusterGeneration(generation));
    let is_known = |cluster: &Cluster| cluster.id == id && cluster.mdm == members && cluster.generation == generation;
    if members.is_empty() || cache.clusters.iter().any(is_known) {
        return;
    }
    cache.record(id, generation, members);
    save(&cache);
}

/// Drops cached clusters with any of these MDM addresses, after an MDM answered with another cluster id.
pub(crate) fn forget(members: &[Endpoint]) {
    let mut cache = load();
    cache.forget(members, None);
    save(&cache);
}

/// These addresses belong to cluster `id` now; any other cluster that had one of them is forgotten.
pub(crate) fn forget_others(id: ClusterId, members: &[Endpoint]) {
    let mut cache = load();
    let before = cache.clone();
    cache.forget(members, Some(id));
    if cache != before {
        save(&cache);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(ports: &[u16]) -> Vec<Endpoint> {
        ports.iter().map(|port| Endpoint::new("10.0.0.1", *port)).collect()
    }

    #[test]
    fn one_address_expands_to_the_members_of_its_own_cluster() {
        let cluster = |n| ClusterId::from_bytes([n; 16]);
        let knows = |ports: &[u16], cluster| Members { mdm: members(ports), cluster, generation: None };
        let mut cache = MdmCache::default();
        assert_eq!(cache.complete(members(&[1])), knows(&[1], None));
        cache.record(cluster(1), None, members(&[1, 2, 3]));
        cache.record(cluster(2), None, members(&[7, 8]));
        assert_eq!(cache.complete(members(&[3])), knows(&[3, 1, 2], Some(cluster(1))));
        assert_eq!(cache.complete(members(&[9])), knows(&[9], None));
        assert_eq!(cache.complete(members(&[8, 7])), knows(&[8, 7], None), "nothing by hearsay");
        // One MDM of the cluster was replaced.
        cache.record(cluster(1), None, members(&[2, 3, 4]));
        assert_eq!(cache.complete(members(&[2])), knows(&[2, 3, 4], Some(cluster(1))));
        assert_eq!(cache.complete(members(&[1])), knows(&[1, 2, 3, 4], Some(cluster(1))), "a context may name it");
        // Only one MDM survived, and another cluster took a former address.
        cache.record(cluster(1), None, members(&[4]));
        assert_eq!(cache.complete(members(&[1])), knows(&[1, 4], Some(cluster(1))));
        cache.forget(&members(&[1]), Some(cluster(3)));
        assert_eq!(cache.complete(members(&[1])), knows(&[1], None));
        assert_eq!(cache.complete(members(&[2])), knows(&[2, 4], Some(cluster(1))));
        cache.forget(&members(&[4]), None);
        assert_eq!(cache.complete(members(&[2])), knows(&[2], None));
        assert_eq!(cache.clusters.len(), 1);
    }

    #[test]
    fn a_context_never_returns_to_the_mdms_from_before_a_restore() {
        let id = ClusterId::from_bytes([1; 16]);
        let generation = Some(ClusterGeneration(9));
        let mut cache = MdmCache::default();
        cache.record(id, None, members(&[1, 2, 3]));
        cache.record(id, generation, members(&[3]));
        cache.record(id, None, members(&[1, 2]));
        let all = members(&[1, 2, 3]);
        assert_eq!(cache.complete(all.clone()), Members { mdm: all, cluster: Some(id), generation });
    }
}
