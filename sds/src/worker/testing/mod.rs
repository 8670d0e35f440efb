//! A real data thread on an in-memory device, for tests of code that uses its handle.

mod allocations;
mod checksum_kinds;
mod coded_pool;
mod grants;
mod large_pg;
mod layers;
pub(super) mod loopback;
pub(super) mod many_chunks;
pub(super) mod paged_device;
pub(super) mod power_loss;
pub(super) mod snapshot_sim;

use std::sync::{Arc, atomic::Ordering};

use pflex_common::{busy_poll::BUSY_POLL_US, clock::MonotonicTime, net::TlsContext};
use pflex_proto::ids::{ClusterId, DeviceId, DeviceUuid, Member, Revision, SdsId};
use tokio::sync::mpsc;

use super::{DeviceHandle, Report, WorkerConfig, spawn};
use crate::{
    device::{Device, MemoryDevice},
    store::{
        FormatConfig, Geometry, MemoryMeta, OpenReport, Store, StoreConfig,
        testing::{PAGING, SHORT_RECENT_LISTS},
    },
};

/// The cluster id that the test disks are formatted with.
pub(crate) const CLUSTER: ClusterId = ClusterId::from_bytes([1; 16]);

/// Returns an in-memory test disk of 16 allocation units, formatted for SDS 1, with its metadata.
pub(crate) fn disk() -> (Arc<MemoryDevice>, Arc<MemoryMeta>) {
    disk_of(1)
}

/// Returns an in-memory test disk of 16 allocation units, formatted for SDS `n`.
pub(super) fn disk_of(n: u8) -> (Arc<MemoryDevice>, Arc<MemoryMeta>) {
    disk_with(n, 16)
}

/// Returns an in-memory test disk of `units` allocation units, formatted for SDS `n`.
pub(super) fn disk_with(n: u8, units: u32) -> (Arc<MemoryDevice>, Arc<MemoryMeta>) {
    let geometry = Geometry { units, ..Geometry::for_size(1 << 30, 0).unwrap() };
    let device = MemoryDevice::new(geometry.total_bytes());
    let meta = MemoryMeta::new();
    Store::format(device.as_ref(), geometry, meta.as_ref(), &format_config(n, false)).unwrap();
    (device, meta)
}

/// Like [`disk_of`], for a simulator.
fn aged_disk(n: u8) -> (Arc<MemoryDevice>, Arc<MemoryMeta>) {
    format(n, Geometry { units: 16, ..Geometry::for_size(1 << 30, 0).unwrap() }, false)
}

/// Returns a simulator's disk for SDS `n`. Its units lie terabytes apart, and its counters are about to pass 2^32.
fn format(n: u8, geometry: Geometry, self_contained: bool) -> (Arc<MemoryDevice>, Arc<MemoryMeta>) {
    crate::store::testing::aged::format(geometry, &format_config(n, self_contained))
}

fn format_config(n: u8, self_contained: bool) -> FormatConfig {
    let uuid = DeviceUuid::from_bytes([n + 1; 16]);
    FormatConfig { cluster: CLUSTER, sds: SdsId(n.into()), uuid, journal_bytes: Some(0), self_contained }
}

/// Formats device 1 of SDS 1 and starts its data thread.
pub(crate) fn device() -> (DeviceHandle, mpsc::Receiver<Report>) {
    let (device, meta) = disk();
    open(device, &meta)
}

/// Starts the data thread of device 1 of SDS 1 on an existing disk.
pub(crate) fn open(device: Arc<MemoryDevice>, meta: &Arc<MemoryMeta>) -> (DeviceHandle, mpsc::Receiver<Report>) {
    let (config, queue) = config(device, meta);
    (spawn(config).unwrap(), queue)
}

/// Opens the store and returns the data thread configuration for device 1 of SDS 1.
pub(super) fn config(device: Arc<dyn Device>, meta: &Arc<MemoryMeta>) -> (WorkerConfig, mpsc::Receiver<Report>) {
    config_of(1, device, meta)
}

/// Opens the store on a test disk and returns the data thread configuration for device `n` of SDS `n`.
pub(super) fn config_of(
    n: u8,
    device: Arc<dyn Device>,
    meta: &Arc<MemoryMeta>,
) -> (WorkerConfig, mpsc::Receiver<Report>) {
    config_for(n, Store::open(device, Arc::clone(meta) as Arc<_>, store_config(n.into())).unwrap())
}

/// Returns the settings for the store of SDS `n`, with which little data makes it page its rows and scan for versions.
pub(super) fn store_config(n: u32) -> StoreConfig {
    SHORT_RECENT_LISTS.store(true, Ordering::Relaxed);
    StoreConfig { memory: PAGING, ..StoreConfig::new(CLUSTER, SdsId(n)) }
}

/// Returns the data thread configuration for the open store of device `n` of SDS `n`.
fn config_for(n: u8, (store, opened): (Store, OpenReport)) -> (WorkerConfig, mpsc::Receiver<Report>) {
    let cluster = CLUSTER;
    let sds = SdsId(n.into());
    let own = Member { device: DeviceId(n.into()), sds, incarnation: opened.superblock.incarnation };
    let (reports, queue) = mpsc::channel(16);
    let config = WorkerConfig {
        cluster,
        own,
        store,
        opened,
        opened_at: MonotonicTime::now(),
        registered: Revision(1),
        stale_replica_grace: std::time::Duration::ZERO,
        restore_grace: super::RESTORE_GRACE,
        seal_age: super::SEAL_AGE,
        busy_poll: std::time::Duration::from_micros(BUSY_POLL_US),
        tls: TlsContext::plaintext(),
        reports,
    };
    (config, queue)
}
