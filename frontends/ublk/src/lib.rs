//! Passes the requests of a ublk device (`pflex_attach::ublk`) to the client library.
//!
//! One thread fetches requests, runs the IO engine and completes them: the driver accepts a result only from the thread
//! that fetched the tag. Each request is completed exactly once, and the thread never sleeps on a result that the
//! kernel has not seen.

use std::io;

use pflex::{Completion, Volume};
use pflex_attach::{KernelQueue, Operation, Request};
use pflex_sdc::block::{ByteRange, Durability, ZeroOptions};
use rustix::io::Errno;
use tokio::io::{Interest, unix::AsyncFd};

/// Serves a queue until its device stops.
///
/// # Errors
/// When the queue itself fails. A request that fails is completed with its errno.
pub fn serve(mut queue: impl KernelQueue, volume: &Volume<Request>) -> io::Result<()> {
    let descriptor = queue.fd().ok_or(io::ErrorKind::InvalidInput)?.try_clone_to_owned()?;
    #[expect(deprecated, reason = "its unsafe successor asks that the descriptor stays open, and this one is owned")]
    let readiness = volume.block_on(async { AsyncFd::with_interest(descriptor, Interest::READABLE) })?;
    let mut requests = Vec::new();
    let mut data = Vec::new();
    while queue.fetch(|request| requests.push(request))? {
        let mut has_results = false;
        for request in requests.drain(..) {
            let translated = translate(&request, |into| queue.copy_data(&request, 0, into))?;
            if let Err(error) = volume.submit(translated, request) {
                queue.complete(&request, Err(logged_errno(error)))?;
                has_results = true;
            }
        }
        if has_results {
            continue;
        }
        let completions = volume.block_on(async {
            tokio::select! {
                biased;
                completions = volume.completions(1, usize::MAX) => io::Result::Ok(completions),
                ready = readiness.readable() => {
                    // Cleared before the next fetch, so that later events wake this thread again.
                    ready?.clear_ready();
                    Ok(Vec::new())
                }
            }
        })?;
        for Completion { tag: request, outcome, .. } in completions {
            data.clear();
            let filled = outcome.map(|payload| payload.pieces().for_each(|piece| data.extend_from_slice(&piece)));
            queue.complete(&request, filled.map(|()| &data[..]).map_err(logged_errno))?;
        }
    }
    Ok(())
}

fn translate(request: &Request, copy_data: impl FnOnce(&mut [u8]) -> io::Result<()>) -> io::Result<pflex::Request> {
    let range = ByteRange::new(request.offset, request.length.into());
    let durability = if request.fua { Durability::Stable } else { Durability::Policy };
    Ok(match request.operation {
        Operation::Read => pflex::Request::Read(range),
        Operation::Write => {
            let mut data = vec![0; request.length as usize];
            copy_data(&mut data)?;
            pflex::Request::Write(range.offset, data.into(), durability)
        }
        Operation::Flush => pflex::Request::Flush,
        Operation::Discard => pflex::Request::Trim(range, durability),
        Operation::WriteZeroes { keep_allocated: keep_provisioned } => {
            pflex::Request::WriteZeroes(range, ZeroOptions { durability, keep_provisioned, only_if_fast: false })
        }
    })
}

fn logged_errno(error: pflex::Error) -> Errno {
    tracing::warn!(%error, "ublk IO request failed");
    Errno::from_raw_os_error(error.errno())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_and_flags_are_kept() {
        let range = ByteRange::new(1536, 1024);
        for (fua, durability) in [(false, Durability::Policy), (true, Durability::Stable)] {
            let of = |operation| {
                translate(&Request { tag: 0, operation, offset: 1536, length: 1024, fua }, |_| Ok(())).unwrap()
            };
            assert_eq!(of(Operation::Read), pflex::Request::Read(range));
            assert_eq!(of(Operation::Write), pflex::Request::Write(range.offset, vec![0; 1024].into(), durability));
            assert_eq!(of(Operation::Flush), pflex::Request::Flush);
            assert_eq!(of(Operation::Discard), pflex::Request::Trim(range, durability));
            for keep_allocated in [false, true] {
                let options = ZeroOptions { durability, keep_provisioned: keep_allocated, only_if_fast: false };
                assert_eq!(of(Operation::WriteZeroes { keep_allocated }), pflex::Request::WriteZeroes(range, options));
            }
        }
    }
}
