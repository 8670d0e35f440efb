//! The servers that a server or a client probes: those with devices in the pools that it uses.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
    time::Duration,
};

use pflex_links::{Candidate, LinkEnd};
use pflex_proto::ids::{PoolId, SdsId};

use super::{Prober, Target};
use crate::map::{ClusterMap, Watcher};

/// A busy cluster has hundreds of map versions a second.
const UPDATE_GAP: Duration = Duration::from_millis(250);

/// Runs the prober of the server or client `own`, with the targets in the newest map, until the future is dropped.
pub async fn follow_map(prober: Prober, own: LinkEnd, mut watcher: Watcher) {
    let update = async {
        let mut before: Option<(Arc<ClusterMap>, BTreeSet<PoolId>)> = None;
        loop {
            let map = watcher.borrow_and_update().clone();
            if let Some(map) = map {
                let has_same_devices =
                    |old: &ClusterMap| old.sds.is_same(&map.sds) && old.devices.is_same(&map.devices);
                let same = before.take().filter(|(old, _)| has_same_devices(old)).map(|(_, pools)| pools);
                let pools =
                    same.clone().filter(|_| matches!(own, LinkEnd::Server(_))).unwrap_or_else(|| pools(&map, own));
                if same.as_ref() != Some(&pools) {
                    prober.set_targets(targets(&map, own, &pools));
                }
                before = Some((map, pools));
            }
            tokio::time::sleep(UPDATE_GAP).await;
            if watcher.changed().await.is_err() {
                return;
            }
        }
    };
    tokio::select! {
        () = prober.run() => {}
        () = update => {}
    }
}

fn pools(map: &ClusterMap, own: LinkEnd) -> BTreeSet<PoolId> {
    match own {
        LinkEnd::Server(id) => map.devices.values().filter(|it| it.sds == id).filter_map(|it| it.pool).collect(),
        LinkEnd::Client(id) => {
            // A gateway does the IO of its NVMe hosts.
            let is_served = |role: pflex_proto::pb::NvmeRole| role.is_host && role.gateway_id == id.get();
            let hosts = map.sdcs.values().filter(|sdc| sdc.nvme.is_some_and(is_served)).map(|sdc| sdc.id);
            hosts.chain([id]).flat_map(|sdc| map.volumes.mapped_to(sdc)).map(|volume| volume.pool).collect()
        }
        LinkEnd::Mdm(_) => BTreeSet::new(),
    }
}

fn targets(map: &ClusterMap, own: LinkEnd, pools: &BTreeSet<PoolId>) -> Vec<Target> {
    // A restart of a server gives its devices new incarnations.
    let mut lives: BTreeMap<SdsId, DefaultHasher> = BTreeMap::new();
    for device in map.devices.values().filter(|device| device.pool.is_some_and(|pool| pools.contains(&pool))) {
        device.incarnation.get().hash(lives.entry(device.sds).or_default());
    }
    let target = |(id, life): (SdsId, DefaultHasher)| {
        let server = map.sds.get(&id)?;
        let peer = LinkEnd::Server(id);
        let address = server.data.clone()?;
        let candidate = Candidate { peer, life: life.finish(), is_down: !server.alive, is_local: address.is_local() };
        (peer != own).then(|| Target { candidate, name: server.name.clone(), address })
    };
    lives.into_iter().filter_map(target).collect()
}
