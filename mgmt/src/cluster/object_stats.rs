//! Combines the statistics of clients and servers into the metrics of each object. Pure.
//!
//! Volumes, pools and clients are measured at the clients; servers and devices at the servers. A value that no process
//! reported is unknown, never zero.

use std::collections::{HashMap, HashSet};

use pflex_proto::pb::PoolRow;

use super::io_load::Load;
use crate::{
    metric_downsampling::Metric,
    object_history::{Object, Values},
};

/// The load on each volume of each client that answered, by client id and volume id.
pub(super) type ClientLoads = HashMap<u32, HashMap<u64, Load>>;

/// What a server reported about one of its open devices.
#[derive(Debug)]
pub(super) struct DeviceReport {
    pub(super) id: u32,
    pub(super) server: u32,
    pub(super) load: Load,
    pub(super) used_bytes: u64,
    pub(super) capacity_bytes: u64,
}

/// What the MDM knows about a volume.
pub(super) struct VolumeFacts {
    pub(super) id: u64,
    pub(super) pool: u32,
    pub(super) clients: Vec<u32>,
    pub(super) size_bytes: u64,
    pub(super) allocated_bytes: Option<u64>,
}

/// Returns the metrics of the clients, and of the volumes and pools that they use.
pub(super) fn of_clients(loads: &ClientLoads, volumes: &[VolumeFacts], pools: &[PoolRow]) -> Vec<(Object, Values)> {
    let client = |(id, volumes): (&u32, &HashMap<_, _>)| (Object::Client(*id), Load::sum(volumes.values()).values());
    let mut objects: Vec<_> = loads.iter().map(client).collect();
    let mut pool_loads = HashMap::<u32, Vec<Load>>::new();
    let mut silent_pools = HashSet::new();
    for volume in volumes {
        let answers: Vec<_> = volume.clients.iter().filter_map(|client| loads.get(client)).collect();
        let load = Load::sum(answers.iter().filter_map(|volumes| volumes.get(&volume.id)));
        let is_unknown = answers.is_empty() && !volume.clients.is_empty();
        let values = if is_unknown { Values::UNKNOWN } else { load.values() };
        objects.push((Object::Volume(volume.id), with_space(values, volume.allocated_bytes, volume.size_bytes)));
        if is_unknown {
            silent_pools.insert(volume.pool);
        } else if !answers.is_empty() {
            pool_loads.entry(volume.pool).or_default().push(load);
        }
    }
    for (id, row) in pools.iter().filter_map(|row| Some((row.pool.as_ref()?.id, row))) {
        let values = match pool_loads.get(&id) {
            Some(loads) => Load::sum(loads.iter()).values(),
            None if silent_pools.contains(&id) => Values::UNKNOWN,
            None => Load::default().values(),
        };
        objects.push((Object::Pool(id), with_space(values, row.allocated_bytes, row.capacity_bytes)));
    }
    objects
}

/// Returns the metrics of the devices and their servers. The devices of one server must be adjacent.
pub(super) fn of_servers(devices: &[DeviceReport]) -> Vec<(Object, Values)> {
    let sum = |devices: &[DeviceReport]| {
        let load = Load::sum(devices.iter().map(|device| &device.load));
        let total = |bytes: fn(&DeviceReport) -> u64| devices.iter().map(bytes).fold(0, u64::saturating_add);
        with_space(load.values(), Some(total(|device| device.used_bytes)), total(|device| device.capacity_bytes))
    };
    let servers = devices.chunk_by(|a, b| a.server == b.server).map(|all| (Object::Server(all[0].server), sum(all)));
    servers.chain(devices.chunks(1).map(|one| (Object::Device(one[0].id), sum(one)))).collect()
}

fn with_space(values: Values, used_bytes: Option<u64>, capacity_bytes: u64) -> Values {
    values
        .with(Metric::UsedBytes, used_bytes.map(|bytes| bytes as f64))
        .with(Metric::CapacityBytes, Some(capacity_bytes as f64))
}

#[cfg(test)]
mod tests {
    use pflex_common::telemetry::latency_histogram::Snapshot;
    use pflex_proto::pb::Pool;

    use super::*;

    fn load(reads: f64, latency_us: u64) -> Load {
        Load { rates: [reads, 0.0, 0.0, 0.0], latency: Snapshot { sum_us: 0, buckets: vec![(latency_us, 1)] } }
    }

    #[test]
    fn loads_add_up_and_a_silent_client_leaves_its_volumes_unknown() {
        let loads = ClientLoads::from([
            (1, HashMap::from([(1, load(1.0, 100)), (2, load(2.0, 100))])),
            (2, HashMap::from([(1, load(4.0, 900))])),
        ]);
        let volume = |id, pool, clients: &[u32]| VolumeFacts {
            id,
            pool,
            clients: clients.to_vec(),
            size_bytes: 100,
            allocated_bytes: Some(id),
        };
        let volumes = [volume(1, 1, &[1, 2]), volume(2, 1, &[1]), volume(3, 2, &[9]), volume(4, 3, &[])];
        let pools = [1, 2, 3].map(|id| PoolRow { pool: Some(Pool { id, ..Pool::default() }), ..PoolRow::default() });
        let all: HashMap<_, _> = of_clients(&loads, &volumes, &pools).into_iter().collect();
        assert_eq!([1, 2, 3, 4].map(|id| all[&Object::Volume(id)].iops()), [Some(5.0), Some(2.0), None, Some(0.0)]);
        assert_eq!([1, 2, 3].map(|id| all[&Object::Pool(id)].iops()), [Some(7.0), None, Some(0.0)]);
        assert_eq!([1, 2].map(|id| all[&Object::Client(id)].iops()), [Some(3.0), Some(4.0)]);
        let p99 = |id| all[&Object::Volume(id)].get(Metric::LatencyP99);
        assert_eq!([1, 2, 4].map(p99), [Some(900.0), Some(100.0), None]);
        assert_eq!(all[&Object::Volume(3)].get(Metric::UsedBytes), Some(3.0));
        assert_eq!(all[&Object::Client(1)].get(Metric::UsedBytes), None);
    }

    #[test]
    fn a_server_is_the_sum_of_its_devices() {
        let device = |id, server| DeviceReport { id, server, load: load(1.0, 5), used_bytes: 10, capacity_bytes: 50 };
        let all: HashMap<_, _> = of_servers(&[device(1, 7), device(2, 7), device(3, 8)]).into_iter().collect();
        let figures = |object| (all[&object].iops().unwrap(), all[&object].get(Metric::UsedBytes).unwrap());
        let objects = [Object::Server(7), Object::Server(8), Object::Device(2)];
        assert_eq!(objects.map(figures), [(2.0, 20.0), (1.0, 10.0), (1.0, 10.0)]);
    }
}
