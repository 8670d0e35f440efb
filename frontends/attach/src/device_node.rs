//! Device nodes, the stable links to them, and what udev needs to know.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Dev, FileType, Mode};

use crate::Paths;

/// Returns `/dev/NAME` for a device of a sysfs class. Creates the node if needed: a container's `/dev` does not follow
/// the kernel.
pub(crate) fn ensure(class: &str, name: &str) -> io::Result<PathBuf> {
    let node = Path::new("/dev").join(name);
    let number = number(class, name)?;
    if !std::fs::metadata(&node).is_ok_and(|found| found.rdev() == number) {
        let kind = if class == "block" { FileType::BlockDevice } else { FileType::CharacterDevice };
        remove_if_exists(&node)?;
        rustix::fs::mknodat(rustix::fs::CWD, &node, kind, Mode::RUSR | Mode::WUSR, number)?;
    }
    Ok(node)
}

/// Returns a device's major and minor number.
pub(crate) fn number(class: &str, name: &str) -> io::Result<Dev> {
    let text = std::fs::read_to_string(format!("/sys/class/{class}/{name}/dev"))?;
    let parts = text.trim().split_once(':').and_then(|(major, minor)| Some((major.parse().ok()?, minor.parse().ok()?)));
    let (major, minor) = parts.ok_or_else(|| io::Error::other(format!("{name} has the device number {text:?}")))?;
    Ok(rustix::fs::makedev(major, minor))
}

/// Reads an attribute of a block device from sysfs.
pub(crate) fn attribute(device: &str, attribute: &str) -> Option<String> {
    Some(std::fs::read_to_string(format!("/sys/class/block/{device}/{attribute}")).ok()?.trim().to_owned())
}

/// Whether an attribute of a block device contains `text`. An attribute that exists but cannot be read counts as a
/// match: a shortage of descriptors or memory is no reason to give up a device.
pub(crate) fn attribute_may_contain(device: &str, attribute: &str, text: &str) -> bool {
    match std::fs::read_to_string(format!("/sys/class/block/{device}/{attribute}")) {
        Ok(value) => value.contains(text),
        Err(error) => matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM)),
    }
}

/// Sets an attribute of a block device. A failure is only logged: sysfs is read-only in many containers.
pub(crate) fn set_attribute(device: &str, attribute: &str, value: &str) {
    if let Err(error) = std::fs::write(format!("/sys/class/block/{device}/{attribute}"), value) {
        tracing::warn!(device, %error, "cannot set {attribute} to {value}");
    }
}

/// Points the volume's stable link at `device`. systemd mounts only paths that udev knows, so udev is told as well.
/// It starts LVM or RAID on the device only if `activates`.
pub(crate) fn publish(paths: &Paths, volume: &str, device: &str, activates: bool) -> io::Result<()> {
    let node = ensure("block", device)?;
    let link = paths.link_dir().join(volume);
    if !std::fs::canonicalize(&link).is_ok_and(|target| target == node) {
        std::fs::create_dir_all(paths.link_dir())?;
        // Volume names do not start with a dot.
        let temporary = paths.link_dir().join(format!(".{volume}"));
        remove_if_exists(&temporary)?;
        std::os::unix::fs::symlink(&node, &temporary)?;
        std::fs::rename(&temporary, &link)?;
    }
    let file = paths.udev_file(device);
    let line = udev_line(volume) + if activates { "PFLEX_ACTIVATE=1\n" } else { "" };
    if !paths.is_private() && !std::fs::read_to_string(&file).is_ok_and(|known| known == line) {
        file.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        // Not for a device that a guest may already use.
        let starts = activates && !file.exists();
        std::fs::write(&file, line)?;
        if starts {
            // The rules of LVM act only on the addition of a partition, which came before the file.
            notify_udev(device, "add");
        }
        notify_udev(device, "change");
    }
    Ok(())
}

/// Removes the volume's link, so that it can never lead to another volume that gets the same device number.
pub(crate) fn withdraw(paths: &Paths, volume: &str, device: Option<&str>) -> io::Result<()> {
    if let Some(device) = device
        && std::fs::read_to_string(paths.udev_file(device)).is_ok_and(|known| known.starts_with(&udev_line(volume)))
    {
        remove_if_exists(&paths.udev_file(device))?;
        notify_udev(device, "change");
    }
    remove_if_exists(&paths.link_dir().join(volume))
}

pub(crate) fn remove_if_exists(file: &Path) -> io::Result<()> {
    match std::fs::remove_file(file) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

fn udev_line(volume: &str) -> String {
    format!("PFLEX_VOLUME={volume}\n")
}

fn notify_udev(device: &str, action: &str) {
    // This fails if the device is gone or sysfs is read-only. In both cases udev has nothing to do.
    let _ = std::fs::write(format!("/sys/class/block/{device}/uevent"), action);
}
