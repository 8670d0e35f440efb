//! The three ways to give a volume a block device, behind one interface.
//!
//! With ublk and nbd the kernel's disk is larger than any volume, and the volume is its only partition. A partition can
//! be resized at any time. The disks cannot: ublk has no resize before Linux 6.16, and since 6.9 an NBD resize waits
//! for all requests while it blocks the reconnect that they may need.

pub(crate) mod block_ioctls;
mod fuse;
mod nbd;
pub(crate) mod relay;
mod shared_memory;
pub mod ublk;

use std::io;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use pflex_common::attach::{MAX_CONNECTIONS, driver_label};
use pflex_proto::pb::AttachDriver;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{device_node, link::Link};

/// Where the volume's partition starts. Not 0, where udev would find a second copy of the file system on the whole
/// disk. A whole chunk, so that the kernel's boundaries between requests are those of the volume's chunks.
const PARTITION_START: u64 = 1 << 20;
/// The logical block size of every device, so that a file system made with one driver mounts with the others.
const SECTOR: u64 = 512;

/// A kernel interface for block devices.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Driver {
    Ublk,
    Nbd,
    Fuse,
}

/// The properties of a device that never change.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeviceSpec {
    pub(crate) id: Uuid,
    pub(crate) read_only: bool,
    pub(crate) io_deadline: Option<Duration>,
}

/// A device in the kernel. The kernel reuses `index`, so `id` is checked before the device is touched.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(crate) struct Device {
    pub(crate) driver: Driver,
    pub(crate) index: u32,
    pub(crate) id: Uuid,
}

impl Driver {
    /// Returns `requested`, or the best driver that this host has. The error says what each one lacks.
    pub(crate) fn choose(requested: Option<Self>) -> Result<Self, String> {
        let mut reasons = Vec::new();
        for driver in requested.map_or(vec![Self::Ublk, Self::Nbd, Self::Fuse], |driver| vec![driver]) {
            let probed = match driver {
                Self::Ublk => ublk::probe(),
                Self::Nbd => nbd::probe(),
                Self::Fuse => fuse::probe(),
            };
            match probed {
                Ok(()) => return Ok(driver),
                Err(error) => reasons.push(format!("{}: {error}", driver_label(driver.to_message()))),
            }
        }
        let which = if requested.is_some() { "the driver is not" } else { "no driver is" };
        Err(format!("{which} available on this host ({})", reasons.join("; ")))
    }

    pub(crate) const fn from_message(driver: AttachDriver) -> Option<Self> {
        match driver {
            AttachDriver::Auto | AttachDriver::Nvme => None,
            AttachDriver::Ublk => Some(Self::Ublk),
            AttachDriver::Nbd => Some(Self::Nbd),
            AttachDriver::Fuse => Some(Self::Fuse),
        }
    }

    pub(crate) const fn to_message(self) -> AttachDriver {
        match self {
            Self::Ublk => AttachDriver::Ublk,
            Self::Nbd => AttachDriver::Nbd,
            Self::Fuse => AttachDriver::Fuse,
        }
    }

    /// The number of connections to the SDC that a new device has.
    pub(crate) fn connections(self) -> usize {
        match self {
            Self::Nbd => MAX_CONNECTIONS,
            Self::Ublk => ublk::queue_count(),
            Self::Fuse => 1,
        }
    }

    /// Where the volume starts on the kernel's disk.
    pub(crate) const fn data_offset(self) -> u64 {
        match self {
            Self::Ublk | Self::Nbd => PARTITION_START,
            Self::Fuse => 0,
        }
    }

    /// Creates a device over the link's first connections, and starts the thread that serves it.
    pub(crate) fn create(
        self,
        spec: &DeviceSpec,
        size: u64,
        link: &Arc<Link>,
        sockets: Vec<UnixStream>,
    ) -> io::Result<Device> {
        let index = match self {
            Self::Ublk => ublk::create(spec, link, sockets)?,
            Self::Nbd => nbd::create(spec, link, sockets)?,
            Self::Fuse => fuse::create(spec, size, link, sockets)?,
        };
        let device = Device { driver: self, index, id: spec.id };
        if self.data_offset() > 0 {
            device.resize(size)?;
        }
        Ok(device)
    }

    /// Removes what a crash can leave of a device that never got a number.
    pub(crate) fn remove_leftovers(self, id: Uuid) {
        match self {
            Self::Ublk | Self::Nbd => {}
            Self::Fuse => fuse::stop_holder(id),
        }
    }

    const fn disk_prefix(self) -> &'static str {
        match self {
            Self::Ublk => "ublkb",
            Self::Nbd => "nbd",
            Self::Fuse => "loop",
        }
    }
}

