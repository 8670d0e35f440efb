//! The connections that a device opened together. They also end together.
//!
//! When the kernel's NBD driver times a request out, it shuts that socket down and resends the request on another one
//! at once. The first copy may still be unread, and could later overwrite a newer write. Two rules prevent that:
//! - Bytes that are read after any socket of the group was hung up are never used. So no resent request runs in the
//!   group of its first copy.
//! - The next group starts only when [`ConnectionGroup::closed`] has returned. So every first copy that was read in
//!   time has by then taken its place among overlapping writes, or has been discarded.

use std::io::{self, IoSlice};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::sync::{Arc, PoisonError, RwLock};
use std::task::{Context, Poll, ready};

use pflex_common::attach::MAX_CONNECTIONS;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The half of a connection's socket that its group shares, to check it for a hang-up.
pub(super) type SharedSocket = Arc<OwnedWriteHalf>;

/// The connections of an attachment that were opened with one group number.
#[derive(Debug)]
pub(super) struct ConnectionGroup {
    number: u64,
    ended: CancellationToken,
    sockets: RwLock<Vec<SharedSocket>>,
    members: watch::Sender<Members>,
}

#[derive(Debug)]
struct Members {
    open: usize,
    /// The connections that have answered their last request at shutdown.
    drained: usize,
    last_change: Instant,
}

/// Why a connection cannot join a group.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum JoinError {
    #[error("this group of connections has ended; open a new one")]
    Ended,
    #[error("this group already has {MAX_CONNECTIONS} connections; open a new one")]
    Full,
}

/// A connection's place in its group. Dropping it ends the group, and must follow the drop of the connection's
/// requests.
#[derive(Debug)]
pub(super) struct Member {
    group: Arc<ConnectionGroup>,
    socket: SharedSocket,
}

impl ConnectionGroup {
    /// Creates an empty group, which also ends when `parent` is cancelled.
    pub(super) fn new(number: u64, parent: &CancellationToken) -> Arc<Self> {
        let members = watch::Sender::new(Members { open: 0, drained: 0, last_change: Instant::now() });
        Arc::new(Self { number, ended: parent.child_token(), sockets: RwLock::default(), members })
    }

    pub(super) const fn number(&self) -> u64 {
        self.number
    }

    pub(super) fn join(self: &Arc<Self>, socket: &SharedSocket) -> Result<Member, JoinError> {
        let mut sockets = self.sockets.write().unwrap_or_else(PoisonError::into_inner);
        if self.ended.is_cancelled() {
            return Err(JoinError::Ended);
        }
        if sockets.len() >= MAX_CONNECTIONS {
            return Err(JoinError::Full);
        }
        sockets.push(Arc::clone(socket));
        self.members.send_modify(|members| members.open += 1);
        Ok(Member { group: Arc::clone(self), socket: Arc::clone(socket) })
    }

    pub(super) fn end(&self) {
        self.ended.cancel();
    }

    /// Waits until all connections have dropped their requests.
    pub(super) async fn closed(&self) {
        let _ = self.members.subscribe().wait_for(|members| members.open == 0).await;
    }

    /// Returns when the last connection left, or `None` while there is one.
    pub(super) fn closed_at(&self) -> Option<Instant> {
        let members = self.members.borrow();
        (members.open == 0).then_some(members.last_change)
    }

    /// Fails if the group has ended or one of its sockets is hung up.
    fn check(&self) -> io::Result<()> {
        if any_hung_up(&self.sockets.read().unwrap_or_else(PoisonError::into_inner)) {
            self.end();
        }
        // This also covers a socket that has left the list, because a member ends the group before it leaves.
        if self.ended.is_cancelled() { Err(io::ErrorKind::ConnectionAborted.into()) } else { Ok(()) }
    }
}

impl Member {
    /// Returns the connection as a stream whose reads fail once any socket of the group is hung up.
    pub(super) const fn stream(&self, reader: OwnedReadHalf) -> MemberStream<'_> {
        MemberStream { member: self, reader, is_shut_down: false }
    }

    /// Waits until the group ends or this socket is hung up, even if it has unread bytes.
    pub(super) async fn ended(&self) {
        // Tokio reports a closed read side to waiters for priority data, which the socket is not registered for.
        self.group.ended.run_until_cancelled(self.socket.ready(Interest::PRIORITY)).await;
    }

    /// Waits at shutdown until the other connections have answered their running requests too.
    pub(super) async fn drain_group(&self) {
        self.group.members.send_modify(|members| members.drained += 1);
        let _ = self.group.members.subscribe().wait_for(|members| members.drained >= members.open).await;
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.group.end();
        let mut sockets = self.group.sockets.write().unwrap_or_else(PoisonError::into_inner);
        sockets.retain(|socket| !Arc::ptr_eq(socket, &self.socket));
        self.group
            .members
            .send_modify(|members| (members.open, members.last_change) = (members.open - 1, Instant::now()));
    }
}

