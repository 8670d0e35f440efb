//! Passes the requests of a ublk or FUSE device to the SDC, and sends them again after a reconnect.
//!
//! Each queue of the device has its own connection, so that several threads of the SDC serve it. The connections are
//! one group and are replaced together: no request is sent again while its first copy could still execute. They share
//! one handle on the volume in the SDC, so a flush on any of them covers the writes of all.
//!
//! The data of a request stays with the kernel (or in the FUSE journal) until the request is completed, so two buffers
//! per queue suffice. They are allocated once: this thread writes back dirty pages, and must not need memory for it.

mod connection;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use pflex_common::attach::MAX_CONNECTIONS;
use rustix::event::{PollFd, PollFlags};
use rustix::io::Errno;

use self::connection::{Buffers, Reply};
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

/// A request of the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "a range in bytes, and the block layer's flag")]
pub struct Request {
    /// Unique among the requests in flight, in all queues.
    pub tag: usize,
    pub operation: Operation,
    pub offset: u64,
    pub length: u32,
    pub fua: bool,
}

/// The kernel's side of a device.
pub trait KernelQueue {
    /// A descriptor that is readable when there is something to fetch; `None` while the queue is full.
    fn fd(&self) -> Option<BorrowedFd<'_>>;
    /// Passes on the new requests without blocking. Returns `false` once the device has been removed.
    fn fetch(&mut self, each: impl FnMut(Request)) -> io::Result<bool>;
    /// Copies data of a write, from its byte `at`.
    fn copy_data(&mut self, request: &Request, at: usize, into: &mut [u8]) -> io::Result<()>;
    /// Stores data of a read, from its byte `at`. Only for a read that is longer than the caller's buffer.
    fn fill(&mut self, _request: &Request, _at: usize, _data: &[u8]) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
    /// Completes a request, with the remaining data if it is a read. May take effect only at the next `fetch`.
    fn complete(&mut self, request: &Request, outcome: Result<&[u8], Errno>) -> io::Result<()>;
    /// Called about once a second.
    fn maintain(&mut self) {}
}

/// The queues of a device. Queue `n` has the tags from `n * depth` on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Layout {
    /// At most [`MAX_CONNECTIONS`].
    pub(super) queues: usize,
    pub(super) depth: usize,
    /// The data that each buffer holds.
    pub(super) buffer_bytes: usize,
}

/// A request that has not been completed.
#[derive(Clone, Copy, Debug)]
struct Pending {
    request: Request,
    since: Instant,
    /// Whether all of it has been given to the current connection.
    is_sent: bool,
}

/// The traffic of one queue.
struct Lane {
    buffers: Buffers,
    /// The tags of its pending requests that have not been sent, oldest first.
    unsent: VecDeque<usize>,
    /// The number of its pending requests.
    requests: usize,
    /// Whether its socket ended the last sleep. An idle lane costs no system call otherwise.
    is_signalled: bool,
}

struct Relay<'a, Q> {
    queue: Q,
    depth: usize,
    link: &'a Link,
    /// One for each lane, or none.
    sockets: Vec<UnixStream>,
    lanes: Vec<Lane>,
    /// Indexed by tag.
    pending: Vec<Option<Pending>>,
}

/// Serves a device until it is removed. Once the link has failed, every request fails.
pub(super) fn serve(
    queue: impl KernelQueue,
    Layout { queues, depth, buffer_bytes }: Layout,
    link: &Link,
    mut sockets: Vec<UnixStream>,
    io_deadline: Option<Duration>,
) -> io::Result<()> {
    if sockets.len() != queues {
        sockets.clear();
    }
    let lane = |_| Lane {
        buffers: Buffers::new(depth, buffer_bytes),
        unsent: VecDeque::with_capacity(depth),
        requests: 0,
        is_signalled: false,
    };
    let lanes = (0..queues).map(lane).collect();
    let pending = vec![None; queues * depth];
    let mut relay = Relay { queue, depth, link, sockets, lanes, pending };
    let mut connect_at = Instant::now();
    let mut tick_at = Instant::now();
    loop {
        let now = Instant::now();
        if !relay.fetch(now)? {
            return Ok(());
        }
        let mut progress = false;
        if link.has_failed() {
            progress = relay.fail_where(|_| true)?;
        } else if !relay.sockets.is_empty() {
            for nth in 0..queues {
                progress |= relay.exchange(nth)?;
            }
        } else if now >= connect_at {
            relay.sockets = link.connect(queues).unwrap_or_default();
            connect_at = Instant::now() + RETRY_INTERVAL;
            progress = true;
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
            let is_connecting = relay.sockets.is_empty() && !link.has_failed();
            let until = if is_connecting { connect_at.min(tick_at) } else { tick_at };
            relay.sleep(until.saturating_duration_since(now))?;
        }
    }
}

