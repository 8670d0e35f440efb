//! Opens the configured devices, formatting new ones. A refused device is reported and left untouched while the others
//! serve. Devices that have lost acknowledged data are handled in `missing_data_wait_or_reset`.

mod adoption;
pub(super) mod content;
pub(super) mod data_dir;
pub(super) mod disk_health;
pub(super) mod file_watch;
pub(super) mod growth;
pub(super) mod hot_add;
pub(super) mod hung_data_thread_watchdog;
pub(super) mod known_disks;
pub(super) mod missing_data_wait_or_reset;
mod reopen;
pub(super) mod reopen_all_on_write_error;
pub(super) mod serving_and_refused_list;
pub(super) mod start_data_thread;
mod stragglers;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io::{self, Seek as _, SeekFrom},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use pflex_common::durable_file;
use pflex_proto::ids::{ClusterGeneration, ClusterId, DeviceId, DeviceUuid, Incarnation, SdsId};

use self::{data_dir::ServerDatabase, known_disks::KnownDisks};
use super::{DeviceFile, MIN_SIZE_BYTES, SdsConfig, SdsError};
use crate::{
    device::{ALIGNMENT, FileConfig, detect_thin_provisioning, raw_disk_claim},
    store::{
        self, FormatConfig, IfIncomplete, MemoryBudget, MetaStore, OpenError, OpenReport, Store, StoreConfig,
        Superblock,
    },
};

/// Bytes read at a time when checking whether a block device is blank.
const BLANK_CHECK_BYTES: usize = 1 << 20;
/// A server starts without a device that takes this much longer to open than the first. A recovery may be slow.
const OPEN_PATIENCE: Duration = Duration::from_secs(60);

/// A device that was opened successfully.
pub(super) struct OpenDevice {
    pub(super) file: DeviceFile,
    pub(super) store: Store,
    pub(super) opened: OpenReport,
}

/// A configured device that could not be opened.
#[derive(Clone, Debug)]
pub(crate) struct RefusedDevice {
    /// The configuration file's entry for the device that could not be opened.
    pub(crate) file: DeviceFile,
    pub(crate) why: String,
    /// Set if the device lacks acknowledged data. It may serve again once the data is back, or be reinitialised.
    pub(super) incomplete: Option<DeviceUuid>,
    /// The device could not be opened because another process has it open.
    pub(super) busy: bool,
    /// The device could not be opened because its disk is not attached.
    pub(super) missing: bool,
    /// This process may not open the disk.
    pub(super) denied: bool,
    /// The device may open once `sds_local.db` is back or replaced.
    pub(super) needs_database: bool,
    /// The MDM may accept the device later: it is still another server's, or its registration was rejected.
    pub(super) awaits_mdm: bool,
    /// The disk has failed a read or a write, or another disk has its name.
    pub(super) may_pass: bool,
}

impl RefusedDevice {
    pub(super) fn new(file: DeviceFile, error: &SdsError) -> Self {
        if let SdsError::Refused { why, .. } = error {
            return Self::rejected(file, why);
        }
        let incomplete = match error {
            SdsError::Device { source: OpenError::Incomplete { superblock, .. }, .. } => Some(superblock.uuid),
            _ => None,
        };
        let busy = matches!(error, SdsError::Device { source: OpenError::Busy { .. }, .. });
        let awaits_mdm = matches!(error, SdsError::Device { source: OpenError::Foreign { .. }, .. });
        let needs_database = match error {
            SdsError::Device { source: OpenError::Incomplete { superblock, .. }, .. } => !superblock.self_contained,
            _ => matches!(error, SdsError::Device { source: OpenError::Meta(_), .. }),
        };
        let may_pass = match error {
            SdsError::Device { source: OpenError::NotFormatted, .. } => file.known.is_some(),
            SdsError::Device { source: OpenError::File { source, .. }, .. } => is_disk_failure(source),
            _ => matches!(error, SdsError::Device { source: OpenError::Device(_) | OpenError::Replaced, .. }),
        };
        let denied = matches!(
            error,
            SdsError::Device { source: OpenError::File { source, .. }, .. }
                if source.kind() == io::ErrorKind::PermissionDenied
        );
        let why = describe(error);
        let missing = is_missing(error);
        Self { file, why, incomplete, busy, missing, denied, needs_database, awaits_mdm, may_pass }
    }

