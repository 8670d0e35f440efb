//! The kernel's NBD driver. The kernel holds the connections to the SDC; this process only replaces them.
//!
//! The kernel resends a request that was lost with its connection only when the request times out. The timeout is
//! therefore as short as it can be. A slow request is resent too, and the SDC then continues the first attempt.

mod netlink;

use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pflex_common::attach::{MAX_CONNECTIONS, PADDED_DISK_BYTES};
use rustix::event::{PollFd, PollFlags};

use self::netlink::{Attributes, Family};
use super::{Device, DeviceSpec, Driver, SECTOR, backend_name, block_ioctls, load_module, spawn_server};
use crate::{
    device_node,
    link::{Link, RETRY_INTERVAL},
    lock,
    sdc_socket::wait,
};

// From `linux/nbd-netlink.h`.
const CMD_CONNECT: u8 = 1;
const CMD_DISCONNECT: u8 = 2;
const CMD_RECONFIGURE: u8 = 3;
const ATTR_INDEX: u16 = 1;
const ATTR_SIZE_BYTES: u16 = 2;
const ATTR_BLOCK_SIZE_BYTES: u16 = 3;
const ATTR_TIMEOUT: u16 = 4;
const ATTR_SERVER_FLAGS: u16 = 5;
const ATTR_SOCKETS: u16 = 7;
const ATTR_DEAD_CONN_TIMEOUT: u16 = 8;
const ATTR_BACKEND_IDENTIFIER: u16 = 10;
const SOCK_ITEM: u16 = 1;
const SOCK_FD: u16 = 1;

/// NBD's transmission flags HAS_FLAGS and CAN_MULTI_CONN.
const FLAGS: u64 = 1 | 1 << 8;
const FLAG_READ_ONLY: u64 = 1 << 1;
/// SEND_FLUSH, SEND_FUA, SEND_TRIM and SEND_WRITE_ZEROES.
const FLAGS_WRITABLE: u64 = 1 << 2 | 1 << 3 | 1 << 5 | 1 << 6;
const REQUEST_TIMEOUT_S: u64 = 1;
/// How long requests wait for a connection without a deadline. The kernel has no value for "indefinitely".
const TEN_YEARS_S: u64 = 10 * 365 * 24 * 3600;

/// Held while a device number is taken or given up, so that a removal cannot hit the number's next user.
static NUMBERS: Mutex<()> = Mutex::new(());

pub(super) fn probe() -> io::Result<()> {
    let family = Family::resolve("nbd").or_else(|_| {
        load_module("nbd");
        Family::resolve("nbd")
    });
    match family {
        Ok(family) if family.max_attribute >= ATTR_BACKEND_IDENTIFIER.into() => Ok(()),
        Ok(_) => Err(io::Error::other("it needs Linux 5.14 or later")),
        Err(_) => Err(io::Error::other("no module nbd, or this is not the host's network namespace")),
    }
}

pub(super) fn create(spec: &DeviceSpec, link: &Arc<Link>, sockets: Vec<UnixStream>) -> io::Result<u32> {
    let flags = FLAGS | if spec.read_only { FLAG_READ_ONLY } else { FLAGS_WRITABLE };
    let wait_s = spec.io_deadline.map_or(TEN_YEARS_S, |deadline| deadline.as_secs().clamp(1, TEN_YEARS_S));
    let attributes = Attributes::default()
        .with(ATTR_SIZE_BYTES, &PADDED_DISK_BYTES.to_ne_bytes())
        .with(ATTR_BLOCK_SIZE_BYTES, &SECTOR.to_ne_bytes())
        .with(ATTR_SERVER_FLAGS, &flags.to_ne_bytes())
        .with(ATTR_TIMEOUT, &REQUEST_TIMEOUT_S.to_ne_bytes())
        .with(ATTR_DEAD_CONN_TIMEOUT, &wait_s.to_ne_bytes())
        .with_string(ATTR_BACKEND_IDENTIFIER, &backend_name(spec.id))
        .with_nested(ATTR_SOCKETS, &socket_list(&sockets));
    let reply = {
        let _numbers = lock(&NUMBERS);
        Family::resolve("nbd")?.call(CMD_CONNECT, &attributes)?
    };
    let index = reply.u32(ATTR_INDEX).ok_or_else(|| io::Error::other("the kernel named no device"))?;
    let device = Device { driver: Driver::Nbd, index, id: spec.id };
    spawn_server(link, move |link| supervise(&device, link, sockets))?;
    // The default is 128 KiB. A whole chunk, which a coded pool codes at once, still fits the memory that the SDC
    // reserves for each connection.
    device_node::set_attribute(&device.disk(), "queue/max_sectors_kb", "1024");
    // While IO is slow, the data of every request in flight is sent again each second. The default is 128 per queue.
    device_node::set_attribute(&device.disk(), "queue/nr_requests", "32");
    Ok(index)
}