/// Whether the peer has shut down or closed one of at most [`MAX_CONNECTIONS`] sockets. Asks the kernel, because the
/// runtime's readiness lags.
pub(super) fn any_hung_up(sockets: &[SharedSocket]) -> bool {
    let Some(last) = sockets.len().checked_sub(1) else { return false };
    let mut fds: [_; MAX_CONNECTIONS] = std::array::from_fn(|nth| {
        PollFd::from_borrowed_fd(OwnedWriteHalf::as_ref(&sockets[nth.min(last)]).as_fd(), PollFlags::RDHUP)
    });
    let fds = &mut fds[..=last];
    // An error counts as a hang-up, which only costs a reconnect.
    rustix::io::retry_on_intr(|| poll(fds, Some(&Timespec::default()))) != Ok(0)
}

/// See [`Member::stream`].
#[derive(Debug)]
pub(super) struct MemberStream<'a> {
    member: &'a Member,
    reader: OwnedReadHalf,
    is_shut_down: bool,
}

impl AsyncRead for MemberStream<'_> {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.is_shut_down {
            return Poll::Ready(Ok(()));
        }
        ready!(Pin::new(&mut self.reader).poll_read(context, buf))?;
        Poll::Ready(self.member.group.check())
    }
}

impl AsyncWrite for MemberStream<'_> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let socket = OwnedWriteHalf::as_ref(&self.member.socket);
        loop {
            ready!(socket.poll_write_ready(context))?;
            match socket.try_write_vectored(slices) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => return Poll::Ready(written),
            }
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// Leaves the socket open: the peer would answer an EOF with a hang-up, which would end the other connections
    /// before they have drained.
    fn poll_shutdown(mut self: Pin<&mut Self>, _context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.is_shut_down = true;
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::Shutdown;
    use std::os::unix::net::UnixStream;
    use std::time::Duration;

    use futures::FutureExt as _;
    use tokio::io::AsyncReadExt as _;

    use super::*;

    /// Returns a member of `group`, its reader and the device's end of the socket.
    fn connect(group: &Arc<ConnectionGroup>) -> (Member, OwnedReadHalf, UnixStream) {
        let (ours, device) = UnixStream::pair().unwrap();
        ours.set_nonblocking(true).unwrap();
        let (reader, socket) = tokio::net::UnixStream::from_std(ours).unwrap().into_split();
        (group.join(&Arc::new(socket)).unwrap(), reader, device)
    }

    #[tokio::test]
    async fn neither_copy_of_a_request_is_read_after_a_hang_up() {
        let group = ConnectionGroup::new(1, &CancellationToken::new());
        let (first, first_reader, mut timed_out) = connect(&group);
        let (second, second_reader, mut sibling) = connect(&group);
        let mut first = first.stream(first_reader);
        let mut second = second.stream(second_reader);
        sibling.write_all(&[1]).unwrap();
        assert_eq!(second.read_u8().await.unwrap(), 1);

        timed_out.write_all(&[2]).unwrap();
        timed_out.shutdown(Shutdown::Both).unwrap();
        sibling.write_all(&[2]).unwrap();
        assert!(second.read_u8().await.is_err(), "the resent copy would overtake the first");
        assert!(first.read_u8().await.is_err(), "the first copy is stale");
    }

    #[tokio::test]
    async fn a_hang_up_is_noticed_without_reading_and_the_group_closes_with_its_last_member() {
        let group = ConnectionGroup::new(1, &CancellationToken::new());
        let (first, reader, mut device) = connect(&group);
        let (second, _reader, _device) = connect(&group);
        device.write_all(&[1]).unwrap();
        reader.readable().await.unwrap();
        assert!(first.ended().now_or_never().is_none(), "unread bytes are no hang-up");
        device.shutdown(Shutdown::Both).unwrap();
        tokio::time::timeout(Duration::from_secs(60), first.ended()).await.unwrap();
        drop(first);
        assert!(second.ended().now_or_never().is_some());
        assert!(group.closed().now_or_never().is_none());
        drop(second);
        assert!(group.closed().now_or_never().is_some());
    }
}