    /// Describes a device whose registration the MDM has rejected.
    pub(super) fn rejected(file: DeviceFile, why: &str) -> Self {
        let why = format!("device {} cannot be registered: {why}", file.path.display());
        let (busy, missing, denied, needs_database, may_pass) = Default::default();
        Self { file, why, incomplete: None, busy, missing, denied, needs_database, awaits_mdm: true, may_pass }
    }

    /// Describes a disk that has not answered. The abandoned attempt holds the disk until it does.
    fn silent(file: DeviceFile) -> Self {
        let why = format!("device {} is refused: its disk does not answer", file.path.display());
        let error = busy_error(&file);
        Self { why, ..Self::new(file, &error) }
    }

    /// Whether a missing disk has appeared, or a busy one was released. May block.
    pub(super) fn has_become_available(&self) -> bool {
        let path = &self.file.path;
        // A child process, such as smartctl, shares the server's file locks until its `exec`. So a file may be busy
        // right after the server itself has formatted or closed it.
        let is_released = || match raw_disk_claim::is_block_device(path) {
            true => raw_disk_claim::is_unclaimed(path),
            false => File::open(path).is_ok_and(|file| file.try_lock().is_ok()),
        };
        (self.missing && path.exists() && !self.file.leads_to_volume()) || (self.busy && is_released())
    }
}

/// Opening a disk also flushes it.
fn is_disk_failure(error: &io::Error) -> bool {
    use rustix::io::Errno;
    matches!(Errno::from_io_error(error), Some(Errno::IO | Errno::ROFS | Errno::NXIO | Errno::NODEV | Errno::TIMEDOUT))
}

fn busy_error(file: &DeviceFile) -> SdsError {
    SdsError::Device { path: file.path.clone(), source: OpenError::Busy { path: file.path.clone() } }
}

const fn is_missing(error: &SdsError) -> bool {
    matches!(error, SdsError::Device { source: OpenError::Missing | OpenError::AttachedVolume, .. })
}

/// The MDM's record of a device. Device files that are behind this record are stale (safety rule S26).
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct MdmDeviceRecord {
    /// The device's newest incarnation (raised at each open) that has registered with the MDM.
    pub(super) incarnation: Incarnation,
    /// The number of journal writes (group commits) that the device has reported to the MDM as durable.
    pub(super) journal_groups: u64,
    /// An operator has chosen to use the device although its files are outdated and lack acknowledged writes.
    pub(super) accept_stale: bool,
}

/// The conditions for opening devices: their cluster and server, and the MDM's records of them.
#[derive(Clone, Default, Debug)]
pub(super) struct OpenContext {
    pub(super) cluster: ClusterId,
    pub(super) sds: SdsId,
    /// The generation of the MDMs that this context comes from.
    pub(super) generation: ClusterGeneration,
    /// The MDM's record of each device.
    pub(super) mdm_records: BTreeMap<DeviceUuid, MdmDeviceRecord>,
    /// A device with an id below this that the MDM has no record of was removed from the cluster.
    pub(super) removed_below: DeviceId,
    /// In a cluster restored from a backup, a device with an id above this that the MDM has no record of was removed
    /// too. Ids between the two bounds may have been assigned after the backup (safety rule S19).
    pub(super) removed_above: Option<DeviceId>,
    /// The devices of the other servers.
    pub(super) other_devices: BTreeSet<DeviceId>,
    /// Devices to reinitialise as empty if they lack acknowledged data, because that data was given up or is not
    /// needed.
    pub(super) to_reinitialize: BTreeSet<DeviceUuid>,
    /// The memory of each device while it is opened; `None` for the store's default.
    pub(super) memory: Option<MemoryBudget>,
    /// Disks that are not tried, because they have not answered.
    pub(super) silent: Vec<PathBuf>,
}

