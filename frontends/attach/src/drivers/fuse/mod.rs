//! A loop device over a FUSE file, for kernels with neither ublk nor NBD.
//!
//! FUSE has no recovery: its requests fail when the last descriptor of the connection is closed. So a `holder` process
//! keeps the connection open, together with the `journal` of the requests in flight. The file is larger than any
//! volume, and the loop device's size limit gives the size.

mod holder;
mod host_cgroup;
mod journal;
mod protocol;
mod queue;

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::{fs::OpenOptionsExt, net::UnixStream};
use std::sync::{Arc, Mutex};

use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_string, fsopen};
use uuid::Uuid;

use self::{holder::Holder, journal::Journal, queue::Queue};
use super::{
    Device, DeviceSpec, backend_name, block_ioctls, load_module,
    relay::{self, Layout},
    spawn_server,
};
use crate::{device_node, link::Link, lock};

/// How often another program may take the loop device that was just found to be free.
const MAX_LOOP_RACES: usize = 100;
/// A buffer holds the longest request, because FUSE takes a reply only in one piece.
const LAYOUT: Layout = Layout { queues: 1, depth: journal::SLOTS, buffer_bytes: protocol::MAX_IO_BYTES };

pub(super) fn probe() -> io::Result<()> {
    for (module, node) in [("fuse", "fuse"), ("loop", "loop-control")] {
        let opened = open_control(node).or_else(|_| {
            load_module(module);
            open_control(node)
        });
        opened.map_err(|error| io::Error::other(format!("cannot open /dev/{node}: {error}")))?;
    }
    Ok(())
}

pub(super) fn create(spec: &DeviceSpec, size: u64, link: &Arc<Link>, sockets: Vec<UnixStream>) -> io::Result<u32> {
    let connection = open_control("fuse")?;
    let journal = Journal::create_file(&backend_name(spec.id))?;
    let root = mount(&connection)?;
    let holder = Holder::start(spec.id, &connection, &journal)?;
    serve(spec, Queue::new(spec.id, connection, Journal::open(journal)?, holder), link, sockets)?;

    let path = format!("/proc/self/fd/{}/{}", root.as_raw_fd(), backend_name(spec.id));
    let file = OpenOptions::new().read(true).write(!spec.read_only).custom_flags(libc::O_DIRECT).open(path)?;
    static NUMBERS: Mutex<()> = Mutex::new(());
    let control = open_control("loop-control")?;
    let _numbers = lock(&NUMBERS);
    for _ in 0..MAX_LOOP_RACES {
        let index = block_ioctls::free_loop_device(&control)?;
        let node = device_node::ensure("block", &format!("loop{index}"))?;
        let device = OpenOptions::new().read(true).write(true).open(node);
        match device.and_then(|device| block_ioctls::configure_loop(&device, &file, size, spec.read_only)) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::EBUSY | libc::ENXIO)) => {}
            configured => return configured.map(|()| index),
        }
    }
    Err(io::Error::other("no loop device stays free"))
}

pub(super) fn adopt(spec: &DeviceSpec, link: &Arc<Link>) -> io::Result<()> {
    let lost = "the attach service and the process that holds its FUSE connection were both killed";
    let holder = Holder::find(spec.id)?.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, lost))?;
    let (connection, journal) = holder.files()?;
    serve(spec, Queue::new(spec.id, connection, Journal::open(journal)?, holder), link, Vec::new())
}

pub(super) fn exists(device: &Device) -> bool {
    device_node::attribute_may_contain(&device.disk(), "loop/backing_file", &backend_name(device.id))
}

pub(super) fn remove(device: &Device) -> io::Result<()> {
    // Without the holder, IO on a device that is still open fails even after this process has exited.
    stop_holder(device.id);
    if !exists(device) {
        return Ok(());
    }
    let file = File::open(device_node::ensure("block", &device.disk())?);
    // Check again: an open loop device cannot be given to another user.
    match file.and_then(|file| if exists(device) { block_ioctls::clear_loop(&file) } else { Ok(()) }) {
        Err(error) if error.raw_os_error() == Some(libc::ENXIO) => Ok(()),
        outcome => outcome,
    }
}

pub(super) fn stop_holder(id: Uuid) {
    if let Ok(Some(holder)) = Holder::find(id) {
        holder.stop();
    }
}

fn serve(spec: &DeviceSpec, queue: Queue, link: &Arc<Link>, sockets: Vec<UnixStream>) -> io::Result<()> {
    let DeviceSpec { id, io_deadline, .. } = *spec;
    spawn_server(link, move |link| {
        let served = relay::serve(queue, LAYOUT, link, sockets, io_deadline);
        // Nothing answers the connection any more. Without the holder its IO fails instead of waiting.
        stop_holder(id);
        served
    })
}

fn open_control(name: &str) -> io::Result<File> {
    let node = device_node::ensure("misc", name).unwrap_or_else(|_| format!("/dev/{name}").into());
    OpenOptions::new().read(true).write(true).custom_flags(libc::O_NONBLOCK).open(node)
}

/// Mounts the file system and returns its root. The mount is in no namespace, so nobody can see it or block on it, and
/// it disappears with the loop device.
fn mount(connection: &File) -> io::Result<std::os::fd::OwnedFd> {
    let context = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
    let fd = connection.as_raw_fd().to_string();
    let max_read = protocol::MAX_IO_BYTES.to_string();
    let options = [("fd", &*fd), ("rootmode", "40000"), ("user_id", "0"), ("group_id", "0"), ("max_read", &max_read)];
    for (key, value) in options {
        fsconfig_set_string(&context, key, value)?;
    }
    // Otherwise `losetup` fails for users other than root. They cannot reach the file, which has no path.
    rustix::mount::fsconfig_set_flag(&context, "allow_other")?;
    fsconfig_create(&context)?;
    Ok(rustix::mount::fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::MOUNT_ATTR_NOATIME)?)
}
