//! Remembers which raw disk each `[[device]]` entry has had in service, because the kernel may give its name to another
//! disk. The entry then follows its disk, and formats no other.
//!
//! The directory `disks` in the data directory has a JSON file for each such entry, named after its escaped path. So
//! `pflex setup` only renames and deletes files, and leaves none that the server's user cannot replace.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use pflex_common::{
    durable_file::{self, DurableError},
    registration::ABSENT_SUFFIX,
};
use pflex_proto::ids::{DeviceUuid, SdsId};
use serde::{Deserialize, Serialize};

use crate::{
    daemon::DeviceFile,
    device::{attached_volume, raw_disk_claim},
    store::Superblock,
};

const FORMAT: u32 = 1;
/// A new disk may not answer for this long.
const SPIN_UP: Duration = Duration::from_secs(60);
/// A disk that takes longer to show its first block is left out of a search.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The raw disk of a `[[device]]` entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KnownDisk {
    /// The entry's path in the configuration.
    pub configured_path: PathBuf,
    /// `None` if the record is damaged.
    pub uuid: Option<DeviceUuid>,
}

/// The records in a server's data directory. All methods block.
#[derive(Clone, Debug)]
pub struct KnownDisks(PathBuf);

#[derive(PartialEq, Serialize, Deserialize)]
struct Record {
    format: u32,
    uuid: String,
    /// A disk that another server has taken over is not followed.
    sds: u32,
}

impl KnownDisks {
    /// Reads nothing yet.
    pub fn in_data_dir(data_dir: &Path) -> Self {
        Self(data_dir.join("disks"))
    }

    /// Returns the entries with the paths that their disks have now.
    pub fn locate(&self, entries: &[DeviceFile]) -> Vec<DeviceFile> {
        let mut located: Vec<_> = entries.iter().map(|entry| self.locate_one(entry)).collect();
        let found = located.iter().filter(|(_, is_found)| *is_found);
        let taken: Vec<_> = found.filter_map(|(entry, _)| raw_disk_claim::disk_number(&entry.path)).collect();
        for (entry, _) in located.iter_mut().filter(|(entry, is_found)| entry.known.is_some() && !is_found) {
            if raw_disk_claim::disk_number(&entry.path).is_some_and(|number| taken.contains(&number)) {
                entry.path.as_mut_os_string().push(ABSENT_SUFFIX);
            }
        }
        located.into_iter().map(|(entry, _)| entry).collect()
    }

    /// Returns the entries' disks that are there, with their present paths.
    pub fn present(&self, entries: &[DeviceFile]) -> Vec<(DeviceUuid, PathBuf)> {
        let found = entries.iter().map(|entry| self.locate_one(entry)).filter(|(_, is_found)| *is_found);
        found.filter_map(|(entry, _)| Some((entry.known?.uuid?, entry.path))).collect()
    }

    /// Also returns whether the entry's disk was found.
    fn locate_one(&self, entry: &DeviceFile) -> (DeviceFile, bool) {
        let path = entry.configured_path().to_owned();
        let Ok(content) = fs::read(self.file(&path)) else {
            return (DeviceFile { path, known: None, ..entry.clone() }, false);
        };
        let record = serde_json::from_slice::<Record>(&content).ok().filter(|record| record.format == FORMAT);
        let uuid = record.as_ref().and_then(|record| record.uuid.parse().ok()).map(DeviceUuid);
        let found = record.and_then(|record| find(&DeviceFile { path: path.clone(), ..entry.clone() }, &record));
        let known = Some(KnownDisk { configured_path: path.clone(), uuid });
        let is_found = found.is_some();
        (DeviceFile { path: found.unwrap_or(path), known, ..entry.clone() }, is_found)
    }

    /// Records the device of an entry. Returns `false` if that is not on a raw disk.
    pub(super) fn remember(&self, entry: &DeviceFile, uuid: DeviceUuid, sds: SdsId) -> Result<bool, DurableError> {
        if !raw_disk_claim::is_block_device(&entry.path) {
            return Ok(false);
        }
        let content = serde_json::to_vec(&Record::new(uuid, sds)).expect("a record is plain data");
        durable_file::create_dir(&self.0)?;
        durable_file::replace(&self.file(entry.configured_path()), &content).map(|()| true)
    }