impl OpenContext {
    fn is_removed(&self, device: &Superblock) -> bool {
        let is_of_here = device.cluster == self.cluster && device.sds == self.sds;
        is_of_here && self.was_id_assigned(device.device) && !self.mdm_records.contains_key(&device.uuid)
    }

    fn was_id_assigned(&self, id: DeviceId) -> bool {
        id != DeviceId::default() && (id < self.removed_below || self.removed_above.is_some_and(|bound| id > bound))
    }

    fn store_config(&self, device: DeviceUuid) -> StoreConfig {
        let MdmDeviceRecord { incarnation: registered, journal_groups, accept_stale } =
            self.mdm_records.get(&device).copied().unwrap_or_default();
        let if_incomplete = match self.to_reinitialize.contains(&device) {
            _ if accept_stale => IfIncomplete::AcceptStale,
            true => IfIncomplete::Reinitialize,
            false => IfIncomplete::Refuse,
        };
        let default = StoreConfig::new(self.cluster, self.sds);
        let memory = self.memory.unwrap_or(default.memory);
        let may_adopt = self.mdm_records.contains_key(&device);
        StoreConfig { registered, journal_groups, if_incomplete, may_adopt, memory, ..default }
    }
}

/// The result of opening the configured devices.
pub(super) struct Devices {
    pub(super) open: Vec<OpenDevice>,
    pub(super) refused: Vec<RefusedDevice>,
    pub(super) database: ServerDatabase,
}

/// Opens the configured devices concurrently, and formats those that do not exist.
///
/// # Errors
/// If no device can be opened, and none is merely incomplete or absent: an operator must fix the configuration or the
/// disks.
pub(super) async fn open_all(
    config: &SdsConfig,
    context: &OpenContext,
    is_database_missing: bool,
) -> Result<Devices, SdsError> {
    let path = local_db(config);
    // Opening blocks (a format writes the whole journal, an open replays it), so keep it off the runtime's threads.
    let opening = tokio::task::spawn_blocking(move || match is_database_missing {
        true => ServerDatabase::Missing(path),
        false => ServerDatabase::open(&path),
    });
    let database = opening.await.expect("opening the database does not panic");
    let (silent, tried): (Vec<_>, Vec<_>) = config.devices.iter().partition(|file| context.silent.contains(&file.path));
    let open = |file: &&DeviceFile| {
        let file = (*file).clone();
        let database = database.clone();
        let context = context.clone();
        tokio::task::spawn_blocking(move || database.open_device(&file, &context))
    };
    // A new server waits for its formats.
    let can_serve = |opened: &Result<_, _>| opened.is_ok() && !context.mdm_records.is_empty();
    let opened = stragglers::join_within(tried.iter().map(open).collect(), OPEN_PATIENCE, can_serve).await;
    let mut devices = Devices { open: Vec::new(), refused: Vec::new(), database };
    let mut first = None;
    for (file, opened) in tried.into_iter().zip(opened).chain(silent.into_iter().map(|file| (file, None))) {
        let (refused, error) = match opened {
            Some(Ok((store, opened))) => {
                devices.open.push(OpenDevice { file: file.clone(), store, opened });
                continue;
            }
            Some(Err(error)) => (RefusedDevice::new(file.clone(), &error), error),
            None => (RefusedDevice::silent(file.clone()), busy_error(file)),
        };
        let path = file.path.display();
        tracing::error!(%path, why = refused.why, "device refused and left untouched: this server cannot use it");
        devices.refused.push(refused);
        // Among the devices' errors, report a missing disk first: its exit status makes systemd restart the server.
        if first.is_none() || is_missing(&error) {
            first = Some(error);
        }
    }
    let Some(first) = first.filter(|_| devices.open.is_empty()) else { return Ok(devices) };
    let may_open_later = devices.refused.iter().any(|device| device.incomplete.is_some() || device.awaits_mdm);
    let may_be_wrong = devices.refused.iter().any(|device| device.incomplete.is_some() && device.needs_database);
    match &devices.database {
        ServerDatabase::Unusable(source) if !may_open_later && !is_missing(&first) => {
            return Err(SdsError::Meta { path: local_db(config), source: source.clone() });
        }
        _ if !may_open_later && is_worth_waiting(context, &devices.refused) => {}
        _ if !may_open_later => return Err(first),
        ServerDatabase::Open(_) if may_be_wrong => {
            devices.database = ServerDatabase::Closed;
            devices.refused.iter_mut().for_each(|device| device.needs_database = true);
        }
        ServerDatabase::Open(_) | ServerDatabase::Missing(_) | ServerDatabase::Unusable(_) | ServerDatabase::Closed => {
        }
    }
    Ok(devices)
}

