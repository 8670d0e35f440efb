//! An ext4 file system and the operations on its files.
//!
//! The mount is anonymous (`fsmount`): it is in no mount table, and ends when its descriptor is closed. So it cannot
//! outlive the run, or be copied into another process's mount namespace.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::{
        fd::{AsRawFd as _, OwnedFd},
        unix::{
            fs::{FileExt as _, OpenOptionsExt as _},
            process::CommandExt as _,
        },
    },
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use rustix::{
    fs::OFlags,
    mount::{
        FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_flag, fsconfig_set_string, fsmount,
        fsopen,
    },
};

use super::{
    super::support::{BLOCK, encode},
    model::Operation,
};

const MKFS: &str = "mkfs.ext4";
const FSCK: &str = "e2fsck";

/// A mounted file system; unmounted on drop.
pub(super) struct Ext4(OwnedFd);

/// Returns why ext4 cannot be made, mounted or checked here, if so.
pub(super) fn unavailable() -> Option<String> {
    if let Some(tool) = [MKFS, FSCK].into_iter().find(|tool| run(Command::new(tool).arg("-V")).is_err()) {
        return Some(format!("it needs {tool} (package e2fsprogs)"));
    }
    fsopen("ext4", FsOpenFlags::FSOPEN_CLOEXEC).err().map(|error| format!("it cannot mount ext4: {error}"))
}

pub(super) fn format(device: &Path) -> Result<(), String> {
    run(Command::new(MKFS).args(["-q", "-F", "-b", "4096", "-E", "lazy_itable_init=0"]).arg(device))
}

/// Checks an unmounted file system without changing it.
pub(super) fn fsck(device: &Path) -> Result<(), String> {
    run(Command::new(FSCK).arg("-fn").arg(device))
}

impl Ext4 {
    pub(super) fn mount(device: &Path) -> io::Result<Self> {
        let config = fsopen("ext4", FsOpenFlags::FSOPEN_CLOEXEC)?;
        fsconfig_set_string(&config, "source", device)?;
        fsconfig_set_string(&config, "errors", "remount-ro")?;
        fsconfig_set_flag(&config, "discard")?;
        fsconfig_create(&config)?;
        Ok(Self(fsmount(&config, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?))
    }

    /// Executes an operation. A read returns the file's data.
    pub(super) fn execute(&self, seed: u64, operation: &Operation) -> io::Result<Option<Vec<u8>>> {
        match operation {
            Operation::Read { file } => return read_direct(&self.path(file)).map(Some),
            Operation::Write { file, block, value } => {
                let file = File::options().write(true).open(self.path(file))?;
                file.write_all_at(&encode(seed, *block..block + 1, *value), block * BLOCK)?;
                return file.sync_data().map(|()| None);
            }
            Operation::Replace { file, blocks, value } => {
                let mut temporary = File::create(self.path("temporary"))?;
                temporary.write_all(&encode(seed, 0..*blocks, *value))?;
                temporary.sync_all()?;
                fs::rename(self.path("temporary"), self.path(file))?;
            }
            Operation::Rename { file, to } => fs::rename(self.path(file), self.path(to))?,
            Operation::Delete { file } => fs::remove_file(self.path(file))?,
        }
        File::open(self.path("."))?.sync_all().map(|()| None)
    }

    pub(super) fn files(&self) -> io::Result<Vec<String>> {
        let names = fs::read_dir(self.path("."))?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        names.filter(|name| !matches!(name, Ok(name) if name == "lost+found")).collect()
    }

    fn path(&self, file: &str) -> PathBuf {
        format!("/proc/self/fd/{}/{file}", self.0.as_raw_fd()).into()
    }
}

/// Reads a file from the device, not from the page cache.
fn read_direct(path: &Path) -> io::Result<Vec<u8>> {
    let file = File::options().read(true).custom_flags(OFlags::DIRECT.bits() as i32).open(path)?;
    let length = file.metadata()?.len() as usize;
    let mut buffer = vec![0; length + BLOCK as usize];
    let padding = buffer.as_ptr().align_offset(BLOCK as usize);
    let aligned = &mut buffer[padding..padding + length];
    file.read_exact_at(aligned, 0)?;
    Ok(aligned.to_vec())
}

fn run(command: &mut Command) -> Result<(), String> {
    // In its own process group, so that a Ctrl-C does not look like a damaged file system.
    let output =
        command.stdin(Stdio::null()).process_group(0).output().map_err(|error| format!("{command:?}: {error}"))?;
    let text = [output.stdout, output.stderr].concat();
    match output.status.success() {
        true => Ok(()),
        false => Err(format!("{command:?}: {}: {}", output.status, String::from_utf8_lossy(&text).trim())),
    }
}
