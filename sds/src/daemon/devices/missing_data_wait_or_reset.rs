//! Handles devices that were refused because they lack acknowledged data: the data directory is missing or belongs to
//! another server, or the device's files are older than those that last served.
//!
//! Such a device is left untouched, and may serve again when the missing data returns. Its files are polled every few
//! seconds, and the MDM is told why it is out of service. After a minute the MDM is asked whether the device's data is
//! still needed. If not, the device is reinitialised, so that a server restored from a host snapshot needs no operator.
//! An operator can order this earlier (`pflex device reset`).

use std::{
    collections::BTreeSet,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use pflex_common::{
    clock::MonotonicTime,
    mdm::{CallTimeouts, MdmError},
};
use pflex_proto::{
    ids::DeviceUuid,
    pb::{RefuseDeviceReply, RefuseDeviceRequest, recovery_client::RecoveryClient},
};
use tracing::{debug, info};

use super::RefusedDevice;
use crate::{
    daemon::{SdsConfig, Server, devices},
    device::FileConfig,
};

/// Interval between checks whether a device that could not be opened has become usable.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// How long to wait before asking the MDM whether a device with missing data may be reinitialised as empty: a file
/// system may be mounted a little late, and a full resync takes hours.
const REINITIALIZE_DELAY: Duration = Duration::from_secs(60);
/// Timeout for asking the MDM about a device that was refused for lacking acknowledged data.
const REQUEST_TIMEOUT: CallTimeouts = CallTimeouts::within(Duration::from_secs(10));
/// Maximum length in bytes of the text that tells the MDM why a device could not be opened.
const MAX_REASON_BYTES: usize = 1_000;

/// A file's fingerprint (device, inode, mtime), which reveals a replaced file and most modifications. `None` if it is
/// missing.
type Fingerprint = Option<(u64, u64, i64, i64)>;

/// The state for polling the devices that could not be opened (refused devices).
#[derive(Debug)]
pub(crate) struct RefusedDeviceWatch {
    since: MonotonicTime,
    files: Vec<Fingerprint>,
    /// The (path, reason) pairs of refused devices already reported to the MDM. They are not reported again, unless the
    /// device lacks acknowledged data.
    reported: BTreeSet<(PathBuf, String)>,
}

/// The result of one check of the devices that could not be opened.
#[derive(Debug, Default)]
pub(crate) struct PollResult {
    /// Files of refused devices have changed, or an operator has accepted the stale ones: opening them is worth
    /// retrying.
    pub(crate) changed: bool,
    /// `sds_local.db` is among the changed files.
    pub(crate) database_changed: bool,
    /// Devices that the MDM allows to be reinitialised as empty.
    pub(crate) to_reinitialize: BTreeSet<DeviceUuid>,
}

impl RefusedDeviceWatch {
    /// Starts watching the files of the devices that could not be opened, from their current state.
    pub(crate) async fn watch(config: &SdsConfig, refused: &[RefusedDevice]) -> Self {
        Self { since: MonotonicTime::now(), files: fingerprints(config, refused).await, reported: BTreeSet::new() }
    }

    /// Reports the refused devices to the MDM, and checks whether any can be opened or reinitialised.
    pub(crate) async fn poll(&mut self, server: &Server, config: &SdsConfig, refused: &[RefusedDevice]) -> PollResult {
        let files = fingerprints(config, refused).await;
        let changed = files != self.files;
        let database_changed = files.first() != self.files.first();
        let mut polled = PollResult { changed, database_changed, to_reinitialize: BTreeSet::new() };
        self.files = files;
        let may_reinitialize = MonotonicTime::now().since(self.since) >= REINITIALIZE_DELAY;
        for device in refused {
            let refusal = (device.file.path.clone(), device.why.clone());
            if device.incomplete.is_none() && self.reported.contains(&refusal) {
                continue;
            }
            match report_refusal(server, device, may_reinitialize).await {
                Ok(reply) if reply.as_it_is => polled.changed = true,
                Ok(reply) if reply.empty => {
                    let path = device.file.path.display();
                    info!(%path, "reinitializing the device as empty: its data is no longer needed");
                    polled.to_reinitialize.extend(device.incomplete);
                }
                Ok(reply) => {
                    debug!(
                        path = %device.file.path.display(), why = reply.why_not,
                        "not reinitializing the device whose files are missing or outdated: the MDM does not allow it"
                    );
                    self.reported.insert(refusal);
                }
                // The MDM does not know the device, runs an older release, or is unreachable.
                Err(error) => {
                    debug!(%error, "cannot report a refused device (one that this server cannot use) to the MDM");
                    if error.reason().is_some() {
                        self.reported.insert(refusal);
                    }
                }
            }
        }
        polled
    }
}

async fn report_refusal(
    server: &Server,
    device: &RefusedDevice,
    may_reinitialize: bool,
) -> Result<RefuseDeviceReply, MdmError> {
    let mut why = device.why.clone();
    why.truncate(why.floor_char_boundary(MAX_REASON_BYTES));
    let request = RefuseDeviceRequest {
        request: None,
        sds_id: server.id.0,
        process_id: server.process.as_bytes().to_vec(),
        device_uuid: device.incomplete.map(|uuid| uuid.as_bytes().to_vec()).unwrap_or_default(),
        path: device.file.path.display().to_string(),
        why,
        asks: may_reinitialize && device.incomplete.is_some(),
        incomplete: device.incomplete.is_some(),
        // `closed` tells the MDM that no other process has the device open: this process could lock it, or holds the
        // server's other devices and so has succeeded the previous process.
        closed: device.incomplete.is_some() || (!device.busy && !server.devices().is_empty()),
    };
    let call = |connection, id| {
        let request = RefuseDeviceRequest { request: Some(id), ..request.clone() };
        async move { RecoveryClient::new(connection).refuse_device(request).await }
    };
    server.client.write(REQUEST_TIMEOUT, call).await
}

/// Returns the fingerprints of `sds_local.db`, and then of all files of the refused devices. Uses a blocking thread,
/// because their file system may hang.
async fn fingerprints(config: &SdsConfig, refused: &[RefusedDevice]) -> Vec<Fingerprint> {
    let of_device = |device: &RefusedDevice| {
        let FileConfig { path, journal_path, .. } = FileConfig::default_layout(&device.file.path);
        [Some(path), journal_path].into_iter().flatten()
    };
    let own = Some(devices::local_db(config)).filter(|_| !refused.is_empty());
    let files: Vec<PathBuf> = own.into_iter().chain(refused.iter().flat_map(of_device)).collect();
    let read_fingerprints = move || files.iter().map(|path| fingerprint(path)).collect();
    tokio::task::spawn_blocking(read_fingerprints).await.expect("reading file metadata does not panic")
}

fn fingerprint(path: &Path) -> Fingerprint {
    let found = std::fs::metadata(path).ok()?;
    Some((found.dev(), found.ino(), found.mtime(), found.mtime_nsec()))
}