impl Device {
    /// Searches for a device whose number was never recorded.
    pub(crate) fn find(driver: Driver, id: Uuid) -> Option<Self> {
        // A ublk device has a character device before it has a disk.
        let (dir, prefix) = match driver {
            Driver::Ublk => ("/sys/class/ublk-char", "ublkc"),
            Driver::Nbd | Driver::Fuse => ("/sys/block", driver.disk_prefix()),
        };
        let index = |entry: std::fs::DirEntry| entry.file_name().to_str()?.strip_prefix(prefix)?.parse().ok();
        let indexes = std::fs::read_dir(dir).ok()?.flatten().filter_map(index);
        indexes.map(|index| Self { driver, index, id }).find(Self::exists)
    }

    /// The kernel's name of the block device that holds the volume.
    pub(crate) fn name(&self) -> String {
        match self.driver {
            Driver::Ublk | Driver::Nbd => format!("{}p1", self.disk()),
            Driver::Fuse => self.disk(),
        }
    }

    /// Whether the device with this number is still the one that was created for `id`.
    pub(crate) fn exists(&self) -> bool {
        match self.driver {
            Driver::Ublk => ublk::exists(self),
            Driver::Nbd => nbd::exists(self),
            Driver::Fuse => fuse::exists(self),
        }
    }

    /// The size that the kernel has; `None` if the partition is missing.
    pub(crate) fn size(&self) -> Option<u64> {
        device_node::attribute(&self.name(), "size")?.parse::<u64>().ok()?.checked_mul(SECTOR)
    }

    /// Whether the partition was removed, and a new one would get another device number, perhaps another volume's.
    pub(crate) fn has_lost_its_number(&self) -> bool {
        let has_fixed_numbers =
            || device_node::attribute(&self.disk(), "range").is_none_or(|minors| minors != "0" && minors != "1");
        matches!(std::fs::exists(format!("/sys/class/block/{}", self.name())), Ok(false)) && !has_fixed_numbers()
    }

    /// Sets the size. May block while IO is paused.
    pub(crate) fn resize(&self, size: u64) -> io::Result<()> {
        let disk = std::fs::File::open(device_node::ensure("block", &self.disk())?)?;
        match self.driver {
            Driver::Ublk | Driver::Nbd => block_ioctls::set_partition(&disk, PARTITION_START, size),
            Driver::Fuse => block_ioctls::set_loop_size(&disk, size),
        }
    }

    /// Starts the thread that serves a device of an earlier process. Does not wait for the SDC.
    pub(crate) fn adopt(&self, spec: &DeviceSpec, link: &Arc<Link>) -> io::Result<()> {
        match self.driver {
            Driver::Ublk => ublk::adopt(self, spec, link),
            Driver::Nbd => nbd::adopt(self, link),
            Driver::Fuse => fuse::adopt(spec, link),
        }
    }

    /// Removes the device, whose link must have failed. If it is still open, its IO fails and the kernel finishes the
    /// removal at the last close. Idempotent.
    pub(crate) fn remove(&self) -> io::Result<()> {
        match self.driver {
            Driver::Ublk => ublk::remove(self),
            Driver::Nbd => nbd::remove(self),
            Driver::Fuse => fuse::remove(self),
        }
    }

    fn disk(&self) -> String {
        format!("{}{}", self.driver.disk_prefix(), self.index)
    }
}

/// Says why this host cannot make a device with `driver`, if it cannot.
pub fn check_driver(driver: AttachDriver) -> Result<(), String> {
    Driver::choose(Driver::from_message(driver)).map(drop)
}

/// The name under which the kernel knows a device's volume.
fn backend_name(id: Uuid) -> String {
    format!("pflex-{id}")
}

/// Whether a loop device with this backing file belongs to the `fuse` driver.
pub(crate) fn is_backend(path: &str) -> bool {
    path.strip_prefix("/pflex-").is_some_and(|id| Uuid::parse_str(id).is_ok())
}

/// Tries to load a kernel module, whose name may be followed by parameters. The caller finds out whether it worked.
fn load_module(module: &str) {
    let mut modprobe = Command::new("modprobe");
    let _ = modprobe.arg("--quiet").args(module.split(' ')).stdin(Stdio::null()).stderr(Stdio::null()).status();
}

/// Starts the thread that serves a device. If it ends with an error, the link fails with it.
fn spawn_server(link: &Arc<Link>, serve: impl FnOnce(&Link) -> io::Result<()> + Send + 'static) -> io::Result<()> {
    let link = Arc::clone(link);
    let thread = std::thread::Builder::new().name("serve-device".to_owned()).spawn(move || match serve(&link) {
        Ok(()) => link.fail("another program removed the device".to_owned()),
        Err(error) => link.fail(format!("the device's driver failed: {error}")),
    });
    thread.map(drop)
}
