//! Deletes all volumes and snapshots, and checks that no pool and no device still uses space.
//!
//! The servers run with a short `restore_grace_s`, so this also holds after a restore.

use serde::Deserialize;

use super::{eventually, judge_all, processes, query, run};
use crate::cluster::{Cluster, Role};

#[derive(Deserialize)]
struct Named {
    name: String,
}

#[derive(Deserialize)]
struct Pool {
    name: String,
    /// The space of one replica of the pool's data.
    used_bytes: u64,
}

#[derive(Deserialize)]
struct Device {
    id: u64,
    sds: String,
    used_bytes: u64,
}

struct Usage {
    pools: Vec<Pool>,
    devices: Vec<Device>,
}

pub(super) fn check(cluster: &Cluster) -> Result<(), String> {
    eventually(|| delete_all(cluster))?;
    let servers: Vec<_> = processes(cluster, Role::Sds).iter().map(ToString::to_string).collect();
    eventually(|| judge(&usage(cluster)?, &servers))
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
    Ok(Usage { pools: query(cluster, "pool list")?, devices: query(cluster, "device stats")? })
}

/// Accepts the usage if every server reports, and no device and no pool uses any space.
fn judge(usage: &Usage, servers: &[String]) -> Result<(), String> {
    judge_all("server", servers, |server| {
        let reports = usage.devices.iter().any(|device| device.sds == *server);
        (!reports).then(|| format!("server {server} reports no device"))
    })?;
    judge_all("device", &usage.devices, |Device { id, sds, used_bytes }| {
        (*used_bytes > 0).then(|| format!("device {id} of {sds} still uses {used_bytes} bytes"))
    })?;
    judge_all("pool", &usage.pools, |Pool { name, used_bytes }| {
        (*used_bytes > 0).then(|| format!("pool {name} still uses {used_bytes} bytes"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(pool: u64, devices: &[u64]) -> Usage {
        let device = |(id, used_bytes): (u64, &u64)| Device { id, sds: format!("sds{id}"), used_bytes: *used_bytes };
        Usage {
            pools: vec![Pool { name: "p".to_owned(), used_bytes: pool }],
            devices: (1..).zip(devices).map(device).collect(),
        }
    }

    fn servers() -> [String; 2] {
        ["sds1", "sds2"].map(str::to_owned)
    }

    #[test]
    fn space_that_stays_is_named() {
        assert_eq!(judge(&sample(0, &[0, 0]), &servers()), Ok(()));
        assert_eq!(judge(&sample(0, &[0, 9]), &servers()).unwrap_err(), "device 2 of sds2 still uses 9 bytes");
        assert_eq!(judge(&sample(9, &[0, 0]), &servers()).unwrap_err(), "pool p still uses 9 bytes");
    }

    #[test]
    fn missing_figures_are_not_zeros() {
        assert_eq!(judge(&sample(0, &[0]), &servers()).unwrap_err(), "server sds2 reports no device");
        assert!(judge(&sample(0, &[]), &[]).is_err());
        assert!(judge(&Usage { pools: Vec::new(), ..sample(0, &[0, 0]) }, &servers()).is_err());
    }
}
