//! Blocking requests to an SDC over the socket in its data directory.

use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use pflex_common::attach::{SOCKET_FILE, encode, message_length};
use pflex_proto::pb::{
    AttachSocketReply, AttachSocketRequest, FindData, IdentifyClient, attach_socket_request::Request,
};
use prost::Message;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};

/// How long a query waits. A starting SDC accepts connections, but answers only once it has the cluster map.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// Long enough for a failover of the storage servers that answer.
const FIND_DATA_TIMEOUT: Duration = Duration::from_secs(30);
/// The send buffer to request, which the kernel caps at `net.core.wmem_max`. The default holds fewer than two writes of
/// 128 KiB, so that sender and SDC would wake each other for nearly every one.
const SEND_BUFFER: usize = 1 << 20;

/// Asks the SDC for its name and cluster.
///
/// # Errors
/// If the SDC is not running or does not answer.
pub fn identify(client_dir: &Path) -> io::Result<AttachSocketReply> {
    query(client_dir, Request::Identify(IdentifyClient {}))
}

/// Asks the SDC about a volume that is mapped to it.
///
/// # Errors
/// If the SDC is not running or does not answer.
pub fn lookup(client_dir: &Path, volume: &str) -> io::Result<AttachSocketReply> {
    query(client_dir, Request::Lookup(volume.to_owned()))
}

/// Asks the storage servers, through the SDC, how many bytes of a volume from `offset` hold no data.
///
/// # Errors
/// If the SDC is not running or does not answer.
pub fn find_data(client_dir: &Path, volume_id: u64, offset: u64) -> io::Result<AttachSocketReply> {
    Ok(call(client_dir, Request::FindData(FindData { volume_id, offset }), FIND_DATA_TIMEOUT, None)?.0)
}

pub(crate) fn query(client_dir: &Path, request: Request) -> io::Result<AttachSocketReply> {
    Ok(call(client_dir, request, QUERY_TIMEOUT, None)?.0)
}

/// Sends a request and returns the reply with the non-blocking connection. Gives up when `cancel` is readable.
pub(crate) fn call(
    client_dir: &Path,
    request: Request,
    timeout: Duration,
    cancel: Option<BorrowedFd<'_>>,
) -> io::Result<(AttachSocketReply, UnixStream)> {
    let until = Instant::now() + timeout;
    // Non-blocking, because a blocking connect waits without limit while the backlog of a frozen SDC is full.
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    rustix::net::sockopt::set_socket_send_buffer_size(&socket, SEND_BUFFER)?;
    // Not through a symbolic link, by which the SDC's user could make root write to any socket.
    let file = rustix::fs::open(
        client_dir.join(SOCKET_FILE),
        OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC,
        Mode::empty(),
    )?;
    rustix::net::connect(&socket, &SocketAddrUnix::new(format!("/proc/self/fd/{}", file.as_raw_fd()))?)?;
    let mut stream = UnixStream::from(socket);
    // A request always fits the buffer of a new socket.
    stream.write_all(&encode(&AttachSocketRequest { request: Some(request) }))?;
    let mut prefix = [0; 4];
    read_exact(&stream, &mut prefix, until, cancel)?;
    let mut body = vec![0; message_length(prefix)?];
    read_exact(&stream, &mut body, until, cancel)?;
    Ok((AttachSocketReply::decode(body.as_slice())?, stream))
}

/// Describes a failed call for a user.
pub(crate) fn describe_failure(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => "is not running".to_owned(),
        io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock => "does not answer".to_owned(),
        _ => format!("does not answer ({error})"),
    }
}

/// Waits until one of `fds` is ready, a signal arrives or `timeout` has passed.
pub(crate) fn wait(fds: &mut [PollFd<'_>], timeout: Duration) -> io::Result<()> {
    match rustix::event::poll(fds, Timespec::try_from(timeout).ok().as_ref()) {
        Ok(_) | Err(Errno::INTR) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

fn read_exact(
    mut stream: &UnixStream,
    mut buffer: &mut [u8],
    until: Instant,
    cancel: Option<BorrowedFd<'_>>,
) -> io::Result<()> {
    while !buffer.is_empty() {
        match stream.read(buffer) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(read) => buffer = &mut buffer[read..],
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                let left = until.checked_duration_since(Instant::now()).ok_or(io::ErrorKind::TimedOut)?;
                let mut fds = vec![PollFd::new(stream, PollFlags::IN)];
                fds.extend(cancel.map(|cancel| PollFd::from_borrowed_fd(cancel, PollFlags::IN)));
                wait(&mut fds, left)?;
                if fds.get(1).is_some_and(|cancel| !cancel.revents().is_empty()) {
                    return Err(io::ErrorKind::Interrupted.into());
                }
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_symbolic_link_in_place_of_the_socket_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let other = std::os::unix::net::UnixListener::bind(dir.path().join("other")).unwrap();
        other.set_nonblocking(true).unwrap();
        std::os::unix::fs::symlink("other", dir.path().join(SOCKET_FILE)).unwrap();
        assert!(identify(dir.path()).is_err() && other.accept().is_err());
    }
}
