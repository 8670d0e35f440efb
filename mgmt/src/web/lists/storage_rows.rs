//! The columns and rows of volumes, pools, servers, devices and clients, which combine the MDM's lists with health,
//! usage, current IO and labels.
//!
//! The order of the columns is that of the CSV export, so new ones are appended. `page_columns` orders them on pages.

use std::collections::HashMap;

use pflex_proto::pb::{Access, Device, PoolFullness, PoolRow, SdcRow, SdsRow, Volume};

use super::{
    List,
    labels::Labels,
    rows::{bytes_if_known, client_names, client_of, device_state, link, pool_name, server_state, state, yes_or_no},
    table::{Cell, Column, DEFAULT_THRESHOLDS, LABELS, Tone},
};
use crate::{
    cluster::{ClusterPoll, ComponentStats, Object, is_serving},
    formatting,
};

const IOPS: Column = ("iops", "IOPS");
const BANDWIDTH: Column = ("bytes_per_second", "Bandwidth");

pub(super) const VOLUME_COLUMNS: &[Column] = &[
    ("name", "Name"),
    ("size_bytes", "Size"),
    ("pool", "Pool"),
    ("mapped_to", "Mapped to"),
    ("created_at", "Created"),
    ("allocated_bytes", "Used"),
    ("reclaimable_bytes", "Reclaimable"),
    (LABELS, "Labels"),
    ("health", "Health"),
    IOPS,
    BANDWIDTH,
];
pub(super) const POOL_COLUMNS: &[Column] = &[
    ("name", "Name"),
    ("state", "State"),
    ("used_bytes", "Used"),
    ("provisioned_bytes", "Provisioned"),
    ("copies", "Copies"),
    ("placement_groups", "PGs"),
    ("capacity_bytes", "Capacity"),
    ("writable_bytes", "Available"),
    ("fullness", "Space"),
    ("filling_percent", "Warning at"),
    ("nearly_full_percent", "Critical at"),
    IOPS,
    BANDWIDTH,
    (LABELS, "Labels"),
    ("min_in_sync", "Minimum in sync"),
];
pub(super) const SERVER_COLUMNS: &[Column] = &[
    ("name", "Name"),
    ("state", "State"),
    ("devices", "Devices"),
    ("leads", "Primary PGs"),
    ("in_sync", "In-sync replicas"),
    ("joining", "Resyncing replicas"),
    ("address", "Address"),
    ("version", "Version"),
    ("used_bytes", "Used"),
    ("capacity_bytes", "Capacity"),
    IOPS,
    BANDWIDTH,
    (LABELS, "Labels"),
];
pub(super) const DEVICE_COLUMNS: &[Column] = &[
    ("id", "Device"),
    ("state", "State"),
    ("server", "Server"),
    ("pool", "Pool"),
    ("capacity_bytes", "Capacity"),
    ("path", "Path"),
    ("remark", "Details"),
    ("used_bytes", "Used"),
    IOPS,
    BANDWIDTH,
    (LABELS, "Labels"),
];
pub(super) const CLIENT_COLUMNS: &[Column] = &[
    ("name", "Name"),
    ("state", "State"),
    ("volumes", "Volumes"),
    ("approved", "Approved"),
    ("address", "Address"),
    ("version", "Version"),
    IOPS,
    BANDWIDTH,
    (LABELS, "Labels"),
];

/// Builds the rows of one list. Its lookup tables are built once, because there may be many volumes and mappings.
pub(super) struct RowBuilder<'a> {
    poll: &'a ClusterPoll,
    stats: &'a ComponentStats,
    labels: Labels,
    client_names: HashMap<u32, &'a str>,
    /// What keeps a client from serving its volumes, by id; healthy clients are absent.
    client_faults: HashMap<u32, &'a str>,
}

