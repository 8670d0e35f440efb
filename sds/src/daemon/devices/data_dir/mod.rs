//! What the devices need of the data directory, and what they can replace of it.
//!
//! Self-contained devices need nothing, and know the cluster and its generation. The others cannot be read without
//! `sds_local.db`. While one of those waits for it, nothing is created in its place, because the directory may be a
//! mount point.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use pflex_proto::ids::{ClusterGeneration, ClusterId, DeviceId, DeviceUuid};

use super::{OpenContext, local_db, open_one, stragglers};
use crate::{
    daemon::{DeviceFile, SdsConfig, SdsError},
    device::FileConfig,
    store::{
        self, Batch, Committed, LocalDb, MetaError, MetaStore, OpenError, OpenReport, RowRead, RowResult, Store,
        Superblock, Table,
    },
};

/// A disk that takes this much longer than another to show its superblock is taken for hung.
const INSPECT_PATIENCE: Duration = Duration::from_secs(5);

/// What the configured devices say before they are opened.
#[derive(Debug, Default)]
pub(in crate::daemon) struct UsedDevices {
    /// Of those that have registered before.
    superblocks: Vec<Superblock>,
    /// The disks that have not answered.
    pub(in crate::daemon) silent: Vec<PathBuf>,
}

impl UsedDevices {
    /// Reads all devices at once, because each busy disk takes seconds.
    pub(in crate::daemon) async fn inspect(config: &SdsConfig) -> Self {
        let read = |device: &DeviceFile| {
            let path = device.path.clone();
            tokio::task::spawn_blocking(move || superblock(&path))
        };
        let reads = config.devices.iter().map(read).collect();
        let found = stragglers::join_within(reads, INSPECT_PATIENCE, Option::is_some).await;
        let mut devices = Self::default();
        for (device, found) in config.devices.iter().zip(found) {
            match found {
                Some(superblock) => devices.superblocks.extend(superblock.filter(|it| it.device != DeviceId(0))),
                None => devices.silent.push(device.path.clone()),
            }
        }
        devices
    }

    /// Returns the cluster of most devices, so that one disk from elsewhere does not stop the server.
    pub(in crate::daemon) fn cluster(&self) -> Option<ClusterId> {
        let count =
            |cluster: &ClusterId| self.superblocks.iter().filter(|superblock| superblock.cluster == *cluster).count();
        self.superblocks.iter().rev().map(|superblock| superblock.cluster).max_by_key(count)
    }

    /// Returns the newest generation that a device of `cluster` has stored; `None` if none is self-contained.
    pub(in crate::daemon) fn generation(&self, cluster: ClusterId) -> Option<ClusterGeneration> {
        let own =
            self.superblocks.iter().filter(|superblock| superblock.cluster == cluster && superblock.self_contained);
        own.map(|superblock| superblock.cluster_generation).max()
    }

    /// Whether `sds_local.db` is absent although a device whose data is still needed has its metadata there.
    pub(in crate::daemon) fn miss_database(&self, config: &SdsConfig, to_reinitialize: &BTreeSet<DeviceUuid>) -> bool {
        let waits =
            |superblock: &Superblock| has_rows_in_database(superblock) && !to_reinitialize.contains(&superblock.uuid);
        self.superblocks.iter().any(waits) && !local_db(config).exists()
    }
}

/// The server's `sds_local.db`, or why it has none.
#[derive(Clone)]
pub(crate) enum ServerDatabase {
    Open(Arc<dyn MetaStore>),
    /// Devices wait for it to return at this path.
    Missing(PathBuf),
    /// It cannot be opened. It is left as it is, because a disk that is absent now may need it.
    Unusable(MetaError),
    /// No device could be opened with it. It may be the wrong one, so an operator must be able to replace it.
    Closed,
}

impl ServerDatabase {
    /// Opens or creates the database. Blocks.
    pub(super) fn open(path: &Path) -> Self {
        match LocalDb::open(path, &[]) {
            Ok(database) => Self::Open(database),
            Err(error) => {
                tracing::warn!(
                    path = %path.display(), %error,
                    "only self-contained devices can be opened; if the server has no others, delete this database and \
                     restart the server"
                );
                Self::Unusable(error)
            }
        }
    }

    pub(super) const fn is_open(&self) -> bool {
        matches!(self, Self::Open(_))
    }

    /// Returns the database to open devices with, or `None` if none may be opened.
    pub(super) fn rows(&self) -> Option<Arc<dyn MetaStore>> {
        match self {
            Self::Open(database) => Some(Arc::clone(database)),
            Self::Missing(path) => Some(Arc::new(NoDatabase(MetaError { message: describe_missing(path) }))),
            Self::Unusable(error) => Some(Arc::new(NoDatabase(error.clone()))),
            Self::Closed => None,
        }
    }

    /// Opens or formats a device. Blocks.
    pub(super) fn open_device(
        &self,
        file: &DeviceFile,
        context: &OpenContext,
    ) -> Result<(Store, OpenReport), SdsError> {
        let refused = |source| SdsError::Device { path: file.path.clone(), source };
        let what = "no device can be added while the other devices of this server are waiting for missing files";
        let rows = self.rows().ok_or_else(|| refused(OpenError::NotReady { what: what.to_owned() }))?;
        if let Self::Missing(path) = self
            && path.parent().is_some_and(|dir| file.path.starts_with(dir))
            && !file.path.exists()
        {
            return Err(refused(OpenError::Meta(MetaError { message: describe_missing(path) })));
        }
        let opened = open_one(file, context, &rows);
        if let (Self::Missing(path), Err(SdsError::Device { source: OpenError::Meta(_), .. })) = (self, &opened)
            && let Some(superblock) = superblock(&file.path).filter(has_rows_in_database)
        {
            let superblock = Box::new(superblock);
            let what = describe_missing(path);
            return Err(refused(OpenError::Incomplete { superblock, what }));
        }
        opened
    }
}

fn describe_missing(database: &Path) -> String {
    format!(
        "{} is missing, and the device cannot be read without this metadata; check that the data directory is mounted",
        database.display()
    )
}

fn superblock(path: &Path) -> Option<Superblock> {
    match store::inspect(&FileConfig::default_layout(path)) {
        Ok(superblock) => Some(superblock),
        Err(OpenError::Incomplete { superblock, .. }) => Some(*superblock),
        Err(_) => None,
    }
}

fn has_rows_in_database(superblock: &Superblock) -> bool {
    !superblock.self_contained && superblock.device != DeviceId(0) && !superblock.reinitialized
}

/// Fails every call. That refuses a device which needs the database, and only costs the others their progress copy.
struct NoDatabase(MetaError);

impl MetaStore for NoDatabase {
    fn scan(
        &self,
        _: DeviceUuid,
        _: Table,
        _: &[u8],
        _: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<(), MetaError> {
        Err(self.0.clone())
    }

    fn get(&self, _: DeviceUuid, _: Table, _: &[u8]) -> RowResult {
        Err(self.0.clone())
    }

    fn get_async(&self, _: DeviceUuid, _: Table, _: Vec<u8>, done: RowRead) {
        done(Err(self.0.clone()));
    }

    fn has_fast_reads(&self) -> bool {
        true
    }

    fn commit(&self, _: DeviceUuid, _: Batch, done: Committed) {
        done(Err(self.0.clone()));
    }
}

#[cfg(test)]
mod tests;
