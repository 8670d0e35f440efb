//! The catalog on a self-contained device.
//!
//! Each device is written by the task that feeds it maps, so a slow disk delays only its own maps. It delays them by at
//! most [`MAX_DELAY`], because even a hung device must learn that it has lost its roles.

use std::{
    io,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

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
/// The delay after a failed write doubles within this range, because each retry encodes the whole map.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(250);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// Fewer failures in a row are not reported: the first ones make the metadata area grow.
const REPORTED_FAILURES: u32 = 5;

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
    failure: Option<Failure>,
}

/// The failed writes since the last successful one.
struct Failure {
    count: u32,
    why: String,
    retry_at: Instant,
}

struct Stored {
    map: Arc<ClusterMap>,
    /// Bytes that may still be appended.
    budget: usize,
}

impl DeviceCopy {
    pub(crate) const fn new(own: Member) -> Self {
        Self { own, stored: None, writing: None, failure: None }
    }

    /// Stores `map` if it matters, and returns whether the device has a current catalog. Returns at once while an
    /// earlier write is overdue or has just failed; a later call catches up.
    pub(crate) async fn record(&mut self, medium: &impl Medium, map: &Arc<ClusterMap>, now: Instant) -> bool {
        if self.writing.as_ref().is_some_and(|writing| !writing.is_finished()) {
            return false;
        }
        self.finish(now).await;
        if self.failure.as_ref().is_some_and(|failure| now < failure.retry_at) {
            return false;
        }
        // A map without this incarnation comes from a lagging MDM. During a recovery it may lack what only we know.
        let is_registered = map.devices.get(&self.own.device).is_some_and(|it| it.incarnation == self.own.incarnation);
        if is_registered && !map.recovering && self.stored.as_ref().is_none_or(|stored| differs(map, &stored.map)) {
            let medium = medium.clone();
            let before = self.stored.take();
            let map = Arc::clone(map);
            self.writing = Some(tokio::task::spawn_blocking(move || write(&medium, before, map)));
            if tokio::time::timeout(MAX_DELAY, self.finish(now)).await.is_err() {
                tracing::debug!(device = %self.own.device, "the map goes to the device before its catalog is written");
            }
        }
        self.stored.is_some()
    }

    /// Returns why writes keep failing, if they do.
    pub(crate) fn lasting_failure(&self) -> Option<&str> {
        self.failure.as_ref().filter(|failure| failure.count >= REPORTED_FAILURES).map(|failure| failure.why.as_str())
    }

    async fn finish(&mut self, now: Instant) {
        let Some(writing) = &mut self.writing else { return };
        let written = writing.await.unwrap_or_else(|error| Err(MetaError { message: error.to_string() }));
        let before = self.failure.take().map_or(0, |failure| failure.count);
        if let Err(error) = &written {
            if before == 0 {
                tracing::warn!(device = %self.own.device, %error, "cannot write the catalog to the device; retrying");
            }
            let retry_at = now + MAX_RETRY_DELAY.min(MIN_RETRY_DELAY * 2_u32.saturating_pow(before));
            self.failure = Some(Failure { count: before.saturating_add(1), why: error.message.clone(), retry_at });
        }
        self.writing = None;
        self.stored = written.ok();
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
