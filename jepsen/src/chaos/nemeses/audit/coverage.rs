//! Shows that the audit has left each replica alone once.

use std::collections::BTreeSet;

use crate::cluster::{Cluster, ClusterError, Placement, Process};

/// The PGs of the replicated pools, and the replicas that were the only ones on a running server.
pub(super) struct Coverage {
    pgs: Vec<Placement>,
    read: BTreeSet<String>,
}

impl Coverage {
    /// Fails while a replica moves, or a rebalance that has begun will move more.
    pub(super) fn at_rest(cluster: &Cluster, copies: usize) -> Result<Self, ClusterError> {
        if let Some(job) = cluster.rows("rebuild list --unfinished -o json", &[])?.first() {
            return Err(ClusterError::Unexpected(format!("a job does not end: {job}")));
        }
        let pgs = replicated(cluster)?;
        match pgs.iter().find(|pg| pg.copies.len() > copies || pg.in_sync.len() != pg.copies.len()) {
            Some(pg) => Err(ClusterError::Unexpected(format!("PG {} does not come to rest: {pg:?}", pg.id))),
            None => Ok(Self { pgs, read: BTreeSet::new() }),
        }
    }

    /// Records that everything was read while these servers were down.
    pub(super) fn record(&mut self, down: &[Process]) {
        for pg in &self.pgs {
            let is_up = |device: &&String| down.iter().all(|server| !device.starts_with(&format!("{server}/")));
            if let [alone] = pg.copies.iter().filter(is_up).collect::<Vec<_>>()[..] {
                self.read.insert(replica(pg, alone));
            }
        }
    }

    /// Returns the cluster's replicas that were not read alone.
    pub(super) fn unread(&self, cluster: &Cluster) -> Result<Vec<String>, ClusterError> {
        Ok(self.unread_of(&replicated(cluster)?))
    }

    fn unread_of(&self, pgs: &[Placement]) -> Vec<String> {
        let replicas = pgs.iter().flat_map(|pg| pg.copies.iter().map(|device| replica(pg, device)));
        replicas.filter(|replica| !self.read.contains(replica)).collect()
    }
}

fn replicated(cluster: &Cluster) -> Result<Vec<Placement>, ClusterError> {
    Ok(cluster.placements()?.into_iter().filter(|pg| pg.holders.is_empty()).collect())
}

fn replica(pg: &Placement, device: &str) -> String {
    format!("{} on {device}", pg.id)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{super::subsets, *};
    use crate::chaos::nemeses::steps::server;

    #[test]
    fn three_copies_are_read_alone_only_with_each_pair_down() {
        let copies = ["sds1/1", "sds2/2", "sds4/4"];
        let pgs = || serde_json::from_value(json!([{"id": "1.0", "copies": copies, "in_sync": copies}])).unwrap();
        let unread = |size| {
            let mut coverage = Coverage { pgs: pgs(), read: BTreeSet::new() };
            subsets(&[0, 1, 2, 3].map(server), size).iter().for_each(|down| coverage.record(down));
            coverage.unread_of(&coverage.pgs).len()
        };
        assert_eq!([1, 2].map(unread), [3, 0]);
    }
}
