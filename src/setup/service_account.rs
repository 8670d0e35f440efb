//! The service account that packaged daemons run as, and the file operations that root performs for it.

use std::{
    fs::{self, File, Permissions},
    io::{self, Write as _},
    os::unix::{
        fs::{PermissionsExt as _, chown, fchown},
        process::CommandExt as _,
    },
    path::Path,
    process::Command,
};

use pflex_common::durable_file;
use rustix::fs::{Mode, OFlags};
use tempfile::NamedTempFile;

use crate::base::error::{Exit, Failure};

const NAME: &str = "pflex";

pub(super) struct Account {
    uid: u32,
    gid: u32,
}

impl Account {
    /// Looks up the service account. Fails unless run as root on a host with the package installed.
    pub(super) fn find() -> Result<Self, Failure> {
        if !rustix::process::geteuid().is_root() {
            return Err(Failure::new(Exit::NotAllowed, "setting up services requires root").remedy("run it with sudo"));
        }
        id("-u").zip(id("-g")).map(|(uid, gid)| Self { uid, gid }).ok_or_else(|| {
            Failure::new(Exit::Conflict, format!("this host has no user {NAME} to run the services as"))
                .remedy("install the package, use `pflex setup join`, or run the daemon yourself with --join")
        })
    }

    pub(super) fn exists() -> bool {
        id("-u").is_some()
    }

    /// Configures the command to run as the service account, without root's environment.
    pub(super) fn run_as<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        command.uid(self.uid).gid(self.gid).env_clear().current_dir("/")
    }

    /// Makes the service account the owner of `path`; the group is unchanged.
    pub(super) fn chown(&self, path: &Path) -> io::Result<()> {
        chown(path, Some(self.uid), None)
    }

    pub(super) fn make_dir(&self, dir: &Path) -> io::Result<()> {
        fs::create_dir_all(dir)?;
        fs::set_permissions(dir, Permissions::from_mode(0o700))?;
        chown(dir, Some(self.uid), Some(self.gid))
    }

    /// Atomically replaces a configuration, which the service account may only read.
    pub(super) fn replace_config(&self, path: &Path, text: &str) -> io::Result<()> {
        self.config_beside(path, &mut text.as_bytes())?.persist(path)?;
        durable_file::sync_parent(path).map_err(io::Error::other)
    }

    fn config_beside(&self, path: &Path, content: &mut impl io::Read) -> io::Result<NamedTempFile> {
        let mut copy = NamedTempFile::new_in(path.parent().unwrap_or(path))?;
        io::copy(content, &mut copy)?;
        fchown(&copy, None, Some(self.gid))?;
        copy.as_file().set_permissions(Permissions::from_mode(0o640))?;
        copy.as_file().sync_all().map(|()| copy)
    }

    /// Atomically replaces a file owned by the service account.
    pub(super) fn replace(&self, path: &Path, text: &str) -> io::Result<()> {
        let mut file = NamedTempFile::new_in(path.parent().unwrap_or(path))?;
        file.write_all(text.as_bytes())?;
        fchown(&file, Some(self.uid), Some(self.gid))?;
        file.as_file().sync_all()?;
        file.persist(path)?;
        durable_file::sync_parent(path).map_err(io::Error::other)
    }

    /// Moves a configuration that the service account wrote to a root-owned path, because it decides which disks that
    /// account may access.
    pub(super) fn adopt(&self, from: &Path, to: &Path) -> Result<(), Failure> {
        let moved = || {
            // Do not follow symlinks: with one, the service account could make root copy any file for it.
            let mut source = File::from(rustix::fs::open(from, OFlags::RDONLY | OFlags::NOFOLLOW, Mode::empty())?);
            self.config_beside(to, &mut source)?.persist_noclobber(to)?;
            durable_file::sync_parent(to).map_err(io::Error::other)?;
            fs::remove_file(from)
        };
        moved().map_err(|error| Failure::io(format!("move {} to {}", from.display(), to.display()), error))
    }
}

fn id(flag: &str) -> Option<u32> {
    let output = Command::new("id").args([flag, NAME]).output().ok()?;
    String::from_utf8_lossy(&output.stdout).trim().parse().ok()
}