pub(super) fn adopt(device: &Device, link: &Arc<Link>) -> io::Result<()> {
    // This process cannot see whether the old connections are alive, so it replaces them.
    let device = *device;
    spawn_server(link, move |link| supervise(&device, link, Vec::new()))
}

pub(super) fn exists(device: &Device) -> bool {
    device_node::attribute_may_contain(&device.disk(), "backend", &backend_name(device.id))
}

pub(super) fn remove(device: &Device) -> io::Result<()> {
    let _numbers = lock(&NUMBERS);
    if !exists(device) {
        return Ok(());
    }
    Family::resolve("nbd")?
        .call(CMD_DISCONNECT, &Attributes::default().with(ATTR_INDEX, &device.index.to_ne_bytes()))?;
    // This fails while the partition is open. The kernel then drops it when the disk is next opened.
    let disk = device_node::ensure("block", &device.disk()).and_then(std::fs::File::open);
    let _ = disk.and_then(|disk| block_ioctls::remove_partition(&disk));
    Ok(())
}

/// Replaces all connections whenever one ends, until the link fails. `sockets` are copies of the kernel's.
fn supervise(device: &Device, link: &Link, mut sockets: Vec<UnixStream>) -> io::Result<()> {
    loop {
        while !sockets.is_empty() && !has_ended(&sockets, link, Duration::from_secs(3600))? {}
        if link.has_failed() {
            // Here and not only in the service, whose change may be waiting for this device's IO.
            return remove(device);
        }
        for socket in sockets.drain(..) {
            let _already_closed = socket.shutdown(std::net::Shutdown::Both);
        }
        match link.connect(MAX_CONNECTIONS) {
            Some(connected) => sockets = connected,
            None => drop(has_ended(&[], link, RETRY_INTERVAL)?),
        }
        hand_over(device, link, &sockets)?;
    }
}

/// Gives new connections to the kernel. It silently ignores one unless it has already noticed that an old one ended.
fn hand_over(device: &Device, link: &Link, mut sockets: &[UnixStream]) -> io::Result<()> {
    while !sockets.is_empty() {
        let attributes = Attributes::default()
            .with(ATTR_INDEX, &device.index.to_ne_bytes())
            .with_string(ATTR_BACKEND_IDENTIFIER, &backend_name(device.id))
            .with_nested(ATTR_SOCKETS, &socket_list(sockets));
        match Family::resolve("nbd").and_then(|family| family.call(CMD_RECONFIGURE, &attributes)) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                link.fail("another program disconnected the device".to_owned());
            }
            Err(error) => tracing::warn!(device = device.disk(), %error, "cannot reconnect the device; retrying"),
            Ok(_) => {}
        }
        // The kernel sets a send timeout on each socket that it takes, in order.
        let taken = sockets.iter().take_while(|socket| matches!(socket.write_timeout(), Ok(Some(_)))).count();
        sockets = &sockets[taken..];
        if !sockets.is_empty() && has_ended(sockets, link, RETRY_INTERVAL / 4)? {
            break;
        }
    }
    Ok(())
}

/// Waits up to `timeout` for a connection to end or the link to fail, and returns whether that happened.
fn has_ended(sockets: &[UnixStream], link: &Link, timeout: Duration) -> io::Result<bool> {
    let mut fds: Vec<_> = sockets.iter().map(|socket| PollFd::new(socket, PollFlags::RDHUP)).collect();
    fds.push(PollFd::from_borrowed_fd(link.failed_fd(), PollFlags::IN));
    wait(&mut fds, timeout)?;
    Ok(fds.iter().any(|fd| !fd.revents().is_empty()))
}

fn socket_list(sockets: &[UnixStream]) -> Attributes {
    sockets.iter().fold(Attributes::default(), |list, socket| {
        list.with_nested(SOCK_ITEM, &Attributes::default().with(SOCK_FD, &socket.as_raw_fd().to_ne_bytes()))
    })
}
