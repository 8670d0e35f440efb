//! The catalog: this server's durable copy of the cluster map, from which lost MDMs are rebuilt (S19).
//!
//! **Invariant:** a map that changes volumes, clients or the topology is in the catalog before any device sees it.
//! Changes of liveness and of placement groups alone are not written, so that a failover never waits for this file.
//!
//! File `catalog` in the data directory: [`HEADER`], then records of a length (u32 LE), a CRC32C (u32 LE) and a
//! message. The first message is a `pflex.v1.ClusterMap`, the others are `MapUpdate`s. Reading stops at the first
//! damaged record, which leaves an older, consistent map. Each self-contained device has the same bytes.

mod device_copy;
mod upload;

use std::{
    fs::File,
    io::{self, Write as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use pflex_common::{
    durable_file,
    map::{self, ClusterMap, DeviceInfo, SdsInfo, Table, TableKey},
};
use pflex_proto::{
    ids::{ClusterGeneration, Revision, SdsId},
    pb,
};
use prost::Message as _;
use tokio::{sync::watch, task::JoinSet};

pub use self::device_copy::read_device_catalog;
pub(in crate::daemon) use self::{
    device_copy::DeviceCopy,
    upload::{Copies, offer},
};

/// Magic and format version at the start of the catalog file, the server's durable copy of the cluster map.
const HEADER: &[u8] = b"pflex catalog 1\n";
/// The catalog file is rewritten when its appended updates are larger than both the full cluster map and this.
const MIN_UPDATE_BYTES: usize = 1 << 20;
/// How long a map waits for the file. A hung boot disk must not keep maps from self-contained devices.
const MAX_DELAY: Duration = Duration::from_secs(5);

fn path(data_dir: &Path) -> PathBuf {
    data_dir.join("catalog")
}

/// Returns the newest cluster map that the server has persisted in its catalog file; `None` without a file.
fn read(path: &Path) -> io::Result<Option<ClusterMap>> {
    durable_file::read_if_exists(path).map_err(io::Error::other)?.as_deref().map(decode).transpose()
}

fn decode(content: &[u8]) -> io::Result<ClusterMap> {
    let damaged = || {
        io::Error::new(
            io::ErrorKind::InvalidData,
            "the catalog (saved cluster map) is damaged or was written by a newer release",
        )
    };
    let mut rest = content.strip_prefix(HEADER).ok_or_else(damaged)?;
    let mut records = std::iter::from_fn(|| next_record(&mut rest));
    let full = pb::ClusterMap::decode(records.next().ok_or_else(damaged)?)?;
    let mut map = ClusterMap::from_full(full).map_err(io::Error::other)?;
    for record in records {
        map.apply(pb::MapUpdate::decode(record)?).map_err(io::Error::other)?;
    }
    Ok(map)
}

/// Writes the catalog, this server's durable copy of the cluster map, during one registration of the server.
pub(crate) struct CatalogWriter {
    path: PathBuf,
    sds: SdsId,
    /// The cluster generation and map revision at which this server registered. An older map comes from a lagging MDM.
    registered: (ClusterGeneration, Revision),
    /// The file of persisted cluster maps, open for appending; `None` if the next write must replace it.
    open: Option<OpenCatalog>,
}

struct OpenCatalog {
    file: File,
    /// The cluster map that the catalog file currently holds.
    map: Arc<ClusterMap>,
    /// Bytes that may still be appended before the file of persisted cluster maps is rewritten.
    budget: usize,
}

impl CatalogWriter {
    pub(crate) fn new(data_dir: &Path, sds: SdsId, registered: (ClusterGeneration, Revision)) -> Self {
        Self { path: path(data_dir), sds, registered, open: None }
    }

    /// Returns a watcher that yields each cluster map after it is written to the catalog file, or without waiting
    /// while a write is overdue. The task ends when `maps` closes.
    pub(crate) fn spawn(self, mut maps: map::Watcher) -> map::Watcher {
        let (sender, recorded) = watch::channel(None);
        tokio::spawn(async move {
            let mut idle = Some(self);
            let mut overdue = JoinSet::new();
            loop {
                tokio::select! {
                    changed = maps.changed() => if changed.is_err() { return },
                    Some(writer) = overdue.join_next() => idle = writer.ok(),
                }
                let Some(map) = maps.borrow_and_update().clone() else { continue };
                if let Some(writer) = idle.take_if(|writer| writer.needs_write(&map)) {
                    let map = Arc::clone(&map);
                    overdue.spawn_blocking(move || writer.record_or_log(map));
                    match tokio::time::timeout(MAX_DELAY, overdue.join_next()).await {
                        Ok(writer) => idle = writer.and_then(Result::ok),
                        Err(_elapsed) => tracing::warn!("the data directory does not respond; its catalog is outdated"),
                    }
                }
                sender.send_replace(Some(map));
            }
        });
        recorded
    }

    /// Client IO continues if the cluster map cannot be saved: there are other copies, and the next map retries.
    fn record_or_log(mut self, map: Arc<ClusterMap>) -> Self {
        if let Err(error) = self.record(map) {
            let path = self.path.display();
            let cause = std::error::Error::source(&error);
            tracing::error!(%path, %error, cause, "cannot write the catalog; check its file system");
        }
        self
    }

    fn needs_write(&self, map: &ClusterMap) -> bool {
        let (generation, revision) = self.registered;
        // During a recovery the map may still lack what only this file knows. Without a device in service, the data
        // directory may be an empty mount point.
        let is_current = map.generation == generation && map.revision >= revision && !map.recovering;
        is_current
            && self.open.as_ref().is_none_or(|open| differs(map, &open.map))
            && map.devices.values().any(|device| device.sds == self.sds && device.alive)
    }

    fn record(&mut self, map: Arc<ClusterMap>) -> io::Result<()> {
        // An incremental map update cannot express a change of the unaccounted volume ids, so such a change rewrites
        // the whole file.
        if let Some(mut open) = self.open.take().filter(|open| open.map.unaccounted == map.unaccounted) {
            let update = encode_record(&map.update_since(&open.map));
            if let Some(budget) = open.budget.checked_sub(update.len()) {
                open.file.write_all(&update)?;
                open.file.sync_data()?;
                self.open = Some(OpenCatalog { map, budget, ..open });
                return Ok(());
            }
        }
        let content = encode(&map);
        durable_file::replace_private(&self.path, &content).map_err(io::Error::other)?;
        let file = File::options().append(true).open(&self.path)?;
        self.open = Some(OpenCatalog { file, map, budget: content.len().max(MIN_UPDATE_BYTES) });
        Ok(())
    }
}

/// Whether two cluster maps differ in more than liveness, addresses and placement groups.
fn differs(now: &ClusterMap, before: &ClusterMap) -> bool {
    fn any<K: TableKey, V: Clone + PartialEq>(now: &Table<K, V>, before: &Table<K, V>) -> bool {
        !now.changed_since(before).is_empty()
    }
    let server = |sds: &Arc<SdsInfo>| (sds.name.clone(), sds.domain, sds.fault_set, sds.node);
    let device = |device: &DeviceInfo| (device.sds, device.pool);
    let servers = now.sds.changed_since(&before.sds);
    let devices = now.devices.changed_since(&before.devices);
    any(&now.volumes, &before.volumes)
        || any(&now.trees, &before.trees)
        || any(&now.pools, &before.pools)
        || any(&now.domains, &before.domains)
        || any(&now.sdcs, &before.sdcs)
        || now.projects != before.projects
        || now.pgs.len() != before.pgs.len()
        || servers.iter().any(|id| now.sds.get(id).map(server) != before.sds.get(id).map(server))
        || devices.iter().any(|id| now.devices.get(id).map(device) != before.devices.get(id).map(device))
}

fn encode(map: &ClusterMap) -> Vec<u8> {
    [HEADER, &encode_record(&map.to_full())].concat()
}

fn encode_record(message: &impl prost::Message) -> Vec<u8> {
    let bytes = message.encode_to_vec();
    let length = u32::try_from(bytes.len()).expect("the largest map has less than 4 GiB");
    [&length.to_le_bytes()[..], &crc32c::crc32c(&bytes).to_le_bytes(), &bytes].concat()
}

fn next_record<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, after) = rest.split_first_chunk()?;
    let (checksum, after) = after.split_first_chunk()?;
    let (message, after) = after.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    *rest = after;
    // Reject empty records: zeros, which a power loss may leave, would pass the checksum as one.
    (!message.is_empty() && crc32c::crc32c(message) == u32::from_le_bytes(*checksum)).then_some(message)
}

#[cfg(test)]
mod tests;
