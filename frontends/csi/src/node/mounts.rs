//! Finds, creates and removes mounts. Mount points are looked up in the mount table, because `stat` fails on a file
//! system that has shut down.

use std::io::ErrorKind;
use std::path::Path;

use tonic::Status;
use tracing::warn;

use super::{LockedVolume, cannot};

const MOUNT_TABLE: &str = "/proc/self/mountinfo";
/// The source of the empty, read-only file system that replaces a stale mount.
const PLACEHOLDER: &str = "stale-volume";

/// A line of the mount table.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Mount {
    path: String,
    /// The number of the file system's device.
    pub(super) device: u64,
    pub(super) is_placeholder: bool,
}

/// The mounts of this process, oldest first.
pub(super) struct MountTable(Vec<Mount>);

impl MountTable {
    pub(super) fn read() -> Result<Self, Status> {
        let bytes = std::fs::read(MOUNT_TABLE).map_err(cannot("read", MOUNT_TABLE))?;
        Ok(Self(String::from_utf8_lossy(&bytes).lines().filter_map(parse).collect()))
    }

    /// Returns the topmost mount at a path from [`resolve`].
    pub(super) fn at(&self, path: &str) -> Option<&Mount> {
        self.0.iter().rfind(|mount| mount.path == path)
    }

    /// Whether anything but a placeholder is mounted at `path`.
    pub(super) fn is_in_use(&self, path: &str) -> bool {
        self.at(path).is_some_and(|mount| !mount.is_placeholder)
    }

    pub(super) fn has_device(&self, device: u64) -> bool {
        self.0.iter().any(|mount| mount.device == device)
    }
}

/// Returns a path as the mount table shows it. The kubelet's directory is often behind a symbolic link.
pub(super) fn resolve(path: &str) -> String {
    let path = Path::new(path);
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) if path.is_absolute() => {
            let parent = parent.canonicalize().unwrap_or_else(|_| resolve(&parent.to_string_lossy()).into());
            parent.join(name).display().to_string()
        }
        _ => path.display().to_string(),
    }
}

/// The kubelet creates the parent of each mount point. If that is missing here, this container does not share the
/// kubelet's directory: a mount would be invisible to the pod, which would write to the node's own disk.
pub(super) fn require_shared_parent(path: &str) -> Result<(), Status> {
    let parent = Path::new(path).parent().unwrap_or(Path::new(path));
    if parent.try_exists().map_err(cannot("find", parent))? {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "{} does not exist in the plugin's container; set the chart's csi.kubeletDir to the kubelet's directory",
        parent.display()
    )))
}

/// Creates a directory, or an empty file for a device, unless it exists.
pub(super) fn create_mount_point(path: &str, is_file: bool) -> Result<(), Status> {
    if Path::new(path).is_symlink() {
        return Err(Status::invalid_argument(format!("{path} is a symbolic link")));
    }
    let dir = Path::new(path).parent().filter(|_| is_file).unwrap_or(Path::new(path));
    std::fs::create_dir_all(dir).map_err(cannot("create", dir))?;
    if is_file {
        std::fs::File::options().append(true).create(true).open(path).map_err(cannot("create", path))?;
    }
    Ok(())
}

