//! The ioctls of block and loop devices that the drivers need (`linux/blkpg.h`, `linux/loop.h`).
#![allow(unsafe_code, reason = "the kernel boundary")]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

const BLKFLSBUF: u32 = 0x1261;
const BLKPG: u32 = 0x1269;
const BLKPG_ADD_PARTITION: i32 = 1;
const BLKPG_DEL_PARTITION: i32 = 2;
const BLKPG_RESIZE_PARTITION: i32 = 3;
const LOOP_CLR_FD: u32 = 0x4c01;
const LOOP_SET_STATUS64: u32 = 0x4c04;
const LOOP_GET_STATUS64: u32 = 0x4c05;
const LOOP_CONFIGURE: u32 = 0x4c0a;
const LOOP_CTL_GET_FREE: u32 = 0x4c82;
const LO_FLAGS_READ_ONLY: u32 = 1;
const LO_FLAGS_DIRECT_IO: u32 = 16;

#[repr(C)]
struct BlkpgArgument {
    operation: i32,
    flags: i32,
    length: i32,
    partition: *const BlkpgPartition,
}

#[repr(C)]
struct BlkpgPartition {
    start: u64,
    length: u64,
    number: i32,
    unused_names: [u8; 128],
}

/// `struct loop_info64`.
#[repr(C)]
#[derive(Default)]
struct LoopInfo {
    file_system_and_inode: [u64; 2],
    backing_device: u64,
    offset: u64,
    size_limit: u64,
    number_and_encryption: [u32; 3],
    flags: u32,
    names_and_keys: [u64; 22],
}

/// `struct loop_config`.
#[repr(C)]
#[derive(Default)]
struct LoopConfig {
    fd: u32,
    block_size: u32,
    info: LoopInfo,
    reserved: [u64; 8],
}

const _: () = assert!(size_of::<LoopInfo>() == 232 && size_of::<LoopConfig>() == 304);

/// Writes a block device's dirty pages and drops its clean ones. Unlike `fsync` it returns during a pause if none is
/// dirty.
pub(crate) fn write_back_dirty_pages(device: &File) -> io::Result<()> {
    without_argument(device, BLKFLSBUF).map(drop)
}

/// Resizes partition 1 of a disk, or adds it.
pub(super) fn set_partition(disk: &File, start: u64, length: u64) -> io::Result<()> {
    match change_partition(disk, BLKPG_RESIZE_PARTITION, start, length) {
        Err(error) if error.raw_os_error() == Some(libc::ENXIO) => {
            change_partition(disk, BLKPG_ADD_PARTITION, start, length)
        }
        outcome => outcome,
    }
}

pub(super) fn remove_partition(disk: &File) -> io::Result<()> {
    change_partition(disk, BLKPG_DEL_PARTITION, 0, 0)
}

/// Returns the number of a loop device that is free at this moment.
pub(super) fn free_loop_device(control: &File) -> io::Result<u32> {
    without_argument(control, LOOP_CTL_GET_FREE)
}

/// Backs a loop device with the first `size` bytes of `file`, bypassing the page cache.
pub(super) fn configure_loop(device: &File, file: &File, size: u64, read_only: bool) -> io::Result<()> {
    let flags = LO_FLAGS_DIRECT_IO | if read_only { LO_FLAGS_READ_ONLY } else { 0 };
    let info = LoopInfo { size_limit: size, flags, ..Default::default() };
    let config = LoopConfig { fd: file.as_raw_fd() as u32, block_size: super::SECTOR as u32, info, reserved: [0; 8] };
    // SAFETY: LOOP_CONFIGURE reads one `loop_config`.
    unsafe { ioctl(device, LOOP_CONFIGURE, &raw const config) }.map(drop)
}

pub(super) fn set_loop_size(device: &File, size: u64) -> io::Result<()> {
    // The kernel keeps the read-only and direct IO flags, whatever is passed.
    let info = LoopInfo { size_limit: size, ..Default::default() };
    // SAFETY: LOOP_SET_STATUS64 reads one `loop_info64`.
    unsafe { ioctl(device, LOOP_SET_STATUS64, &raw const info) }.map(drop)
}

/// Returns the number of the block device behind a loop device, or 0 if it is backed by a regular file.
pub(crate) fn loop_backing_device(device: &File) -> io::Result<u64> {
    let mut info = LoopInfo::default();
    // SAFETY: LOOP_GET_STATUS64 writes one `loop_info64`.
    unsafe { ioctl(device, LOOP_GET_STATUS64, &raw mut info) }?;
    Ok(info.backing_device)
}

/// Frees a loop device at its last close.
pub(super) fn clear_loop(device: &File) -> io::Result<()> {
    without_argument(device, LOOP_CLR_FD).map(drop)
}

fn change_partition(disk: &File, operation: i32, start: u64, length: u64) -> io::Result<()> {
    let partition = BlkpgPartition { start, length, number: 1, unused_names: [0; 128] };
    let length = size_of::<BlkpgPartition>() as i32;
    let argument = BlkpgArgument { operation, flags: 0, length, partition: &raw const partition };
    // SAFETY: BLKPG reads one `blkpg_ioctl_arg` and the `blkpg_partition` that it points to.
    unsafe { ioctl(disk, BLKPG, &raw const argument) }.map(drop)
}

fn without_argument(device: &File, request: u32) -> io::Result<u32> {
    // SAFETY: a null pointer gives the kernel no memory to access.
    unsafe { ioctl(device, request, std::ptr::null::<()>()) }
}

/// # Safety
/// `argument` must be what `request` expects, and writable if `request` writes it.
unsafe fn ioctl<T>(device: &File, request: u32, argument: *const T) -> io::Result<u32> {
    // SAFETY: the descriptor is open, and the caller vouches for the argument.
    let result = unsafe { libc::ioctl(device.as_raw_fd(), request as libc::Ioctl, argument) };
    u32::try_from(result).map_err(|_| io::Error::last_os_error())
}
