//! The columns and rows of volumes, pools, servers, devices and clients, which combine the MDM's lists with health,
//! usage, current IO and labels.
//!
//! The order of the columns is that of the CSV export, so new ones are appended. `page_columns` orders them on pages.

use std::collections::HashMap;

use pflex_proto::pb::{Access, CodedSpace, Device, Pool, PoolFullness, PoolRow, Sdc, SdcRow, Sds, SdsRow, Volume};

use super::{
    List,
    columns::rows,
    labels::Labels,
    rows::{client_names, client_of, device_state, link, pool_name, server_state, state, yes_or_no},
    table::{Integer, Text, Tone},
};
use crate::{
    cluster::{ClusterPoll, ComponentStats, Object, is_serving},
    formatting,
};

rows! {
    pub(super) VOLUME_COLUMNS, fn volume(volume: &Volume, context: &RowContext<'_>) {
        let mapped = volume.mappings.iter().map(|mapping| {
            let read_only = if mapping.access() == Access::ReadOnly { " (read-only)" } else { "" };
            client_of(mapping, &context.client_names) + read_only
        });
        let [iops, bandwidth] = context.io(Object::Volume(volume.id));
        "name", "Name": TEXT = link(List::Volumes, &volume.name),
        "size_bytes", "Size": INTEGER = Integer::Bytes(volume.size_bytes),
        "pool", "Pool": TEXT = pool_name(volume.pool_id, context.poll),
        "mapped_to", "Mapped to": TEXT = Text::Names(mapped.collect()),
        "created_at", "Created": TIME = volume.created_at_ms,
        "allocated_bytes", "Used": IF_KNOWN =
            volume.allocated_bytes.map(|used| Integer::Allocated(used, volume.size_bytes)),
        "reclaimable_bytes", "Reclaimable": IF_KNOWN = volume.reclaimable_bytes.map(Integer::Bytes),
        "labels", "Labels": TEXT = context.labels.cell(volume.id),
        "health", "Health": TEXT = context.volume_health(volume),
        "iops", "IOPS": IF_KNOWN = iops,
        "bytes_per_second", "Bandwidth": IF_KNOWN = bandwidth,
        "project", "Project": TEXT = &volume.project,
        "p99_us", "Latency p99": IF_KNOWN = context.stats.p99_us(Object::Volume(volume.id)).map(Integer::Micros),
    }

    pub(super) POOL_COLUMNS, fn pool(row: &PoolRow, pool: &Pool, context: &RowContext<'_>) {
        let thresholds = [row.filling_percent, row.nearly_full_percent].map(u64::from);
        let fullness = match row.fullness() {
            PoolFullness::Unspecified => "".into(),
            PoolFullness::Ok => state("ok"),
            PoolFullness::Filling => Text::State("filling".to_owned(), Tone::Warning),
            PoolFullness::NearlyFull => Text::State("nearly full".to_owned(), Tone::Bad),
            PoolFullness::Full => Text::State("full".to_owned(), Tone::Bad),
        };
        let [iops, bandwidth] = context.io(Object::Pool(pool.id));
        let coding = row.coding.as_ref();
        let space = coding.and_then(|coding| coding.space.as_ref());
        let bytes = |field: fn(&CodedSpace) -> u64| space.map(field).map(Integer::Bytes);
        "name", "Name": TEXT = link(List::Pools, &pool.name),
        "state", "State": TEXT = state(pool_state(row)),
        "used_bytes", "Used": INTEGER = Integer::PoolUsage(row.used_bytes, row.capacity_bytes, thresholds),
        "provisioned_bytes", "Provisioned": INTEGER = Integer::Bytes(row.provisioned_bytes),
        "copies", "Copies": INTEGER = pool.copies,
        "placement_groups", "PGs": INTEGER = pool.pg_count,
        "capacity_bytes", "Capacity": INTEGER = Integer::Bytes(row.capacity_bytes),
        "writable_bytes", "Available": IF_KNOWN = row.writable_bytes.map(Integer::Bytes),
        "fullness", "Space": TEXT = fullness,
        "filling_percent", "Warning at": IF_KNOWN = Some(Integer::Percent(thresholds[0])),
        "nearly_full_percent", "Critical at": IF_KNOWN = Some(Integer::Percent(thresholds[1])),
        "iops", "IOPS": IF_KNOWN = iops,
        "bytes_per_second", "Bandwidth": IF_KNOWN = bandwidth,
        "labels", "Labels": TEXT = context.labels.cell(pool.id),
        "min_in_sync", "Minimum in sync": INTEGER = pool.min_in_sync.max(1),
        "pg_mode", "PG count": TEXT = if row.automatic_pgs { "automatic" } else { "fixed" },
        "erasure", "Erasure coding": TEXT = pool.erasure.map(|scheme| scheme.to_string()).unwrap_or_default(),
        "compression", "Compression": TEXT = if pool.erasure.is_some() { pool.compression().label() } else { "" },
        "failures_survived", "Failures survived": IF_KNOWN =
            coding.and_then(|coding| coding.failures_survived).map(Integer::from),
        "can_heal", "Can heal": TEXT = coding.map_or_else(|| Text::from(""), |coding| yes_or_no(coding.can_heal)),
        "coded_bytes", "Coded": IF_KNOWN = bytes(|space| space.coded_bytes),
        "unsealed_bytes", "Unsealed": IF_KNOWN = bytes(|space| space.unsealed_bytes),
        "dead_bytes", "Dead": IF_KNOWN = bytes(|space| space.dead_bytes),
        "stored_bytes", "Stored": IF_KNOWN = bytes(|space| space.stored_bytes),
        "overhead", "Overhead": TEXT =
            space.and_then(CodedSpace::overhead).map(|overhead| format!("{overhead:.2}")).unwrap_or_default(),
        "rebuild_partners", "Rebuild partners": IF_KNOWN = row.rebuild_estimate.map(|it| Integer::from(it.partners)),
        "rebuild_ms", "Rebuild time": IF_KNOWN = row.rebuild_estimate.map(|it| Integer::Millis(it.seconds * 1_000)),
    }

    pub(super) SERVER_COLUMNS, fn server(row: &SdsRow, sds: &Sds, context: &RowContext<'_>) {
        let address = sds.addresses.as_ref().map(|addresses| addresses.data.clone()).unwrap_or_default();
        let [iops, bandwidth] = context.io(Object::Server(sds.id));
        "name", "Name": TEXT = link(List::Servers, &sds.name),
        "state", "State": TEXT = state(server_state(row)),
        "devices", "Devices": INTEGER = row.devices.len() as u64,
        "leads", "Primary PGs": INTEGER = row.pgs_primary,
        "in_sync", "In-sync replicas": INTEGER = row.pgs_in_sync,
        "joining", "Resyncing replicas": INTEGER = row.pgs_joining,
        "address", "Address": TEXT = address,
        "version", "Version": TEXT =
            row.component.as_ref().map(|component| component.version.clone()).unwrap_or_default(),
        "used_bytes", "Used": IF_KNOWN = context.usage(&row.devices),
        "capacity_bytes", "Capacity": INTEGER =
            Integer::Bytes(row.devices.iter().map(|device| device.capacity_bytes).sum()),
        "iops", "IOPS": IF_KNOWN = iops,
        "bytes_per_second", "Bandwidth": IF_KNOWN = bandwidth,
        "labels", "Labels": TEXT = context.labels.cell(sds.id),
    }

    pub(super) DEVICE_COLUMNS, fn device(row: &SdsRow, device: &Device, context: &RowContext<'_>) {
        let server = row.sds.as_ref().map(|sds| sds.name.as_str()).unwrap_or_default();
        let remark = if device.refused.is_empty() { &device.slow } else { &device.refused };
        let [iops, bandwidth] = context.io(Object::Device(device.id));
        let disk = device.disk.clone().unwrap_or_default();
        "id", "Device": TEXT = link(List::Devices, &device.id.to_string()),
        "state", "State": TEXT = state(device_state(device)),
        "server", "Server": TEXT = link(List::Servers, server),
        "pool", "Pool": TEXT = pool_name(device.pool_id, context.poll),
        "capacity_bytes", "Capacity": INTEGER = Integer::Bytes(device.capacity_bytes),
        "path", "Path": TEXT = &device.path,
        "metadata", "Metadata": TEXT = device.metadata_location().map_or("", |location| location.label()),
        "remark", "Details": TEXT = remark,
        "used_bytes", "Used": IF_KNOWN = context.usage(std::slice::from_ref(device)),
        "iops", "IOPS": IF_KNOWN = iops,
        "bytes_per_second", "Bandwidth": IF_KNOWN = bandwidth,
        "labels", "Labels": TEXT = context.labels.cell(device.id),
        "model", "Model": TEXT = &disk.model,
        "serial", "Serial number": TEXT = &disk.serial,
        "disk_health", "Disk health": TEXT = device.disk_health().label(),
        "wear_percent", "Wear %": IF_KNOWN = disk.wear_percent.map(Integer::from),
        "disk_health_detail", "Disk report": TEXT = &disk.detail,
    }

    pub(super) CLIENT_COLUMNS, fn client(row: &SdcRow, sdc: &Sdc, context: &RowContext<'_>) {
        let address = sdc.addresses.as_ref().map(|addresses| addresses.nbd.clone()).unwrap_or_default();
        let [iops, bandwidth] = context.io(Object::Client(sdc.id));
        "name", "Name": TEXT = link(List::Clients, &sdc.name),
        "state", "State": TEXT = state(&row.status),
        "volumes", "Volumes": INTEGER = row.volumes,
        "approved", "Approved": TEXT = yes_or_no(sdc.approved),
        "address", "Address": TEXT = address,
        "version", "Version": TEXT =
            row.component.as_ref().map(|component| component.version.clone()).unwrap_or_default(),
        "iops", "IOPS": IF_KNOWN = iops,
        "bytes_per_second", "Bandwidth": IF_KNOWN = bandwidth,
        "labels", "Labels": TEXT = context.labels.cell(sdc.id),
        "project", "Project": TEXT = &sdc.project,
    }
}