/// Whether a server that has opened no device stays up, to report its absent or dead disks and add them when they
/// return. A new server has nothing to report. A busy disk may be open in another process of this server, and the
/// packaged server gets access to a disk by a restart.
fn is_worth_waiting(context: &OpenContext, refused: &[RefusedDevice]) -> bool {
    !context.mdm_records.is_empty()
        && refused.iter().any(|device| device.missing || device.may_pass)
        && !refused.iter().any(|device| device.busy || device.denied)
}

/// Gives the entries the paths that their disks have now.
pub(super) async fn locate(config: &SdsConfig, entries: Vec<DeviceFile>) -> Vec<DeviceFile> {
    let disks = KnownDisks::in_data_dir(&config.data_dir);
    tokio::task::spawn_blocking(move || disks.locate(&entries)).await.expect("locating disks does not panic")
}

/// Returns the path of the metadata database that a server's devices share.
pub(super) fn local_db(config: &SdsConfig) -> PathBuf {
    config.data_dir.join("sds_local.db")
}

/// Formats an error and its causes on one line.
pub(super) fn describe(error: &SdsError) -> String {
    let mut message = error.to_string();
    let mut cause = std::error::Error::source(error).and_then(std::error::Error::source);
    while let Some(error) = cause {
        message = format!("{message}: {error}");
        cause = error.source();
    }
    message
}

pub(super) fn open_one(
    device: &DeviceFile,
    context: &OpenContext,
    meta: &Arc<dyn MetaStore>,
) -> Result<(Store, OpenReport), SdsError> {
    let OpenContext { cluster, sds, .. } = *context;
    let refused = |source| SdsError::Device { path: device.path.clone(), source };
    if device.leads_to_volume() {
        return Err(refused(OpenError::AttachedVolume));
    }
    let files = FileConfig { sparse: device.sparse, ..FileConfig::default_layout(&device.path) };
    let is_block = device.path.exists() && files.journal_path.is_none();
    // A missing file is created. A raw block device is formatted only if its configuration entry allows that and it is
    // blank: a wrong path must never destroy data.
    if !device.path.exists() {
        if device.may_not_be_created() {
            return Err(refused(OpenError::Missing));
        }
        check_backing_storage(device)?;
        tracing::info!(path = %device.path.display(), bytes = device.size_bytes, "formatting a new device");
        create_file_device(device, cluster, sds, meta.as_ref())?;
    } else if is_block && device.format_if_blank && is_blank(&device.path).is_ok_and(|is_blank| is_blank) {
        if device.known.is_some() {
            return Err(refused(OpenError::Replaced));
        }
        check_block_sizes(&device.path)?;
        check_backing_storage(device)?;
        tracing::info!(path = %device.path.display(), "formatting a blank block device");
        let format = new_format(device, cluster, sds);
        Store::format_files(&files, 0, false, meta.as_ref(), &format).map_err(refused)?;
    }
    if !is_block && raw_disk_claim::is_among_device_nodes(&device.path) {
        let path = device.path.display();
        tracing::warn!(
            %path,
            "the device is a file in RAM, not a disk, and is lost at the next reboot; drain and remove it"
        );
    }
    // Only warn about an existing thin-provisioned device: it was created by a release without this check, or on
    // purpose.
    if let Ok(Some(risk)) = detect_thin_provisioning::device_risk(&device.path) {
        tracing::warn!(path = %device.path.display(), "the device's space is not guaranteed: {risk}");
    }
    let superblock = match store::inspect(&files) {
        Ok(superblock) => superblock,
        Err(OpenError::Incomplete { superblock, .. }) => *superblock,
        Err(error) => return Err(refused(error)),
    };
    if superblock.cluster == cluster && superblock.cluster_generation > context.generation {
        let what = format!(
            "it has served cluster generation {}, so the MDMs, with {}, are from before a restore; stop them",
            superblock.cluster_generation, context.generation
        );
        return Err(refused(OpenError::NotReady { what }));
    }
    adoption::check_owner(context, &superblock).map_err(refused)?;
    if context.is_removed(&superblock) {
        // Registering a removed device would make the MDM refuse this server's other devices too.
        return Err(refused(OpenError::Removed { device: superblock.device }));
    }
    Store::open_files(&files, Arc::clone(meta), context.store_config(superblock.uuid)).map_err(refused)
}

