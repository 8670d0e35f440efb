//! Statistics of PowerFlex objects. Capacity is read from the MDM leader for each request, because schedulers use it to
//! place volumes. IO rates come from the console's last poll of the storage clients. Properties that pflex does not
//! measure are zero.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use pflex_proto::pb::{self, PoolRow};
use serde_json::{Map, Value, json};

use super::text;
use crate::{
    cluster::{Rate, Traffic},
    powerflex_api::{
        Error, Result,
        context::RequestContext,
        object_id::{Id, Kind},
        params::Params,
    },
};

/// The window over which storage clients measure IO rates.
const RATE_SECONDS: u32 = 10;
/// How often to ask the MDM for complete capacity figures. A new leader gets a report for every device within two
/// seconds, or declares the device down after three.
const CAPACITY_ATTEMPTS: usize = 50;
const CAPACITY_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Maximum properties in a statistics query, each returned for every object. PyPowerFlex requests 216 for a pool.
const MAX_PROPERTIES: usize = 1_024;

/// The cluster state from which PowerFlex statistics are computed.
struct StatisticsSource {
    pools: Vec<PoolRow>,
    servers: Vec<pb::SdsRow>,
    volumes: Vec<pb::Volume>,
    /// For each PowerFlex object, such as a pool, the indexes in `volumes` of the volumes that belong to it.
    members: BTreeMap<Id, Vec<usize>>,
    traffic: Traffic,
}

impl RequestContext {
    pub(super) async fn statistics(&self, id: Id) -> Result<Value> {
        let id = self.current_id(id).await?;
        let mut statistics = self.statistics_source(id.kind, Some(id)).await?.statistics(id);
        if id.kind == Kind::System {
            statistics["numOfSdc"] = json!(self.clients().await?.len());
            statistics["numOfProtectionDomains"] = json!(self.domains().await?.len());
        }
        Ok(statistics)
    }

    pub(super) async fn selected_statistics(&self, kind: Kind, params: &Params) -> Result<Value> {
        let properties: Vec<String> = params.require("properties")?;
        if properties.len() > MAX_PROPERTIES {
            return Err(Error::malformed(format!("Ask for at most {MAX_PROPERTIES} properties at once")));
        }
        if kind == Kind::System {
            return Ok(select(&self.statistics(self.system_id().await?).await?, &properties));
        }
        let objects =
            if params.is_set("allIds") { self.objects(kind).await } else { self.selected(kind, params).await }?;
        let figures = self.statistics_source(kind, None).await?;
        let mut answer = Map::new();
        for object in objects {
            let id = kind.parse(text(&object["id"]))?;
            answer.insert(id.to_string(), select(&figures.statistics(id), &properties));
        }
        Ok(answer.into())
    }

    pub(super) async fn sdc_traffic(&self, sdc: Id) -> Result<Value> {
        self.object(sdc).await?;
        let figures = self.statistics_source(Kind::Sdc, None).await?;
        let row = |volume: &pb::Volume| {
            let [read, write] = figures.counters(sdc, &[volume]);
            json!({ "sdcId": sdc, "volumeId": Kind::Volume.id(volume.id), "readBwc": read, "writeBwc": write })
        };
        Ok(figures.volumes_of(sdc).into_iter().map(row).collect())
    }

    async fn statistics_source(&self, kind: Kind, only: Option<Id>) -> Result<StatisticsSource> {
        let has_capacity = matches!(kind, Kind::System | Kind::ProtectionDomain | Kind::StoragePool);
        let has_devices = has_capacity || matches!(kind, Kind::FaultSet | Kind::Sds | Kind::Device);
        let pools = if has_capacity { self.measured_pools().await? } else { Vec::new() };
        let servers = if has_devices { self.servers().await? } else { Vec::new() };
        let volumes = match only.filter(|_| kind == Kind::Volume) {
            Some(id) => vec![self.volume(id).await?],
            None => self.volumes().await?,
        };
        let members = members(kind, self.system_id().await?, &pools, &volumes);
        Ok(StatisticsSource {
            pools,
            servers,
            volumes,
            members,
            traffic: self.app.monitor.view().stats.io.traffic.clone(),
        })
    }

    /// Lists the pools once every device has reported its usage to the MDM leader. Until then a full pool would look
    /// empty.
    async fn measured_pools(&self) -> Result<Vec<PoolRow>> {
        for _ in 0..CAPACITY_ATTEMPTS {
            let pools = self.pools().await?;
            if pools.iter().all(|pool| pool.allocated_bytes.is_some()) {
                return Ok(pools);
            }
            tokio::time::sleep(CAPACITY_RETRY_DELAY).await;
        }
        Err(Error::unavailable("Not every device has reported its free space to the MDM leader; try again"))
    }
}

