//! The commands of `/dev/ublk-control` (`linux/ublk_cmd.h`).
#![allow(unsafe_code, reason = "the kernel boundary")]

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::AsRawFd;
use std::sync::Mutex;

use io_uring::{IoUring, opcode::UringCmd80, squeue::Entry128, types::Fd};
use rustix::ioctl::opcode;

use super::shape::{CHUNK_BYTES, Shape};
use crate::{device_node, drivers::SECTOR, lock};

/// The size of `struct ublksrv_ctrl_cmd` is part of each command's number.
type Header = [u8; 32];
const GET_DEV_INFO: u32 = opcode::read::<Header>(b'u', 0x02);
const ADD_DEV: u32 = opcode::read_write::<Header>(b'u', 0x04);
const DEL_DEV: u32 = opcode::read_write::<Header>(b'u', 0x05);
const START_DEV: u32 = opcode::read_write::<Header>(b'u', 0x06);
const STOP_DEV: u32 = opcode::read_write::<Header>(b'u', 0x07);
const SET_PARAMS: u32 = opcode::read_write::<Header>(b'u', 0x08);
const START_USER_RECOVERY: u32 = opcode::read_write::<Header>(b'u', 0x10);
const END_USER_RECOVERY: u32 = opcode::read_write::<Header>(b'u', 0x11);
const GET_FEATURES: u32 = opcode::read::<Header>(b'u', 0x13);
const DEL_DEV_ASYNC: u32 = opcode::read::<Header>(b'u', 0x14);

const CMD_IOCTL_ENCODE: u64 = 1 << 6;
const USER_COPY: u64 = 1 << 7;
const STATE_DEAD: u16 = 0;
const PARAM_TYPE_BASIC: u32 = 1;
const PARAM_TYPE_DISCARD: u32 = 2;
const ATTR_READ_ONLY: u32 = 1;
/// VOLATILE_CACHE and FUA. Any volume may move to a writeback pool while it is attached.
const ATTRS_WRITE_CACHE: u32 = 1 << 2 | 1 << 3;
/// The largest discard or write-zeroes request: 128 MiB, which is quick even if the zeros are really written.
const MAX_ZERO_SECTORS: u32 = 1 << 18;

/// The optional features of the driver that a device uses.
#[derive(Clone, Copy)]
pub(super) struct Features(u64);

impl Features {
    /// With USER_RECOVERY and USER_RECOVERY_REISSUE. Needs Linux 6.5.
    pub(super) const RECOVERY: Self = Self(1 << 3 | 1 << 4 | CMD_IOCTL_ENCODE | USER_COPY);

    pub(super) const fn has_user_copy(self) -> bool {
        self.0 & USER_COPY != 0
    }

    /// Old kernels know a command only by its number, without an ioctl's type and size.
    pub(super) const fn encode(self, command: u32) -> u32 {
        if self.0 & CMD_IOCTL_ENCODE == 0 { command & 0xff } else { command }
    }
}

/// `struct ublksrv_ctrl_dev_info`.
#[repr(C)]
#[derive(Default)]
pub(super) struct DeviceInfo {
    queues: u16,
    depth: u16,
    state: u16,
    padding: u16,
    max_io_bytes: u32,
    index: u32,
    pid_and_padding: [u32; 2],
    features: u64,
    /// `ublksrv_flags`, which the kernel only stores.
    pub(super) cookie: u64,
    owner_and_reserved: [u64; 3],
}

/// The start of `struct ublk_params`: its header, `basic` and `discard`.
#[repr(C)]
#[derive(Default)]
struct Parameters {
    length: u32,
    types: u32,
    attributes: u32,
    logical_block_shift: u8,
    physical_block_shift: u8,
    optimal_io_shift: u8,
    minimum_io_shift: u8,
    max_sectors: u32,
    chunk_sectors: u32,
    sectors: u64,
    virtual_boundary_mask: u64,
    discard_alignment: u32,
    discard_granularity: u32,
    max_discard_sectors: u32,
    max_write_zeroes_sectors: u32,
    max_discard_segments: u16,
    reserved: [u16; 3],
}

const _: () = assert!(size_of::<DeviceInfo>() == 64 && size_of::<Parameters>() == 64);

/// Structures for which any bytes that the kernel writes are valid.
trait Plain: Default {}
impl Plain for DeviceInfo {}
impl Plain for Parameters {}
impl Plain for u64 {}
impl Plain for () {}

/// The control device. Each command blocks until it is done.
pub(super) struct Control {
    file: File,
    ring: IoUring<Entry128>,
    pub(super) features: Features,
}

impl DeviceInfo {
    pub(super) const fn has_disk(&self) -> bool {
        self.state != STATE_DEAD
    }

    pub(super) fn shape(&self) -> io::Result<Shape> {
        Shape::reported(self.queues, self.depth, self.max_io_bytes)
    }
}

impl Control {
    pub(super) fn open() -> io::Result<Self> {
        let file = OpenOptions::new().read(true).write(true).open(device_node::ensure("misc", "ublk-control")?)?;
        Ok(Self { file, ring: IoUring::builder().build(2)?, features: Features::RECOVERY })
    }

    /// Opens the control device for a device without recovery, which works since Linux 6.0.
    pub(super) fn open_basic() -> io::Result<Self> {
        let mut control = Self::open()?;
        control.features = Features(control.kernel_features() & (CMD_IOCTL_ENCODE | USER_COPY));
        Ok(control)
    }

