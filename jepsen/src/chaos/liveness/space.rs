//! Deletes all volumes and snapshots, and checks that no pool and no device still uses space.
//!
//! A cluster that was restored from a backup keeps some garbage for a day, by design: stale replicas, and volumes whose
//! deletion a server missed. There, the devices may keep as much as they held beyond their volumes before the deletion,
//! and the pools count part of that as used.

use std::{thread, time::Duration};

use serde::Deserialize;

use super::{eventually, judge_all, processes, query, run};
use crate::cluster::{Cluster, Role};

/// Longer than the servers take to recount their usage and report it.
const ACCOUNTING_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Deserialize)]
struct Status {
    /// 1 until the first restore.
    generation: u64,
}

#[derive(Deserialize)]
struct Named {
    name: String,
}

#[derive(PartialEq, Deserialize)]
struct Pool {
    name: String,
    copies: u64,
    /// The space of one replica of the pool's data.
    used_bytes: u64,
}

#[derive(PartialEq, Deserialize)]
struct Volume {
    pool: String,
    /// The space of one replica of the volume and its snapshots.
    allocated_bytes: u64,
}

#[derive(PartialEq, Deserialize)]
struct Device {
    id: u64,
    sds: String,
    used_bytes: u64,
}

#[derive(PartialEq)]
struct Usage {
    pools: Vec<Pool>,
    devices: Vec<Device>,
    volumes: Vec<Volume>,
}

/// Returns a description of the garbage that was tolerated, if any.
pub(super) fn check(cluster: &Cluster) -> Result<Option<String>, String> {
    let restored = query::<Status>(cluster, "cluster status")?.generation > 1;
    let garbage = if restored { settled_usage(cluster)?.garbage_bytes() } else { 0 };
    eventually(|| delete_all(cluster))?;
    let servers: Vec<_> = processes(cluster, Role::Sds).iter().map(ToString::to_string).collect();
    eventually(|| {
        let usage = usage(cluster)?;
        judge(&usage, &servers, garbage).map(|()| usage.describe_rest())
    })
}

/// Deletes the volumes before their snapshots, so that a snapshot is the last user of its tree's data.
fn delete_all(cluster: &Cluster) -> Result<(), String> {
    for kind in ["volume", "snapshot"] {
        for Named { name } in query::<Vec<Named>>(cluster, &format!("{kind} list"))? {
            run(cluster, &format!("{kind} delete {name} --yes"))?;
        }
    }
    Ok(())
}

fn usage(cluster: &Cluster) -> Result<Usage, String> {
    Ok(Usage {
        pools: query(cluster, "pool list")?,
        devices: query(cluster, "device stats")?,
        volumes: query(cluster, "volume list")?,
    })
}

/// Returns the usage once it has stopped changing, because the figures of pools lag behind those of devices.
fn settled_usage(cluster: &Cluster) -> Result<Usage, String> {
    eventually(|| {
        let before = usage(cluster)?;
        thread::sleep(ACCOUNTING_INTERVAL);
        if usage(cluster)? == before { Ok(before) } else { Err("the used space still changes without IO".to_owned()) }
    })
}

impl Usage {
    /// Returns the space on devices that belongs to no replica of a volume.
    fn garbage_bytes(&self) -> u64 {
        let live_bytes = |pool: &Pool| {
            let volumes = self.volumes.iter().filter(|volume| volume.pool == pool.name);
            pool.copies * volumes.map(|volume| volume.allocated_bytes).sum::<u64>()
        };
        self.device_bytes().saturating_sub(self.pools.iter().map(live_bytes).sum())
    }

    /// Describes the space that is still used after the deletion, if any.
    fn describe_rest(&self) -> Option<String> {
        let bytes = self.pools.iter().map(|pool| pool.used_bytes).fold(self.device_bytes(), u64::max);
        (bytes > 0).then(|| format!("{bytes} bytes of earlier garbage, which a restored cluster may keep"))
    }

    fn device_bytes(&self) -> u64 {
        self.devices.iter().map(|device| device.used_bytes).sum()
    }
}

/// Accepts the usage if every server reports, and neither the devices together nor any pool use more than `garbage`.
fn judge(usage: &Usage, servers: &[String], garbage: u64) -> Result<(), String> {
    judge_all("server", servers, |server| {
        let reports = usage.devices.iter().any(|device| device.sds == *server);
        (!reports).then(|| format!("server {server} reports no device"))
    })?;
    let excess = usage.device_bytes() > garbage;
    judge_all("device", &usage.devices, |Device { id, sds, used_bytes }| {
        (excess && *used_bytes > 0).then(|| format!("device {id} of {sds} still uses {used_bytes} bytes"))
    })
    .map_err(|why| match garbage {
        0 => why,
        _ => format!("{why}; only {garbage} bytes in all are garbage that a restored cluster may keep"),
    })?;
    judge_all("pool", &usage.pools, |Pool { name, used_bytes, .. }| {
        (*used_bytes > garbage).then(|| format!("pool {name} still uses {used_bytes} bytes"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(pool: u64, devices: &[u64]) -> Usage {
        let device = |(id, used_bytes): (u64, &u64)| Device { id, sds: format!("sds{id}"), used_bytes: *used_bytes };
        Usage {
            pools: vec![Pool { name: "p".to_owned(), copies: 2, used_bytes: pool }],
            devices: (1..).zip(devices).map(device).collect(),
            volumes: Vec::new(),
        }
    }

    fn servers() -> [String; 2] {
        ["sds1", "sds2"].map(str::to_owned)
    }

    #[test]
    fn space_that_stays_is_named() {
        assert_eq!(judge(&sample(0, &[0, 0]), &servers(), 0), Ok(()));
        assert_eq!(judge(&sample(0, &[0, 9]), &servers(), 0).unwrap_err(), "device 2 of sds2 still uses 9 bytes");
        assert_eq!(judge(&sample(9, &[0, 0]), &servers(), 0).unwrap_err(), "pool p still uses 9 bytes");
    }

    #[test]
    fn tolerated_space_is_described() {
        assert_eq!(sample(0, &[0, 0]).describe_rest(), None);
        assert!(sample(0, &[2, 5]).describe_rest().unwrap().starts_with("7 bytes"));
        assert!(sample(3, &[0, 0]).describe_rest().unwrap().starts_with("3 bytes"));
    }

    #[test]
    fn missing_figures_are_not_zeros() {
        assert_eq!(judge(&sample(0, &[0]), &servers(), 0).unwrap_err(), "server sds2 reports no device");
        assert!(judge(&sample(0, &[]), &[], 0).is_err());
        assert!(judge(&Usage { pools: Vec::new(), ..sample(0, &[0, 0]) }, &servers(), 0).is_err());
    }

    #[test]
    fn a_restored_cluster_may_keep_only_its_earlier_garbage() {
        let volumes = vec![Volume { pool: "p".to_owned(), allocated_bytes: 32 }];
        let garbage = Usage { volumes, ..sample(37, &[32, 37]) }.garbage_bytes();
        assert_eq!(judge(&sample(5, &[0, 5]), &servers(), garbage), Ok(()));
        assert!(judge(&sample(6, &[0, 5]), &servers(), garbage).is_err());
        assert!(judge(&sample(0, &[1, 5]), &servers(), garbage).unwrap_err().contains("only 5 bytes"));
    }
}