impl<Q: KernelQueue> Relay<'_, Q> {
    fn fetch(&mut self, now: Instant) -> io::Result<bool> {
        self.queue.fetch(|request| {
            self.pending[request.tag] = Some(Pending { request, since: now, is_sent: false });
            self.lanes[request.tag / self.depth].add(request.tag);
        })
    }

    /// Sends and receives what one lane's socket takes without blocking. Returns whether anything happened.
    fn exchange(&mut self, nth: usize) -> io::Result<bool> {
        let (Some(socket), lane) = (self.sockets.get(nth), &mut self.lanes[nth]) else { return Ok(false) };
        if !std::mem::take(&mut lane.is_signalled) && lane.requests == 0 {
            return Ok(false);
        }
        while let Some(pending) = lane.unsent.front().and_then(|tag| self.pending[*tag].as_mut()) {
            let Some(room) = lane.buffers.push(&pending.request) else { break };
            if !room.data.is_empty() {
                self.queue.copy_data(&pending.request, room.at, room.data)?;
            }
            if room.is_last {
                pending.is_sent = true;
                lane.unsent.pop_front();
            }
        }
        let Ok(progress) = lane.buffers.transfer(socket) else {
            self.disconnect();
            return Ok(true);
        };
        loop {
            let sent = |tag: usize| {
                let pending = self.pending.get(tag).copied()??;
                (pending.is_sent && tag / self.depth == nth).then_some(pending.request)
            };
            match lane.buffers.next_reply(sent) {
                Ok(None) => return Ok(progress),
                Ok(Some((request, Reply::Piece(at, data)))) => self.queue.fill(&request, at, data)?,
                Ok(Some((request, Reply::End(outcome)))) => {
                    self.pending[request.tag] = None;
                    lane.requests -= 1;
                    self.queue.complete(&request, outcome)?;
                }
                Err(_must_reconnect) => {
                    self.disconnect();
                    return Ok(true);
                }
            }
        }
    }

    /// Closes all connections. All pending requests will be sent on the next ones.
    fn disconnect(&mut self) {
        self.sockets.clear();
        for lane in &mut self.lanes {
            lane.buffers.clear();
            lane.unsent.clear();
            lane.requests = 0;
        }
        for pending in self.pending.iter_mut().flatten() {
            pending.is_sent = false;
            self.lanes[pending.request.tag / self.depth].add(pending.request.tag);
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

    fn sleep(&mut self, timeout: Duration) -> io::Result<()> {
        // An array instead of a vector, to avoid an allocation. A missing descriptor waits for no event.
        let mut fds: [_; 2 + MAX_CONNECTIONS] =
            std::array::from_fn(|_| PollFd::from_borrowed_fd(self.link.failed_fd(), PollFlags::empty()));
        if let Some(fd) = self.queue.fd() {
            fds[0] = PollFd::from_borrowed_fd(fd, PollFlags::IN);
        }
        if !self.link.has_failed() {
            fds[1] = PollFd::from_borrowed_fd(self.link.failed_fd(), PollFlags::IN);
        }
        for ((fd, socket), lane) in fds[2..].iter_mut().zip(&self.sockets).zip(&self.lanes) {
            let wanted = if lane.buffers.has_output() { PollFlags::IN | PollFlags::OUT } else { PollFlags::IN };
            *fd = PollFd::new(socket, wanted);
        }
        wait(&mut fds[..2 + self.sockets.len()], timeout)?;
        for (fd, lane) in fds[2..].iter().zip(&mut self.lanes) {
            lane.is_signalled = !fd.revents().is_empty();
        }
        Ok(())
    }
}

impl Lane {
    fn add(&mut self, tag: usize) {
        self.unsent.push_back(tag);
        self.requests += 1;
    }
}