/// Checks, without writing, that a server would format this device: a blank disk that nothing uses, or a new file.
///
/// # Errors
/// With the reason why it would not.
pub fn check_new_device(device: &DeviceFile) -> Result<(), SdsError> {
    let path = &device.path;
    let refused = |source| SdsError::Device { path: path.clone(), source };
    let not_ready = |what: &str| Err(refused(OpenError::NotReady { what: what.to_owned() }));
    if raw_disk_claim::is_block_device(path) {
        check_block_sizes(path)?;
        if !is_blank(path).map_err(refused)? {
            return not_ready("it holds data; name a blank disk, or zero its first 4 MiB and its last MiB");
        }
        if !raw_disk_claim::is_unclaimed(path) {
            return not_ready("it is in use, or cannot be opened for writing");
        }
        if File::open(path).and_then(|mut disk| disk.seek(SeekFrom::End(0))).is_ok_and(|end| end < MIN_SIZE_BYTES) {
            return not_ready(&format!("it is smaller than {} MiB", MIN_SIZE_BYTES >> 20));
        }
    } else if path.exists() || FileConfig::default_layout(path).journal_path.is_some_and(|journal| journal.exists()) {
        return not_ready("it or its journal exists already; name a disk, or a file that the server may create");
    } else if path.is_symlink() || raw_disk_claim::is_among_device_nodes(path) {
        return Err(refused(OpenError::Missing));
    }
    check_backing_storage(device)
}

/// Refuses a raw disk on which a write of one block would rewrite its neighbours.
fn check_block_sizes(disk: &Path) -> Result<(), SdsError> {
    let sector_bytes = File::open(disk).ok().and_then(|disk| rustix::fs::ioctl_blksszget(disk).ok());
    match describe_large_blocks(sector_bytes.unwrap_or_default() as usize, rustix::param::page_size()) {
        Some(what) => Err(SdsError::Device { path: disk.to_owned(), source: OpenError::NotReady { what } }),
        None => Ok(()),
    }
}

fn describe_large_blocks(sector_bytes: usize, page_bytes: usize) -> Option<String> {
    let sizes = [
        ("its sectors", sector_bytes, "format the disk with smaller ones"),
        ("this kernel's pages", page_bytes, "boot a kernel with smaller ones"),
    ];
    let (what, bytes, remedy) = sizes.into_iter().find(|(_, bytes, _)| *bytes > ALIGNMENT)?;
    Some(format!("{what} have {} KiB, but a server supports at most 4 KiB; {remedy}", bytes >> 10))
}

/// Refuses to create a device on storage that cannot guarantee its space, unless `allow_thin` is set.
fn check_backing_storage(device: &DeviceFile) -> Result<(), SdsError> {
    let refused = |source| SdsError::Device { path: device.path.clone(), source };
    let parent = device.path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let risk = if device.path.exists() {
        detect_thin_provisioning::device_risk(&device.path)
    } else {
        detect_thin_provisioning::directory_risk(parent)
    };
    // Ignore a failed probe: creating the device will fail too, with a better error.
    match risk.ok().flatten() {
        Some(risk) if !device.allow_thin => Err(refused(OpenError::Thin { risk })),
        Some(_) | None => Ok(()),
    }
}

