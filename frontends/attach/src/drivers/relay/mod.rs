//! Passes the requests of a ublk or FUSE device to the SDC, and sends them again after a reconnect.
//!
//! The data of a request stays with the kernel (or in the FUSE journal) until the request is completed, so two buffers
//! per device suffice. They are allocated once: this thread writes back dirty pages, and must not need memory for it.

mod connection;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;

use self::connection::Buffers;
use crate::{
    link::{Link, RETRY_INTERVAL},
    sdc_socket::wait,
};

/// The longest sleep, so that deadlines and [`KernelQueue::maintain`] are on time.
const TICK: Duration = Duration::from_secs(1);
/// Added to the IO deadline here, because a working SDC enforces it itself and knows the cause.
const DEADLINE_SLACK: Duration = Duration::from_secs(1);

/// What the kernel asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the block layer's operations")]
pub enum Operation {
    Read,
    Write,
    Flush,
    Discard,
    WriteZeroes { keep_allocated: bool },
}

/// A request of the kernel. A read or write is at most [`KernelQueue::MAX_IO_BYTES`] long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "a range in bytes, and the block layer's flag")]
pub struct Request {
    /// Below [`KernelQueue::DEPTH`], and unique among the requests in flight.
    pub tag: usize,
    pub operation: Operation,
    pub offset: u64,
    pub length: u32,
    pub fua: bool,
}

/// The kernel's side of a device.
pub trait KernelQueue {
    /// The most requests in flight.
    const DEPTH: usize;
    /// The longest read or write.
    const MAX_IO_BYTES: usize;

    /// A descriptor that is readable when there is something to fetch; `None` while the queue is full.
    fn fd(&self) -> Option<BorrowedFd<'_>>;
    /// Passes on the new requests without blocking. Returns `false` once the device has been removed.
    fn fetch(&mut self, each: impl FnMut(Request)) -> io::Result<bool>;
    /// Copies the data of a write.
    fn copy_data(&mut self, request: &Request, into: &mut [u8]) -> io::Result<()>;
    /// Completes a request, with the data if it is a read. May take effect only at the next `fetch`.
    fn complete(&mut self, request: &Request, outcome: Result<&[u8], Errno>) -> io::Result<()>;
    /// Called about once a second.
    fn maintain(&mut self) {}
}

/// A request that has not been completed.
#[derive(Clone, Copy, Debug)]
struct Pending {
    request: Request,
    since: Instant,
    /// Whether it has been given to the current connection.
    is_sent: bool,
}

struct Relay<'a, Q> {
    queue: Q,
    link: &'a Link,
    socket: Option<UnixStream>,
    buffers: Buffers,
    /// Indexed by tag.
    pending: Vec<Option<Pending>>,
    /// The tags of the pending requests that have not been sent, oldest first.
    unsent: VecDeque<usize>,
}

/// Serves a device until it is removed. Once the link has failed, every request fails.
pub(super) fn serve<Q: KernelQueue>(
    queue: Q,
    link: &Link,
    socket: Option<UnixStream>,
    io_deadline: Option<Duration>,
) -> io::Result<()> {
    let (buffers, unsent) = (Buffers::new(Q::DEPTH, Q::MAX_IO_BYTES), VecDeque::with_capacity(Q::DEPTH));
    let mut relay = Relay { queue, link, socket, buffers, pending: vec![None; Q::DEPTH], unsent };
    let (mut connect_at, mut tick_at) = (Instant::now(), Instant::now());
    loop {
        let now = Instant::now();
        if !relay.fetch(now)? {
            return Ok(());
        }
        let mut progress = false;
        if link.has_failed() {
            progress = relay.fail_where(|_| true)?;
        } else if relay.socket.is_some() {
            progress = relay.exchange()?;
        } else if now >= connect_at {
            relay.socket = link.connect(1).and_then(|mut sockets| sockets.pop());
            (connect_at, progress) = (Instant::now() + RETRY_INTERVAL, true);
        }
        if now >= tick_at {
            tick_at = now + TICK;
            if !link.has_failed() {
                relay.queue.maintain();
            }
            if let Some(deadline) = io_deadline
                && relay.fail_where(|pending| now - pending.since > deadline + DEADLINE_SLACK)?
            {
                link.record_expired_io();
                progress = true;
            }
        }
        if !progress {
            let is_connecting = relay.socket.is_none() && !link.has_failed();
            let until = if is_connecting { connect_at.min(tick_at) } else { tick_at };
            relay.sleep(until.saturating_duration_since(now))?;
        }
    }
}

impl<Q: KernelQueue> Relay<'_, Q> {
    fn fetch(&mut self, now: Instant) -> io::Result<bool> {
        self.queue.fetch(|request| {
            self.pending[request.tag] = Some(Pending { request, since: now, is_sent: false });
            self.unsent.push_back(request.tag);
        })
    }

    /// Sends and receives what the socket takes without blocking. Returns whether anything happened.
    fn exchange(&mut self) -> io::Result<bool> {
        while let Some(pending) = self.unsent.front().and_then(|tag| self.pending[*tag].as_mut()) {
            let Some(data) = self.buffers.push(&pending.request) else { break };
            if !data.is_empty() {
                self.queue.copy_data(&pending.request, data)?;
            }
            pending.is_sent = true;
            self.unsent.pop_front();
        }
        let Some(Ok(progress)) = self.socket.as_ref().map(|socket| self.buffers.transfer(socket)) else {
            self.disconnect();
            return Ok(true);
        };
        loop {
            let sent = |tag: usize| self.pending.get(tag)?.filter(|pending| pending.is_sent).map(|sent| sent.request);
            match self.buffers.next_reply(sent) {
                Ok(None) => return Ok(progress),
                Ok(Some((request, outcome))) => {
                    self.pending[request.tag] = None;
                    self.queue.complete(&request, outcome)?;
                }
                Err(_must_reconnect) => {
                    self.disconnect();
                    return Ok(true);
                }
            }
        }
    }

    /// Closes the connection. All pending requests will be sent on the next one.
    fn disconnect(&mut self) {
        self.socket = None;
        self.buffers.clear();
        self.unsent.clear();
        for pending in self.pending.iter_mut().flatten() {
            pending.is_sent = false;
            self.unsent.push_back(pending.request.tag);
        }
    }

    /// Fails the pending requests that match. Returns whether there were any.
    fn fail_where(&mut self, matches: impl Fn(&Pending) -> bool) -> io::Result<bool> {
        let mut any = false;
        for slot in &mut self.pending {
            if let Some(pending) = slot.take_if(|pending| matches(pending)) {
                self.queue.complete(&pending.request, Err(Errno::IO))?;
                any = true;
            }
        }
        if any || self.link.has_failed() {
            // The kernel reuses the tags, so a late reply must not arrive.
            self.disconnect();
        }
        Ok(any)
    }

    fn sleep(&self, timeout: Duration) -> io::Result<()> {
        let wanted = if self.buffers.has_output() { PollFlags::IN | PollFlags::OUT } else { PollFlags::IN };
        let fds = [
            self.queue.fd().map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)),
            self.socket.as_ref().map(|socket| PollFd::new(socket, wanted)),
            (!self.link.has_failed()).then(|| PollFd::from_borrowed_fd(self.link.failed_fd(), PollFlags::IN)),
        ];
        // An array instead of a vector, to avoid an allocation. A missing descriptor waits for no event.
        let mut fds = fds.map(|fd| fd.unwrap_or(PollFd::from_borrowed_fd(self.link.failed_fd(), PollFlags::empty())));
        wait(&mut fds, timeout)
    }
}
