//! The ublk driver, with user recovery: when this process dies the kernel keeps the device, and reissues the requests
//! in flight to the next one. See the kernel's `Documentation/block/ublk.rst`.
//!
//! `pflex-ublk` uses the same code without recovery, through [`run`]. `libublk` would bring a second async runtime and
//! bindgen into every build.

mod control;
mod queue;
mod shape;

use std::io;
use std::num::NonZero;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use pflex_common::attach::{MAX_ATTACHMENTS, PADDED_DISK_BYTES};
use uuid::Uuid;

use self::control::{Control, Features};
pub use self::queue::Queues;
use self::shape::Shape;
use super::{Device, DeviceSpec, Driver, load_module, relay, spawn_server};
use crate::{device_node, link::Link};

/// Runs a device that ends with this process. `serve` gets its queue, on a new thread. `wait` gets its path, and the
/// device is removed when that returns.
///
/// # Errors
/// When the driver refuses the device.
pub fn run(size: u64, read_only: bool, serve: impl FnOnce(Queues) + Send, wait: impl FnOnce(&str)) -> io::Result<()> {
    let mut control = Control::open_basic()?;
    let features = control.features;
    // One queue, because the client library has one thread.
    let (index, shape) = control.add(0, if features.has_user_copy() { Shape::new(1) } else { Shape::SMALL })?;
    let (opened, is_open) = std::sync::mpsc::sync_channel(1);
    std::thread::scope(|scope| {
        let started = control.set_parameters(index, shape, size, read_only).and_then(|()| {
            scope.spawn(move || match Queues::open(index, features, shape) {
                Ok(queue) => {
                    drop(opened.send(Ok(())));
                    serve(queue);
                }
                Err(error) => drop(opened.send(Err(error))),
            });
            is_open.recv().map_err(io::Error::other)??;
            control.start(index)
        });
        let outcome = started.map(|()| wait(&format!("/dev/ublkb{index}")));
        if let Err(error) = control.delete_and_wait(index) {
            tracing::warn!(%error, "cannot remove the ublk device");
        }
        outcome
    })
}

pub(super) fn probe() -> io::Result<()> {
    let control = Control::open().or_else(|_| {
        load_module(&format!("ublk_drv ublks_max={MAX_ATTACHMENTS}"));
        Control::open()
    });
    let mut control = control.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => io::Error::other("no module ublk_drv"),
        _ => error,
    })?;
    if control.has_required_features() { make_room() } else { Err(io::Error::other("it needs Linux 6.5 or later")) }
}

/// The number of queues that a new device gets.
pub(super) fn queue_count() -> usize {
    shape::queue_count(std::thread::available_parallelism().map_or(1, NonZero::get), queue::page_bytes())
}

/// Creates a device with a queue for each socket.
pub(super) fn create(spec: &DeviceSpec, link: &Arc<Link>, sockets: Vec<UnixStream>) -> io::Result<u32> {
    let mut control = Control::open()?;
    let (index, shape) = control.add(cookie(spec.id), Shape::new(sockets.len()))?;
    control.set_parameters(index, shape, PADDED_DISK_BYTES, spec.read_only)?;
    let (opened, is_open) = std::sync::mpsc::sync_channel(1);
    let io_deadline = spec.io_deadline;
    spawn_server(link, move |link| {
        suppress_partition_scan()?;
        // The kernel binds a queue to the thread that fetches from it.
        let queues = Queues::open(index, Features::RECOVERY, shape)?;
        let _ = opened.send(());
        relay::serve(queues, shape.layout(), link, sockets, io_deadline)
    })?;
    if is_open.recv().is_err() {
        return Err(io::Error::other("cannot open the ublk queues"));
    }
    control.start(index)?;
    // If every tag of a queue is in flight when this process dies, Linux before 6.15 notices only when a request times
    // out. While the process lives, a timeout has no effect.
    let disk = Device { driver: Driver::Ublk, index, id: spec.id }.disk();
    device_node::set_attribute(&disk, "queue/io_timeout", "250");
    Ok(index)
}

pub(super) fn adopt(device: &Device, spec: &DeviceSpec, link: &Arc<Link>) -> io::Result<()> {
    let index = device.index;
    let io_deadline = spec.io_deadline;
    let info = Control::open()?.info(index)?;
    if !info.has_disk() {
        return Err(io::Error::new(io::ErrorKind::NotFound, "the ublk device has been stopped"));
    }
    let shape = info.shape()?;
    spawn_server(link, move |link| {
        loop {
            match recover(index, shape) {
                Ok(queues) => return relay::serve(queues, shape.layout(), link, Vec::new(), io_deadline),
                Err(error) if link.has_failed() || error.raw_os_error() == Some(libc::ENODEV) => return Err(error),
                // Usually the kernel has not finished with the previous process.
                Err(error) => link.pause(format!("the ublk device cannot be recovered yet: {error}")),
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    })
}

pub(super) fn exists(device: &Device) -> bool {
    match Control::with_shared(|control| control.info(device.index)) {
        Ok(info) => info.cookie == cookie(device.id),
        // Any other error, such as a lack of memory, is no reason to give up a device.
        Err(error) => !matches!(error.raw_os_error(), Some(libc::ENODEV | libc::ENOENT)),
    }
}

pub(super) fn remove(device: &Device) -> io::Result<()> {
    let mut control = match Control::open() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened?,
    };
    match control.info(device.index) {
        Ok(info) if info.cookie == cookie(device.id) => control.delete(device.index),
        Err(error) if error.raw_os_error() != Some(libc::ENODEV) => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Raises the kernel's limit of devices, which is 64 if another program has loaded the module.
fn make_room() -> io::Result<()> {
    const PARAMETER: &str = "/sys/module/ublk_drv/parameters/ublks_max";
    let limit = std::fs::read_to_string(PARAMETER).ok().and_then(|text| text.trim().parse::<usize>().ok());
    let Some(limit) = limit.filter(|limit| *limit < MAX_ATTACHMENTS) else { return Ok(()) };
    if std::fs::write(PARAMETER, MAX_ATTACHMENTS.to_string()).is_ok()
        || std::fs::read_dir("/sys/class/ublk-char")?.count() < limit
    {
        return Ok(());
    }
    Err(io::Error::other(format!("all {limit} devices are in use; load ublk_drv with ublks_max={MAX_ATTACHMENTS}")))
}

fn recover(index: u32, shape: Shape) -> io::Result<Queues> {
    let mut control = Control::open()?;
    match control.start_recovery(index) {
        // EINVAL: the previous process died after this same step.
        Err(error) if error.raw_os_error() != Some(libc::EINVAL) => return Err(error),
        Ok(()) | Err(_) => {}
    }
    let queues = Queues::open(index, Features::RECOVERY, shape)?;
    control.end_recovery(index)?;
    Ok(queues)
}

/// Gives up this thread's CAP_SYS_ADMIN, because the kernel does not scan a disk whose server lacks it. A scan would
/// block the device's removal if this process died during it, and a later one would drop the volume's partition.
fn suppress_partition_scan() -> io::Result<()> {
    let mut capabilities = rustix::thread::capabilities(None)?;
    capabilities.effective.remove(rustix::thread::CapabilitySet::SYS_ADMIN);
    Ok(rustix::thread::set_capabilities(None, capabilities)?)
}

/// The part of an attachment's id that the kernel stores with its device.
const fn cookie(id: Uuid) -> u64 {
    id.as_u64_pair().1
}