fn new_format(device: &DeviceFile, cluster: ClusterId, sds: SdsId) -> FormatConfig {
    let uuid = DeviceUuid(uuid::Uuid::new_v4());
    let self_contained = device.self_contained.unwrap_or(true);
    FormatConfig { cluster, sds, uuid, journal_bytes: device.journal_bytes, self_contained }
}

/// Returns whether a block device's first 4 MiB and last MiB are zeros. Partition tables, file systems and volume
/// managers have their signatures there.
fn is_blank(path: &Path) -> Result<bool, OpenError> {
    let probe = || -> io::Result<bool> {
        let mut file = File::open(path)?;
        let end = file.seek(SeekFrom::End(0))?;
        let mut piece = vec![0; BLANK_CHECK_BYTES];
        for at in [0, 1, 2, 3]
            .map(|n| n * BLANK_CHECK_BYTES as u64)
            .into_iter()
            .chain([end.saturating_sub(BLANK_CHECK_BYTES as u64)])
        {
            let length = usize::try_from(end.saturating_sub(at)).unwrap_or(BLANK_CHECK_BYTES).min(BLANK_CHECK_BYTES);
            file.read_exact_at(&mut piece[..length], at)?;
            if piece[..length].iter().any(|byte| *byte != 0) {
                return Ok(false);
            }
        }
        Ok(true)
    };
    probe().map_err(|source| OpenError::File { action: "inspect", path: path.to_owned(), source })
}

/// Creates a file device under temporary names, then renames the journal and finally the data file. After any crash, a
/// device under its final name is therefore complete.
fn create_file_device(
    device: &DeviceFile,
    cluster: ClusterId,
    sds: SdsId,
    meta: &dyn MetaStore,
) -> Result<(), SdsError> {
    let refused = |source| SdsError::Device { path: device.path.clone(), source };
    let file = |action, path: &Path| {
        let path = path.to_owned();
        move |source| refused(OpenError::File { action, path, source })
    };
    if let Some(missing) = device.path.parent().filter(|dir| !dir.as_os_str().is_empty() && !dir.exists()) {
        // Do not create the device file's directory: it may be on a disk that is not mounted yet.
        let what = format!("directory {} does not exist; create it, or mount its disk", missing.display());
        return Err(refused(OpenError::NotReady { what }));
    }
    let mut unfinished = device.path.as_os_str().to_owned();
    unfinished.push(".unfinished");
    let temporary = FileConfig::default_layout(Path::new(&unfinished));
    let wanted = FileConfig::default_layout(&device.path);
    for path in [Some(&temporary.path), temporary.journal_path.as_ref()].into_iter().flatten() {
        remove_if_exists(path).map_err(file("remove the unfinished", path))?;
    }
    if let Some(journal) = wanted.journal_path.as_ref().filter(|journal| journal.exists()) {
        // A journal file without a device id is left over from a crash during creation and was never registered, so it
        // can be deleted. With an id, the device's data file is missing, and creating a new one would hide that.
        match store::inspect(&FileConfig { path: journal.clone(), journal_path: None, sparse: false }) {
            Ok(superblock) if superblock.device != DeviceId(0) => {
                let reason = format!(
                    "the data file is missing although its journal {} exists; check that its disk is mounted",
                    journal.display()
                );
                return Err(refused(OpenError::Damaged { reason }));
            }
            Ok(_) | Err(_) => remove_if_exists(journal).map_err(file("remove", journal))?,
        }
    }
    let format = new_format(device, cluster, sds);
    Store::format_files(&temporary, device.size_bytes, device.preallocate, meta, &format).map_err(refused)?;
    if let (Some(from), Some(to)) = (&temporary.journal_path, &wanted.journal_path) {
        std::fs::rename(from, to).map_err(file("rename to", to))?;
    }
    std::fs::rename(&temporary.path, &wanted.path).map_err(file("rename to", &wanted.path))?;
    durable_file::sync_parent(&wanted.path)?;
    Ok(())
}

fn remove_if_exists(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod raw_disk_tests;

#[cfg(test)]
mod tests;