/// Removes an empty directory or file. Anything else is a user's data, and stays.
pub(super) fn remove_mount_point(path: &str) -> Result<(), Status> {
    let removed = std::fs::symlink_metadata(path).and_then(|found| match found.is_file() && found.len() == 0 {
        true => std::fs::remove_file(path),
        false => std::fs::remove_dir(path),
    });
    match removed {
        Err(error) if matches!(error.kind(), ErrorKind::DirectoryNotEmpty | ErrorKind::NotADirectory) => {
            warn!(path, "the mount point is kept, because it holds data that is not on the volume");
            Ok(())
        }
        Err(error) if error.kind() != ErrorKind::NotFound => Err(cannot("remove", path)(error)),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// A container that binds the host's root without propagation, as monitoring agents do, keeps a copy of each mount that
/// existed at its start. The kernel unmounts such copies when their mount point is removed.
pub(super) fn drop_leaked_mounts(path: &str) {
    if let Ok(dir) = std::fs::metadata(path)
        && std::fs::remove_dir(path).is_ok()
    {
        // The directory belongs to the kubelet, which is about to remove it and accepts that it is missing.
        let _ = std::fs::create_dir(path).and_then(|()| std::fs::set_permissions(path, dir.permissions()));
    }
}

impl LockedVolume {
    pub(super) async fn mount(&self, arguments: &[&str]) -> Result<(), Status> {
        self.commands.run("mount", &[&["--no-mtab"], arguments].concat()).await.map(drop)
    }

    /// Binds a directory read-only. A remount does not propagate from the container to the host, so the mount is made
    /// read-only at a temporary path, and bound from there.
    pub(super) async fn bind_read_only(&self, source: &str, target: &str) -> Result<(), Status> {
        self.remove_temporary_mount().await?;
        let temporary = self.temporary_mount_point();
        create_mount_point(&temporary, false)?;
        let bound = async {
            self.mount(&["--bind", source, &temporary]).await?;
            self.mount(&["-o", "remount,bind,ro", &temporary]).await?;
            self.mount(&["--bind", &temporary, target]).await
        };
        bound.await.and(self.remove_temporary_mount().await)
    }

    pub(super) async fn remove_temporary_mount(&self) -> Result<(), Status> {
        let temporary = self.temporary_mount_point();
        self.unmount(&temporary, true).await?;
        remove_mount_point(&temporary)
    }

    /// Covers a directory, so that a container which restarts cannot write to the node's own disk.
    pub(super) async fn mount_placeholder(&self, path: &str) -> Result<(), Status> {
        self.mount(&["-t", "tmpfs", "-o", "ro,size=4k,mode=0", PLACEHOLDER, path]).await
    }

    /// Removes all mounts at `path`; with `lazy` also those that are in use.
    pub(super) async fn unmount(&self, path: &str, lazy: bool) -> Result<(), Status> {
        let count = MountTable::read()?.0.iter().filter(|mount| mount.path == path).count();
        let arguments = ["--lazy", "--no-mtab", "--no-canonicalize", path];
        for _ in 0..count {
            let unmounted = self.commands.run("umount", &arguments[usize::from(!lazy)..]).await;
            // Propagation can list one mount twice.
            if MountTable::read()?.at(path).is_none() {
                break;
            }
            unmounted?;
        }
        Ok(())
    }

    fn temporary_mount_point(&self) -> String {
        self.node.records.path(self.id, "mount").display().to_string()
    }
}

fn parse(line: &str) -> Option<Mount> {
    let mut fields = line.split(' ');
    let (major, minor) = fields.nth(2)?.split_once(':')?;
    let escapes = [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")];
    let path = escapes.iter().fold(fields.nth(1)?.to_owned(), |path, (escape, text)| path.replace(escape, text));
    let source = fields.skip_while(|field| *field != "-").nth(2)?;
    let device = rustix::fs::makedev(major.parse().ok()?, minor.parse().ok()?);
    Some(Mount { path, device, is_placeholder: source == PLACEHOLDER })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_topmost_mount_is_found_by_its_unescaped_path() {
        let lines = [
            r"21 1 7:12 / /a\040b\134040 rw shared:1 master:2 - xfs /dev/loop12 rw",
            r"22 1 7:1 / /pod rw - ext4 /dev/loop1 rw",
            r"23 22 0:50 / /pod ro - tmpfs stale-volume ro",
        ];
        let table = MountTable(lines.into_iter().filter_map(parse).collect());
        assert_eq!(table.at(r"/a b\040").unwrap().device, rustix::fs::makedev(7, 12));
        assert!(table.at("/pod").unwrap().is_placeholder && !table.is_in_use("/pod") && table.at("/a").is_none());
    }

    #[test]
    fn links_are_resolved_even_if_the_end_of_the_path_is_missing() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().canonicalize().unwrap().display().to_string();
        std::os::unix::fs::symlink(&dir, format!("{dir}/link")).unwrap();
        assert_eq!(resolve(&format!("{dir}/link/a//b/")), format!("{dir}/a/b"));
    }
}