/// What the rows of one list share. Its lookup tables are built once, because there may be many volumes and mappings.
pub(super) struct RowContext<'a> {
    poll: &'a ClusterPoll,
    stats: &'a ComponentStats,
    labels: Labels,
    client_names: HashMap<u32, &'a str>,
    /// What keeps a client from serving its volumes, by id; healthy clients are absent.
    client_faults: HashMap<u32, &'a str>,
}

impl<'a> RowContext<'a> {
    pub(super) fn new(poll: &'a ClusterPoll, stats: &'a ComponentStats, labels: Labels) -> Self {
        let fault = |row: &'a SdcRow| match row.sdc.as_ref()? {
            sdc if !is_serving(row) => Some((sdc.id, formatting::state(&row.status))),
            sdc => (!sdc.approved).then_some((sdc.id, "not approved")),
        };
        let client_faults = poll.clients.iter().filter_map(fault).collect();
        Self { poll, stats, labels, client_names: client_names(poll), client_faults }
    }

    /// A volume's chunks are spread over all placement groups of its pool, so it shares the pool's state. What stops
    /// its IO takes precedence over reduced redundancy.
    fn volume_health(&self, volume: &Volume) -> Text {
        let is_its_pool = |row: &&PoolRow| row.pool.as_ref().is_some_and(|pool| pool.id == volume.pool_id);
        let Some(pool) = self.poll.pools.iter().find(is_its_pool) else {
            return Text::State("unknown".to_owned(), Tone::Quiet);
        };
        let client_fault = volume.mappings.iter().find_map(|mapping| self.client_faults.get(&mapping.sdc_id));
        match (pool_state(pool), client_fault) {
            (word @ ("unavailable" | "unassigned"), _) => state(word),
            _ if pool.pgs_below_min_in_sync > 0 => Text::State("writes wait".to_owned(), Tone::Bad),
            _ if pool.fullness() == PoolFullness::Full => Text::State("pool full".to_owned(), Tone::Bad),
            (_, Some(fault)) => Text::State(format!("client {fault}"), Tone::Warning),
            (word, None) => state(word),
        }
    }

    fn usage(&self, devices: &[Device]) -> Option<Integer> {
        usage(self.stats, devices)
    }

    fn io(&self, object: Object) -> [Option<Integer>; 2] {
        io(self.stats, [object].into_iter())
    }
}