impl StatisticsSource {
    fn statistics(&self, id: Id) -> Value {
        let volumes = self.volumes_of(id);
        let ids: Vec<Id> = volumes.iter().map(|volume| Kind::Volume.id(volume.id)).collect();
        let mut statistics = match id.kind {
            Kind::System | Kind::ProtectionDomain | Kind::StoragePool => {
                let mut sums = merged(self.devices(id), self.capacity(id, &volumes));
                sums["numOfVolumes"] = json!(ids.len());
                sums["volumeIds"] = json!(ids);
                sums
            }
            Kind::VTree => {
                let kib = volumes.iter().map(|volume| volume.allocated_bytes() / 1_024).sum::<u64>();
                json!({
                    "numOfVolumes": ids.len(),
                    "volumeIds": ids,
                    "netCapacityInUseInKb": kib,
                    "netProvisionedAddressesInKb": kib,
                })
            }
            Kind::Sdc => json!({ "numOfMappedVolumes": ids.len(), "volumeIds": ids }),
            Kind::Volume => {
                let mappings = volumes.iter().flat_map(|volume| &volume.mappings);
                let clients: Vec<Id> = mappings.map(|mapping| Kind::Sdc.id(mapping.sdc_id)).collect();
                // The used capacity of a snapshot is the space that deleting it would free.
                let bytes =
                    |it: &&pb::Volume| if it.snapshot_of == 0 { it.allocated_bytes() } else { it.reclaimable_bytes() };
                let kib = volumes.iter().map(bytes).sum::<u64>() / 1_024;
                json!({ "numOfMappedSdcs": clients.len(), "mappedSdcIds": clients, "netCapacityInUseInKb": kib })
            }
            Kind::SnapshotPolicy => return json!({ "numOfAutoSnapshots": ids.len(), "autoSnapshotVolIds": ids }),
            Kind::FaultSet | Kind::Sds | Kind::Device | Kind::SnapshotGroup | Kind::Mdm | Kind::Sdt => {
                return self.devices(id);
            }
        };
        [statistics["userDataReadBwc"], statistics["userDataWriteBwc"]] = self.counters(id, &volumes);
        statistics["userDataTrimBwc"] = unmeasured("userDataTrimBwc");
        statistics
    }

    fn volumes_of(&self, id: Id) -> Vec<&pb::Volume> {
        self.members.get(&id).into_iter().flatten().map(|at| &self.volumes[*at]).collect()
    }

    fn capacity(&self, id: Id, volumes: &[&pb::Volume]) -> Value {
        let is_inside = |pool: &pb::Pool| {
            id.kind == Kind::System
                || [Kind::StoragePool.id(pool.id), Kind::ProtectionDomain.id(pool.domain_id)].contains(&id)
        };
        let pools: Vec<&PoolRow> = self.pools.iter().filter(|row| row.pool.as_ref().is_some_and(is_inside)).collect();
        let kib = |bytes: fn(&PoolRow) -> u64| pools.iter().map(|row| bytes(row) / 1_024).sum::<u64>();
        // Only read-only snapshots count as snapshot capacity; writable ones count as provisioned, like any volume.
        let frozen_kib: u64 =
            volumes.iter().filter(|it| it.frozen && it.snapshot_of != 0).map(|it| it.size_bytes / 1_024).sum();
        json!({
            "numOfStoragePools": pools.len(),
            "numOfSnapshots": volumes.iter().filter(|volume| volume.snapshot_of != 0).count(),
            "netUnusedCapacityInKb": kib(PoolRow::writable_bytes),
            "netCapacityInUseInKb": kib(PoolRow::allocated_bytes),
            "netProvisionedAddressesInKb": kib(PoolRow::allocated_bytes),
            "maxCapacityInKb": kib(|row| raw(row, row.capacity_bytes)),
            "capacityLimitInKb": kib(|row| raw(row, row.capacity_bytes)),
            "capacityInUseInKb": kib(|row| raw(row, row.allocated_bytes())),
            "thinCapacityInUseInKb": kib(|row| raw(row, row.allocated_bytes())),
            "unusedCapacityInKb": kib(|row| raw(row, row.writable_bytes())),
            // PowerFlex always has two copies, so clients halve these values regardless of the pool's replica count.
            "thinCapacityAllocatedInKb": 2 * kib(|row| row.provisioned_bytes),
            "snapshotCapacityInKb": 2 * frozen_kib,
            "thickCapacityInUseInKb": 0,
            "volumeAllocationLimitInKb": kib(|row| row.provision_limit_bytes.saturating_sub(row.provisioned_bytes)),
            "capacityAvailableForVolumeAllocationInKb": kib(|row| row.capacity_bytes.saturating_sub(row.provisioned_bytes)),
        })
    }