impl<'a> RowBuilder<'a> {
    pub(super) fn new(poll: &'a ClusterPoll, stats: &'a ComponentStats, labels: Labels) -> Self {
        let fault = |row: &'a SdcRow| match row.sdc.as_ref()? {
            sdc if !is_serving(row) => Some((sdc.id, formatting::state(&row.status))),
            sdc => (!sdc.approved).then_some((sdc.id, "not approved")),
        };
        let client_faults = poll.clients.iter().filter_map(fault).collect();
        Self { poll, stats, labels, client_names: client_names(poll), client_faults }
    }

    pub(super) fn volume(&self, volume: &Volume) -> Vec<Cell> {
        let mapped = volume.mappings.iter().map(|mapping| {
            let read_only = if mapping.access() == Access::ReadOnly { " (read-only)" } else { "" };
            client_of(mapping, &self.client_names) + read_only
        });
        let [iops, bandwidth] = self.io(Object::Volume(volume.id));
        vec![
            link(List::Volumes, &volume.name),
            Cell::Bytes(volume.size_bytes),
            pool_name(volume.pool_id, self.poll),
            Cell::Names(mapped.collect()),
            Cell::Time(volume.created_at_ms),
            volume.allocated_bytes.map_or_else(unknown, |used| Cell::Allocated(used, volume.size_bytes)),
            bytes_if_known(volume.reclaimable_bytes),
            self.labels.cell(volume.id),
            self.volume_health(volume),
            iops,
            bandwidth,
        ]
    }

    /// A volume's chunks are spread over all placement groups of its pool, so it shares the pool's state. What stops
    /// its IO takes precedence over reduced redundancy.
    fn volume_health(&self, volume: &Volume) -> Cell {
        let is_its_pool = |row: &&PoolRow| row.pool.as_ref().is_some_and(|pool| pool.id == volume.pool_id);
        let Some(pool) = self.poll.pools.iter().find(is_its_pool) else {
            return Cell::State("unknown".to_owned(), Tone::Quiet);
        };
        let client_fault = volume.mappings.iter().find_map(|mapping| self.client_faults.get(&mapping.sdc_id));
        match (pool_state(pool), client_fault) {
            (word @ ("unavailable" | "unassigned"), _) => state(word),
            _ if pool.pgs_below_min_in_sync > 0 => Cell::State("writes wait".to_owned(), Tone::Bad),
            _ if pool.fullness() == PoolFullness::Full => Cell::State("pool full".to_owned(), Tone::Bad),
            (_, Some(fault)) => Cell::State(format!("client {fault}"), Tone::Warning),
            (word, None) => state(word),
        }
    }

    pub(super) fn pool(&self, row: &PoolRow) -> Option<Vec<Cell>> {
        let pool = row.pool.as_ref()?;
        // An MDM of release 0.3.0 reports neither the thresholds nor the fullness.
        let thresholds = Some([row.filling_percent, row.nearly_full_percent].map(u64::from)).filter(|it| it[0] > 0);
        let threshold = |at: usize| thresholds.map_or_else(unknown, |thresholds| Cell::Percent(thresholds[at]));
        let fullness = match row.fullness() {
            PoolFullness::Unspecified => unknown(),
            PoolFullness::Ok => state("ok"),
            PoolFullness::Filling => Cell::State("filling".to_owned(), Tone::Warning),
            PoolFullness::NearlyFull => Cell::State("nearly full".to_owned(), Tone::Bad),
            PoolFullness::Full => Cell::State("full".to_owned(), Tone::Bad),
        };
        let [iops, bandwidth] = self.io(Object::Pool(pool.id));
        Some(vec![
            link(List::Pools, &pool.name),
            state(pool_state(row)),
            Cell::PoolUsage(row.used_bytes, row.capacity_bytes, thresholds.unwrap_or(DEFAULT_THRESHOLDS)),
            Cell::Bytes(row.provisioned_bytes),
            Cell::Number(pool.copies.into()),
            Cell::Number(pool.pg_count.into()),
            Cell::Bytes(row.capacity_bytes),
            bytes_if_known(row.writable_bytes),
            fullness,
            threshold(0),
            threshold(1),
            iops,
            bandwidth,
            self.labels.cell(pool.id),
            Cell::Number(pool.min_in_sync.max(1).into()),
        ])
    }

    pub(super) fn server(&self, row: &SdsRow) -> Option<Vec<Cell>> {
        let sds = row.sds.as_ref()?;
        let address = sds.addresses.as_ref().map(|addresses| addresses.data.clone()).unwrap_or_default();
        let [iops, bandwidth] = self.io(Object::Server(sds.id));
        Some(vec![
            link(List::Servers, &sds.name),
            state(server_state(row)),
            Cell::Number(row.devices.len() as u64),
            Cell::Number(row.pgs_primary.into()),
            Cell::Number(row.pgs_in_sync.into()),
            Cell::Number(row.pgs_joining.into()),
            Cell::Text(address),
            Cell::Text(row.component.as_ref().map(|component| component.version.clone()).unwrap_or_default()),
            self.usage(&row.devices),
            Cell::Bytes(row.devices.iter().map(|device| device.capacity_bytes).sum()),
            iops,
            bandwidth,
            self.labels.cell(sds.id),
        ])
    }

    pub(super) fn device(&self, row: &SdsRow, device: &Device) -> Vec<Cell> {
        let server = row.sds.as_ref().map(|sds| sds.name.as_str()).unwrap_or_default();
        let remark = if device.refused.is_empty() { &device.slow } else { &device.refused };
        let [iops, bandwidth] = self.io(Object::Device(device.id));
        vec![
            link(List::Devices, &device.id.to_string()),
            state(device_state(device)),
            link(List::Servers, server),
            pool_name(device.pool_id, self.poll),
            Cell::Bytes(device.capacity_bytes),
            Cell::Text(device.path.clone()),
            Cell::Text(remark.clone()),
            self.usage(std::slice::from_ref(device)),
            iops,
            bandwidth,
            self.labels.cell(device.id),
        ]
    }

    pub(super) fn client(&self, row: &SdcRow) -> Option<Vec<Cell>> {
        let sdc = row.sdc.as_ref()?;
        let address = sdc.addresses.as_ref().map(|addresses| addresses.nbd.clone()).unwrap_or_default();
        let [iops, bandwidth] = self.io(Object::Client(sdc.id));
        Some(vec![
            link(List::Clients, &sdc.name),
            state(&row.status),
            Cell::Number(row.volumes.into()),
            yes_or_no(sdc.approved),
            Cell::Text(address),
            Cell::Text(row.component.as_ref().map(|component| component.version.clone()).unwrap_or_default()),
            iops,
            bandwidth,
            self.labels.cell(sdc.id),
        ])
    }

    /// Sums the devices that have reported. The capacity of the others is left out, or it would appear to be free.
    fn usage(&self, devices: &[Device]) -> Cell {
        let reported = |device: &Device| Some((self.stats.device_used_bytes(device.id)?, device.capacity_bytes));
        let sum = devices.iter().filter_map(reported).reduce(|a, b| (a.0 + b.0, a.1 + b.1));
        sum.map_or_else(unknown, |(used, capacity)| Cell::Usage(used, capacity))
    }

    /// Rates are rounded up, so that only an idle object shows 0.
    fn io(&self, object: Object) -> [Cell; 2] {
        match self.stats.current(object) {
            Some(io) => [Cell::Iops(io.iops.ceil() as u64), Cell::Bandwidth(io.bytes_per_second.ceil() as u64)],
            None => [unknown(), unknown()],
        }
    }
}

const fn unknown() -> Cell {
    Cell::Text(String::new())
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
    use pflex_proto::pb::{Mapping, Pool, Sdc, Sds};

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
        RowBuilder::new(&poll, &ComponentStats::default(), Labels::default()).volume_health(&volume).text()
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

    #[test]
    fn every_row_has_a_cell_for_each_column() {
        let (poll, stats) = (ClusterPoll::default(), ComponentStats::default());
        let rows = RowBuilder::new(&poll, &stats, Labels::default());
        let server = SdsRow { sds: Some(Sds::default()), ..Default::default() };
        for (row, columns) in [
            (rows.volume(&Volume::default()), VOLUME_COLUMNS),
            (rows.pool(&PoolRow { pool: Some(Pool::default()), ..Default::default() }).unwrap(), POOL_COLUMNS),
            (rows.server(&server).unwrap(), SERVER_COLUMNS),
            (rows.device(&server, &Device::default()), DEVICE_COLUMNS),
            (rows.client(&SdcRow { sdc: Some(Sdc::default()), ..Default::default() }).unwrap(), CLIENT_COLUMNS),
        ] {
            assert_eq!(row.len(), columns.len(), "{columns:?}");
        }
    }
}