    /// Runs a command that never blocks on a ring that is kept, because creating one is slow.
    pub(super) fn with_shared<T>(command: impl FnOnce(&mut Self) -> io::Result<T>) -> io::Result<T> {
        static SHARED: Mutex<Option<Control>> = Mutex::new(None);
        let mut shared = lock(&SHARED);
        let control = shared.take().map_or_else(Self::open, Ok)?;
        command(shared.insert(control))
    }

    pub(super) fn has_required_features(&mut self) -> bool {
        self.kernel_features() & self.features.0 == self.features.0
    }

    /// Returns no features before Linux 6.5, which lacks the command.
    fn kernel_features(&mut self) -> u64 {
        let mut features = 0_u64;
        self.run(GET_FEATURES, u32::MAX, &mut features).map_or(0, |()| features)
    }

    /// Adds a device, and returns its number and shape. The kernel gives it at most one queue for each processor.
    pub(super) fn add(&mut self, cookie: u64, wanted: Shape) -> io::Result<(u32, Shape)> {
        let mut info = DeviceInfo {
            queues: wanted.queues as u16,
            depth: wanted.depth as u16,
            max_io_bytes: wanted.max_io_bytes as u32,
            index: u32::MAX,
            features: self.features.0,
            cookie,
            ..Default::default()
        };
        self.run(ADD_DEV, u32::MAX, &mut info)?;
        Ok((info.index, info.shape()?))
    }

    pub(super) fn info(&mut self, index: u32) -> io::Result<DeviceInfo> {
        let mut info = DeviceInfo::default();
        self.run(GET_DEV_INFO, index, &mut info)?;
        Ok(info)
    }

    pub(super) fn set_parameters(&mut self, index: u32, shape: Shape, size: u64, read_only: bool) -> io::Result<()> {
        let mut parameters = Parameters {
            length: size_of::<Parameters>() as u32,
            types: PARAM_TYPE_BASIC | if read_only { 0 } else { PARAM_TYPE_DISCARD },
            attributes: if read_only { ATTR_READ_ONLY } else { ATTRS_WRITE_CACHE },
            logical_block_shift: SECTOR.ilog2() as u8,
            physical_block_shift: 12,
            optimal_io_shift: shape.max_io_bytes.ilog2() as u8,
            minimum_io_shift: 12,
            max_sectors: (shape.max_io_bytes as u64 / SECTOR) as u32,
            chunk_sectors: (CHUNK_BYTES as u64 / SECTOR) as u32,
            sectors: size / SECTOR,
            discard_granularity: 4096,
            max_discard_sectors: MAX_ZERO_SECTORS,
            max_write_zeroes_sectors: MAX_ZERO_SECTORS,
            max_discard_segments: 1,
            ..Default::default()
        };
        self.run(SET_PARAMS, index, &mut parameters)
    }

    /// Creates the disk, once the queues are open.
    pub(super) fn start(&mut self, index: u32) -> io::Result<()> {
        self.run(START_DEV, index, &mut ())
    }

    pub(super) fn start_recovery(&mut self, index: u32) -> io::Result<()> {
        self.run(START_USER_RECOVERY, index, &mut ())
    }

    pub(super) fn end_recovery(&mut self, index: u32) -> io::Result<()> {
        self.run(END_USER_RECOVERY, index, &mut ())
    }

    /// Removes a device without waiting until it is closed.
    pub(super) fn delete(mut self, index: u32) -> io::Result<()> {
        self.run(STOP_DEV, index, &mut ())?;
        if self.run(DEL_DEV_ASYNC, index, &mut ()).is_err() {
            // Linux before 6.9 has only the command that waits.
            std::thread::Builder::new().spawn(move || drop(self.run(DEL_DEV, index, &mut ())))?;
        }
        Ok(())
    }

    /// Removes a device, whose queues must be served until its IO has drained, and waits until it is closed.
    pub(super) fn delete_and_wait(mut self, index: u32) -> io::Result<()> {
        self.run(STOP_DEV, index, &mut ())?;
        self.run(DEL_DEV, index, &mut ())
    }

    fn run<T: Plain>(&mut self, command: u32, index: u32, argument: &mut T) -> io::Result<()> {
        let address = if size_of::<T>() == 0 { 0 } else { std::ptr::from_mut(argument).expose_provenance() as u64 };
        let mut header = [0; 80];
        header[0..4].copy_from_slice(&index.to_ne_bytes());
        header[4..6].copy_from_slice(&u16::MAX.to_ne_bytes());
        header[6..8].copy_from_slice(&(size_of::<T>() as u16).to_ne_bytes());
        header[8..16].copy_from_slice(&address.to_ne_bytes());
        // START_DEV and END_USER_RECOVERY take the server's pid; the others ignore it.
        header[16..24].copy_from_slice(&u64::from(std::process::id()).to_ne_bytes());
        let entry = UringCmd80::new(Fd(self.file.as_raw_fd()), self.features.encode(command)).cmd(header).build();
        // SAFETY: the kernel accesses at most `argument`, which is borrowed until the command has completed.
        unsafe { self.ring.submission().push(&entry) }.map_err(io::Error::other)?;
        loop {
            // Returning on an error here would let the kernel write to `argument` after its borrow has ended.
            if self.ring.submit_and_wait(1).is_err() {
                std::thread::sleep(std::time::Duration::from_millis(1));
            }
            match self.ring.completion().next().map(|completion| completion.result()) {
                Some(0..) => return Ok(()),
                Some(error) => return Err(io::Error::from_raw_os_error(-error)),
                None => {}
            }
        }
    }
}
