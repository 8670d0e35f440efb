//! The catalog on a self-contained device.
//!
//! Each device is written by the task that feeds it maps, so a slow disk delays only its own maps. It delays them by at
//! most [`MAX_DELAY`], because even a hung device must learn that it has lost its roles.

use std::{io, path::Path, sync::Arc, time::Duration};

use pflex_common::map::ClusterMap;
use pflex_proto::{ids::Member, pb};
use tokio::task::JoinHandle;

use super::{decode, differs, encode, encode_record};
use crate::{
    daemon::SdsError,
    device::FileConfig,
    store::{self, DeviceCatalog, MetaError, OpenError},
};

/// How long a map waits for its copy on the device.
const MAX_DELAY: Duration = Duration::from_secs(1);
/// The catalog is rewritten when its updates are larger than both the full map and this. It is less than for the file,
/// because a device's metadata area never shrinks.
const MIN_UPDATE_BYTES: usize = 64 << 10;

/// Where a catalog is written. Calls block until the content is durable.
pub(crate) trait Medium: Clone + Send + 'static {
    fn write(&self, content: Vec<u8>, replaces: bool) -> Result<(), MetaError>;
}

impl Medium for DeviceCatalog {
    fn write(&self, content: Vec<u8>, replaces: bool) -> Result<(), MetaError> {
        if replaces { self.replace(content) } else { self.append(content) }
    }
}

/// Writes the catalog of one open device.
pub(crate) struct DeviceCopy {
    own: Member,
    /// `None` if the next write must replace the content.
    stored: Option<Stored>,
    writing: Option<JoinHandle<Result<Stored, MetaError>>>,
    has_failed: bool,
}

struct Stored {
    map: Arc<ClusterMap>,
    /// Bytes that may still be appended.
    budget: usize,
}

impl DeviceCopy {
    pub(crate) const fn new(own: Member) -> Self {
        Self { own, stored: None, writing: None, has_failed: false }
    }

    /// Stores `map` if it matters, and returns whether the device has a current catalog. Returns at once while an
    /// earlier write is overdue; a later call catches up.
    pub(crate) async fn record(&mut self, medium: &impl Medium, map: &Arc<ClusterMap>) -> bool {
        if self.writing.as_ref().is_some_and(|writing| !writing.is_finished()) {
            return false;
        }
        self.finish().await;
        // A map without this incarnation comes from a lagging MDM. During a recovery it may lack what only we know.
        let is_registered = map.devices.get(&self.own.device).is_some_and(|it| it.incarnation == self.own.incarnation);
        if is_registered && !map.recovering && self.stored.as_ref().is_none_or(|stored| differs(map, &stored.map)) {
            let (medium, before, map) = (medium.clone(), self.stored.take(), Arc::clone(map));
            self.writing = Some(tokio::task::spawn_blocking(move || write(&medium, before, map)));
            if tokio::time::timeout(MAX_DELAY, self.finish()).await.is_err() {
                tracing::debug!(device = %self.own.device, "the map goes to the device before its catalog is written");
            }
        }
        self.stored.is_some()
    }

    async fn finish(&mut self) {
        let Some(writing) = &mut self.writing else { return };
        let written = writing.await.unwrap_or_else(|error| Err(MetaError { message: error.to_string() }));
        if let (Err(error), false) = (&written, self.has_failed) {
            tracing::warn!(device = %self.own.device, %error, "cannot write the catalog to the device; retrying");
        }
        (self.writing, self.has_failed, self.stored) = (None, written.is_err(), written.ok());
    }
}

/// Returns the catalog of a device that no server has open, and the name of the device's server.
///
/// # Errors
/// If the device cannot be opened, or has no readable catalog.
pub fn read_device_catalog(path: &Path) -> Result<(pb::ClusterMap, String), SdsError> {
    let refused = |source| SdsError::Device { path: path.to_owned(), source };
    let superblock = store::inspect(&FileConfig::default_layout(path)).map_err(refused)?;
    let lacks = |what: String| refused(OpenError::NotReady { what });
    let map = read(path).map_err(|error| lacks(error.to_string()))?;
    let map = map.ok_or_else(|| lacks("it has no catalog; name a self-contained device that has served".to_owned()))?;
    let server = map.sds.get(&superblock.sds).map(|sds| sds.name.clone());
    Ok((map.to_full(), server.ok_or_else(|| lacks("its catalog does not name its server".to_owned()))?))
}

/// Reads the catalog of a device that is not open; `None` if it has none.
pub(super) fn read(path: &Path) -> io::Result<Option<ClusterMap>> {
    decode_if_any(store::read_catalog(&FileConfig::default_layout(path)).map_err(io::Error::other)?)
}

pub(super) fn decode_if_any(content: Option<Vec<u8>>) -> io::Result<Option<ClusterMap>> {
    content.as_deref().filter(|content| !content.is_empty()).map(decode).transpose()
}

fn write(medium: &impl Medium, before: Option<Stored>, map: Arc<ClusterMap>) -> Result<Stored, MetaError> {
    // An update cannot express a change of the unaccounted volume ids.
    if let Some(before) = before.filter(|before| before.map.unaccounted == map.unaccounted) {
        let update = encode_record(&map.update_since(&before.map));
        if let Some(budget) = before.budget.checked_sub(update.len()) {
            return medium.write(update, false).map(|()| Stored { map, budget });
        }
    }
    let content = encode(&map);
    let budget = content.len().max(MIN_UPDATE_BYTES);
    medium.write(content, true).map(|()| Stored { map, budget })
}