/// Sums the devices that have reported. The capacity of the others is left out, or it would appear to be free.
pub(super) fn usage(stats: &ComponentStats, devices: &[Device]) -> Option<Integer> {
    let reported = |device: &Device| Some((stats.device_used_bytes(device.id)?, device.capacity_bytes));
    let sum = devices.iter().filter_map(reported).reduce(|a, b| (a.0 + b.0, a.1 + b.1));
    sum.map(|(used, capacity)| Integer::Usage(used, capacity))
}

/// Sums the objects that have reported. Rates are rounded up, so that only idle objects show 0.
pub(super) fn io(stats: &ComponentStats, objects: impl Iterator<Item = Object>) -> [Option<Integer>; 2] {
    let rates = objects.filter_map(|object| stats.current(object)).map(|io| (io.iops, io.bytes_per_second));
    match rates.reduce(|a, b| (a.0 + b.0, a.1 + b.1)) {
        Some((iops, bytes)) => [Integer::Iops(iops.ceil() as u64), Integer::Bandwidth(bytes.ceil() as u64)].map(Some),
        None => [None, None],
    }
}

const fn pool_state(row: &PoolRow) -> &'static str {
    match (row.pgs_unavailable, row.pgs_degraded) {
        (0, 0) if row.pgs_unassigned > 0 => "unassigned",
        (0, 0) => "ok",
        (0, _) => "degraded",
        _ => "unavailable",
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::Mapping;

    use super::*;

    fn health(pool: PoolRow, client_status: &str, approved: bool) -> String {
        let sdc = Some(Sdc { id: 1, approved, ..Default::default() });
        let poll = ClusterPoll {
            pools: vec![PoolRow { pool: Some(Pool::default()), ..pool }],
            // The second client is down, but the volume is not mapped to it.
            clients: vec![
                SdcRow { sdc, status: client_status.into(), ..Default::default() },
                SdcRow { sdc: Some(Sdc::default()), status: "DOWN".into(), ..Default::default() },
            ],
            ..Default::default()
        };
        let volume = Volume { mappings: vec![Mapping { sdc_id: 1, ..Default::default() }], ..Default::default() };
        RowContext::new(&poll, &ComponentStats::default(), Labels::default()).volume_health(&volume).text()
    }

    #[test]
    fn a_volume_shows_the_worst_of_its_pool_and_its_clients() {
        let pool = |pgs_degraded, pgs_unavailable| PoolRow { pgs_degraded, pgs_unavailable, ..Default::default() };
        assert_eq!(health(pool(0, 0), "ACTIVE", true), "ok");
        assert_eq!(health(pool(1, 0), "ACTIVE", true), "degraded");
        assert_eq!(health(pool(1, 0), "DOWN", true), "client down");
        assert_eq!(health(pool(0, 0), "ACTIVE", false), "client not approved");
        assert_eq!(health(PoolRow { fullness: PoolFullness::Full.into(), ..pool(1, 0) }, "DOWN", true), "pool full");
        assert_eq!(health(pool(1, 1), "DOWN", true), "unavailable");
    }
}