    fn devices(&self, id: Id) -> Value {
        let mut servers = BTreeSet::new();
        let mut ids = Vec::new();
        let mut bytes = 0;
        for (sds, devices) in self.servers.iter().filter_map(|row| Some((row.sds.as_ref()?, &row.devices))) {
            let owners =
                [Kind::Sds.id(sds.id), Kind::FaultSet.id(sds.fault_set_id), Kind::ProtectionDomain.id(sds.domain_id)];
            let whole = id.kind == Kind::System || owners.contains(&id);
            servers.extend(whole.then_some(sds.id));
            for device in devices {
                if whole || [Kind::Device.id(device.id), Kind::StoragePool.id(device.pool_id)].contains(&id) {
                    servers.insert(sds.id);
                    ids.push(Kind::Device.id(device.id));
                    bytes += device.capacity_bytes;
                }
            }
        }
        json!({ "numOfSds": servers.len(), "numOfDevices": ids.len(), "deviceIds": ids, "maxCapacityInKb": bytes / 1_024 })
    }

    /// Returns the read and write counters of these volumes, for all clients or only for `id` if it is a client.
    fn counters(&self, id: Id, volumes: &[&pb::Volume]) -> [Value; 2] {
        let keys = volumes.iter().flat_map(|volume| volume.mappings.iter().map(|mapping| (volume.id, mapping.sdc_id)));
        let keys = keys.filter(|(_, sdc)| id.kind != Kind::Sdc || id.has_number(*sdc));
        let rates: Vec<&[Rate; 2]> = keys.filter_map(|key| self.traffic.get(&key)).collect();
        let in_window = |per_second: f64| (per_second * f64::from(RATE_SECONDS)).round() as u64;
        [0, 1].map(|direction| {
            let requests = in_window(rates.iter().map(|rates| rates[direction].requests).sum());
            let bytes = in_window(rates.iter().map(|rates| rates[direction].bytes).sum());
            json!({ "numSeconds": RATE_SECONDS, "numOccured": requests, "totalWeightInKb": bytes / 1_024 })
        })
    }
}

fn members(kind: Kind, system: Id, pools: &[PoolRow], volumes: &[pb::Volume]) -> BTreeMap<Id, Vec<usize>> {
    let pools = pools.iter().filter_map(|row| row.pool.as_ref());
    let domains: BTreeMap<u32, Id> = pools.map(|pool| (pool.id, Kind::ProtectionDomain.id(pool.domain_id))).collect();
    let mut members: BTreeMap<Id, Vec<usize>> = BTreeMap::new();
    for (at, volume) in volumes.iter().enumerate() {
        let owners = [
            system,
            Kind::StoragePool.id(volume.pool_id),
            Kind::VTree.id(volume.vtree_id),
            Kind::Volume.id(volume.id),
            Kind::SnapshotPolicy.id(volume.policy_id),
        ];
        let clients = volume.mappings.iter().map(|mapping| Kind::Sdc.id(mapping.sdc_id));
        let owners = owners.into_iter().chain(clients).chain(domains.get(&volume.pool_id).copied());
        owners.filter(|owner| owner.kind == kind).for_each(|owner| members.entry(owner).or_default().push(at));
    }
    members
}

fn raw(row: &PoolRow, bytes: u64) -> u64 {
    row.pool.as_ref().map_or(bytes, |pool| pflex_admin::pool::raw_bytes(pool, bytes))
}

fn merged(mut object: Value, more: Value) -> Value {
    if let (Value::Object(fields), Value::Object(more)) = (&mut object, more) {
        fields.extend(more);
    }
    object
}

fn select(statistics: &Value, properties: &[String]) -> Value {
    properties.iter().map(|name| (name, statistics.get(name).cloned().unwrap_or_else(|| unmeasured(name)))).collect()
}

fn unmeasured(property: &str) -> Value {
    if property.ends_with("Bwc") || property.ends_with("Latency") {
        json!({ "numSeconds": 0, "numOccured": 0, "totalWeightInKb": 0 })
    } else if property.ends_with("Ids") {
        json!([])
    } else {
        json!(0)
    }
}
