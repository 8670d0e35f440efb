//! The MDMs that a cluster had when it was last asked, beside those that its context names: `pflex cluster init` can write only the
//! first one there, and others come and go. Commands that are told by a context which cluster they speak to try these, too, and then
//! say which cluster they mean: an address may belong to another one by now.
//!
//! Kept apart from the contexts, which people edit, in `~/.config/pflex/members.toml`. It is a help and no setting: whatever is wrong
//! with it counts as nothing known.

use std::path::PathBuf;

use pflex_common::{durable, net::Endpoint};
use pflex_proto::ids::ClusterId;
use serde::{Deserialize, Serialize};

use crate::context;

/// Clusters that are remembered, the last heard first.
const MOST: usize = 64;

#[derive(Serialize, Deserialize, Default, PartialEq, Eq, Clone, Debug)]
struct Heard {
    #[serde(default)]
    clusters: Vec<Cluster>,
}

#[derive(Serialize, Deserialize, PartialEq, Eq, Clone, Debug)]
struct Cluster {
    id: ClusterId,
    mdm: Vec<Endpoint>,
}

/// Whom a command asks.
#[derive(PartialEq, Eq, Clone, Debug)]
pub(crate) struct Members {
    pub(crate) mdm: Vec<Endpoint>,
    /// Some are known by hearsay, and must be of this cluster.
    pub(crate) cluster: Option<ClusterId>,
}

impl Heard {
    /// `named` first, then the others of the same cluster.
    fn complete(&self, named: Vec<Endpoint>) -> Members {
        let known = self.clusters.iter().find(|cluster| cluster.mdm.iter().any(|member| named.contains(member)));
        let others = known.into_iter().flat_map(|cluster| &cluster.mdm).filter(|member| !named.contains(member));
        let others: Vec<_> = others.cloned().collect();
        let cluster = known.filter(|_| !others.is_empty()).map(|cluster| cluster.id);
        Members { mdm: named.into_iter().chain(others).collect(), cluster }
    }

    fn hear(&mut self, id: ClusterId, members: Vec<Endpoint>) {
        self.forget(&members);
        self.clusters.insert(0, Cluster { id, mdm: members });
        self.clusters.truncate(MOST);
    }

    fn forget(&mut self, members: &[Endpoint]) {
        self.clusters.retain(|cluster| !cluster.mdm.iter().any(|member| members.contains(member)));
    }
}

fn path() -> Option<PathBuf> {
    Some(context::path().ok()?.with_file_name("members.toml"))
}

fn load() -> Heard {
    let text = path().and_then(|path| std::fs::read_to_string(path).ok()).unwrap_or_default();
    toml::from_str(&text).unwrap_or_default()
}

fn save(heard: &Heard) {
    let text = toml::to_string(heard).expect("the types of this file are those of TOML");
    if let Some(path) = path().filter(|path| path.parent().is_some_and(std::path::Path::exists)) {
        // Without it the next command knows what its context says.
        let _ = durable::replace(&path, text.as_bytes());
    }
}

/// All members that are known of the cluster that these belong to.
pub(crate) fn complete(named: Vec<Endpoint>) -> Members {
    load().complete(named)
}

/// What a leader has said of its members.
pub(crate) fn remember(id: ClusterId, members: Vec<Endpoint>) {
    let mut heard = load();
    if members.is_empty() || heard.clusters.iter().any(|cluster| cluster.id == id && cluster.mdm == members) {
        return;
    }
    heard.hear(id, members);
    save(&heard);
}

/// One of them is of another cluster than was heard.
pub(crate) fn forget(members: &[Endpoint]) {
    let mut heard = load();
    heard.forget(members);
    save(&heard);
}

/// These addresses belong to cluster `id` now; any other cluster that had one of them is forgotten.
pub(crate) fn forget_others(id: ClusterId, members: &[Endpoint]) {
    let mut heard = load();
    let before = heard.clusters.len();
    heard.clusters.retain(|cluster| cluster.id == id || !cluster.mdm.iter().any(|member| members.contains(member)));
    if heard.clusters.len() < before {
        save(&heard);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(ports: &[u16]) -> Vec<Endpoint> {
        ports.iter().map(|port| Endpoint::new("10.0.0.1", *port)).collect()
    }

    #[test]
    fn who_knows_one_member_learns_the_others_of_its_cluster_and_of_no_other() {
        let cluster = |n| ClusterId::from_bytes([n; 16]);
        let knows = |ports: &[u16], cluster| Members { mdm: members(ports), cluster };
        let mut heard = Heard::default();
        assert_eq!(heard.complete(members(&[1])), knows(&[1], None));
        heard.hear(cluster(1), members(&[1, 2, 3]));
        heard.hear(cluster(2), members(&[7, 8]));
        assert_eq!(heard.complete(members(&[3])), knows(&[3, 1, 2], Some(cluster(1))));
        assert_eq!(heard.complete(members(&[9])), knows(&[9], None));
        assert_eq!(heard.complete(members(&[8, 7])), knows(&[8, 7], None), "nothing by hearsay");
        // One went, another came.
        heard.hear(cluster(1), members(&[2, 3, 4]));
        assert_eq!(heard.complete(members(&[2])), knows(&[2, 3, 4], Some(cluster(1))));
        assert_eq!(heard.complete(members(&[1])), knows(&[1], None), "it is no member any more");
        heard.forget(&members(&[4]));
        assert_eq!(heard.complete(members(&[2])), knows(&[2], None));
        assert_eq!(heard.clusters.len(), 1);
    }
}
