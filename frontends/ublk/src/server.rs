//! The loop of one ublk queue.
//!
//! One thread fetches requests, runs the IO engine and commits results: the driver accepts a commit only from the
//! thread that fetched the tag. Each request is committed exactly once, and the thread never sleeps on a commit that
//! the kernel has not seen.

use std::{io, os::fd::AsRawFd};

use bytes::BufMut as _;
use pflex::{Completion, Volume};
use tokio::io::{Interest, unix::AsyncFd};

use crate::Descriptor;

/// The index of a request's slot in its ublk queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tag(pub u16);

/// A ublk request that the client library is working on.
#[derive(Debug)]
pub struct Pending {
    tag: Tag,
    /// The result to report to the ublk driver if the request succeeds.
    success: i32,
}

/// The kernel's side of a queue. Its file descriptor stays open for its lifetime, and becomes readable when events are
/// pending.
pub trait KernelQueue: AsRawFd {
    /// Submits the queued results to the ublk driver and returns all new requests, without blocking. Returns `None` if
    /// the device has stopped.
    fn exchange(&mut self) -> io::Result<Option<Vec<(Tag, Descriptor)>>>;

    /// Returns the data buffer of a ublk request slot, which userspace owns until it commits the request's result.
    fn buffer(&mut self, tag: Tag) -> &mut [u8];

    /// Queues the result of a ublk request for the kernel: a length or a negative errno.
    fn commit(&mut self, tag: Tag, result: i32) -> io::Result<()>;
}

/// Serves a queue until its device stops.
///
/// # Errors
/// When the queue itself fails. A request that fails is committed with its errno.
pub fn serve(queue: &mut impl KernelQueue, volume: &Volume<Pending>) -> io::Result<()> {
    let descriptor = queue.as_raw_fd();
    #[expect(
        deprecated,
        reason = "its unsafe successor asks that the descriptor stays open, and `queue` outlives `readiness`"
    )]
    let readiness = volume.block_on(async { AsyncFd::with_interest(descriptor, Interest::READABLE) })?;
    while let Some(requests) = queue.exchange()? {
        let mut has_commits = false;
        for (tag, descriptor) in requests {
            let submit = |(request, success)| volume.submit(request, Pending { tag, success }).map_err(logged_errno);
            if let Err(errno) = descriptor.translate(queue.buffer(tag)).and_then(submit) {
                queue.commit(tag, -errno)?;
                has_commits = true;
            }
        }
        if has_commits {
            continue;
        }
        let completions = volume.block_on(async {
            tokio::select! {
                biased;
                completions = volume.completions(1, usize::MAX) => io::Result::Ok(completions),
                ready = readiness.readable() => {
                    // Clear the descriptor's readiness before the next exchange with the driver, so that later events
                    // wake this thread again.
                    ready?.clear_ready();
                    Ok(Vec::new())
                }
            }
        })?;
        for Completion { tag: Pending { tag, success }, outcome, .. } in completions {
            let mut buffer = queue.buffer(tag);
            let filled = outcome.map(|payload| payload.pieces().for_each(|piece| buffer.put_slice(&piece)));
            queue.commit(tag, filled.map_or_else(|error| -logged_errno(error), |()| success))?;
        }
    }
    Ok(())
}

fn logged_errno(error: pflex::Error) -> i32 {
    tracing::warn!(%error, "ublk IO request failed");
    error.errno()
}