    /// Forgets the disks of all entries but these.
    pub(in crate::daemon) fn retain(&self, entries: &[DeviceFile]) {
        let kept: Vec<_> = entries.iter().map(|entry| self.file(entry.configured_path())).collect();
        let files = fs::read_dir(&self.0).into_iter().flatten().flatten().map(|file| file.path());
        // A record that stays behind only keeps a disk from being formatted.
        files.filter(|file| !kept.contains(file)).for_each(|file| drop(fs::remove_file(file)));
    }

    /// Forgets an entry's disk, so that the entry may format another.
    ///
    /// # Errors
    /// If its record cannot be deleted.
    pub fn forget(&self, configured_path: &Path) -> io::Result<()> {
        super::remove_if_exists(&self.file(configured_path))
    }

    /// Follows a configuration in which these located entries are given the paths of their disks.
    ///
    /// # Errors
    /// If a record cannot be renamed.
    pub fn rename(&self, entries: &[&DeviceFile]) -> io::Result<()> {
        // Two disks may have swapped their names.
        let aside = |entry: &DeviceFile| self.file(&entry.path.join("new"));
        entries.iter().try_for_each(|entry| fs::rename(self.file(entry.configured_path()), aside(entry)))?;
        entries.iter().try_for_each(|entry| fs::rename(aside(entry), self.file(&entry.path)))
    }

    fn file(&self, configured_path: &Path) -> PathBuf {
        self.0.join(configured_path.to_string_lossy().replace('%', "%25").replace('/', "%2F"))
    }
}

impl Record {
    fn new(uuid: DeviceUuid, sds: SdsId) -> Self {
        Self { format: FORMAT, uuid: uuid.0.to_string(), sds: sds.0 }
    }
}

/// Whether a disk may have appeared lately in a place where [`KnownDisks::locate`] would look for it.
pub(super) fn has_new_disks(entries: &[DeviceFile]) -> bool {
    let known = entries.iter().filter(|entry| entry.known.is_some());
    let age = |directory| fs::metadata(directory).ok()?.modified().ok()?.elapsed().ok();
    known.flat_map(|entry| directories(entry.configured_path())).filter_map(age).any(|age| age < SPIN_UP)
}

fn directories(configured_path: &Path) -> impl Iterator<Item = &Path> {
    configured_path.parent().into_iter().chain(configured_path.starts_with("/dev").then_some(Path::new("/dev")))
}

/// Finds a disk at its configured path, or else beside that. If several have its superblock, one is a copy, and the
/// operator must choose.
fn find(configured: &DeviceFile, record: &Record) -> Option<PathBuf> {
    let at_path = Vec::from_iter((!configured.leads_to_volume()).then(|| configured.path.clone()));
    matching(at_path, record).pop().or_else(|| {
        directories(&configured.path).find_map(|directory| {
            let paths = fs::read_dir(directory).ok()?.flatten().map(|it| it.path());
            let mut disks: Vec<_> =
                paths.filter_map(|path| Some((raw_disk_claim::disk_number(&path)?, path))).collect();
            disks.sort();
            disks.dedup_by_key(|(number, _)| *number);
            disks.retain(|(number, path)| !raw_disk_claim::has_holders(*number) && !attached_volume::is_at(path));
            let mut found = matching(disks.into_iter().map(|(_, path)| path).collect(), record);
            found.pop().filter(|_| found.is_empty())
        })
    })
}

/// Returns the disks that have the record's superblock. Each is read by a thread, so that a hung one holds up nothing.
fn matching(disks: Vec<PathBuf>, record: &Record) -> Vec<PathBuf> {
    let (sender, results) = mpsc::channel();
    let deadline = Instant::now() + READ_TIMEOUT;
    for disk in disks {
        let sender = sender.clone();
        drop(thread::Builder::new().spawn(move || drop(sender.send((first_superblock(&disk), disk)))));
    }
    drop(sender);
    let results = std::iter::from_fn(|| results.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok());
    let is_it = |superblock: &Superblock| *record == Record::new(superblock.uuid, superblock.sds);
    results.filter(|(superblock, _)| superblock.as_ref().is_some_and(is_it)).map(|(_, disk)| disk).collect()
}

fn first_superblock(disk: &Path) -> Option<Superblock> {
    raw_disk_claim::disk_number(disk)?;
    // A drive without a medium must not make the open wait.
    let file = File::options().read(true).custom_flags(libc::O_NONBLOCK).open(disk).ok()?;
    Superblock::from_first_block(&super::content::read_block(&file, 0).ok()?).ok()
}
