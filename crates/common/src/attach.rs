//! What the SDC, the attach service and their users share: the socket between the two processes, whose messages are in
//! `proto/pflex/attach_socket.proto`, and the names of drivers and states.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

use pflex_proto::ids::VolumeId;
use pflex_proto::pb::{AttachDriver, AttachmentState};
use prost::Message;

/// The SDC's socket for attached devices, in its data directory. The directory's permissions control access.
pub const SOCKET_FILE: &str = "attach.sock";
/// The most volumes that one host can attach.
pub const MAX_ATTACHMENTS: usize = 4096;
/// The most connections of one attachment.
pub const MAX_CONNECTIONS: usize = 4;
/// The size of a disk whose only partition is the volume: 2 PiB, twice the largest volume.
pub const PADDED_DISK_BYTES: u64 = 1 << 51;
/// The largest request or reply on the socket. Both hold only a few names.
const MAX_MESSAGE_BYTES: usize = 16 << 10;

/// Returns the file in which an SDC records that a volume is attached.
pub fn sdc_record_file(data_dir: &Path, volume: VolumeId) -> PathBuf {
    data_dir.join(format!("attachment-{}.json", volume.0))
}

/// Calls `bind_or_connect` with a short name for the socket `file` in `dir`, because the address of a unix socket is
/// limited to 107 bytes.
///
/// # Errors
/// If `dir` cannot be opened, or the call fails.
pub fn with_socket_path<T>(
    dir: &Path,
    file: &str,
    bind_or_connect: impl FnOnce(PathBuf) -> io::Result<T>,
) -> io::Result<T> {
    let dir = File::open(dir)?;
    bind_or_connect(format!("/proc/self/fd/{}/{file}", dir.as_raw_fd()).into())
}

/// Encodes a request or reply: its length as a big-endian `u32`, then the message.
pub fn encode(message: &impl Message) -> Vec<u8> {
    let body = message.encode_to_vec();
    [&(body.len() as u32).to_be_bytes()[..], &body].concat()
}

/// Returns the length of the message that follows `prefix`.
///
/// # Errors
/// If it exceeds the limit.
pub fn message_length(prefix: [u8; 4]) -> io::Result<usize> {
    match u32::from_be_bytes(prefix) as usize {
        length if length <= MAX_MESSAGE_BYTES => Ok(length),
        length => Err(io::Error::new(io::ErrorKind::InvalidData, format!("a message of {length} bytes is too long"))),
    }
}

/// Returns the driver's name in flags, tables and JSON.
pub const fn driver_label(driver: AttachDriver) -> &'static str {
    match driver {
        AttachDriver::Auto => "auto",
        AttachDriver::Ublk => "ublk",
        AttachDriver::Nbd => "nbd",
        AttachDriver::Fuse => "fuse",
        AttachDriver::Nvme => "nvme",
    }
}

/// Returns the state's name in tables and JSON.
pub const fn state_label(state: AttachmentState) -> &'static str {
    match state {
        AttachmentState::Unspecified => "unknown",
        AttachmentState::Active => "active",
        AttachmentState::Paused => "paused",
        AttachmentState::Failed => "failed",
    }
}
