use futures::FutureExt as _;

use super::*;

/// A backend that logs the start and the drop of each request. Requests that start while it is stalled finish once it
/// is released.
#[derive(Default)]
struct Logging {
    is_stalled: AtomicBool,
    released: tokio_util::sync::CancellationToken,
    log: Mutex<Vec<String>>,
}

struct LogsDrop<'a>(&'a Logging, String);

impl Drop for LogsDrop<'_> {
    fn drop(&mut self) {
        lock(&self.0.log).push(format!("drop {}", self.1));
    }
}

impl Logging {
    async fn serve(&self, what: String) -> Result<(), IoError> {
        lock(&self.log).push(what.clone());
        let unfinished = LogsDrop(self, what);
        if self.is_stalled.load(SeqCst) {
            self.released.cancelled().await;
        }
        std::mem::forget(unfinished);
        Ok(())
    }
}

impl BlockBackend for Logging {
    async fn read(&self, range: ByteRange) -> Result<Payload, IoError> {
        self.serve(format!("read {}", range.offset.0)).await.map(|()| Payload::default())
    }

    async fn write(&self, offset: ByteOffset, data: Bytes, _durability: Durability) -> Result<(), IoError> {
        self.serve(format!("write {} {}", offset.0, data[0])).await
    }

    async fn flush(&self) -> Result<(), IoError> {
        self.serve("flush".to_owned()).await
    }

    async fn trim(&self, range: ByteRange, _durability: Durability) -> Result<(), IoError> {
        self.serve(format!("trim {}", range.offset.0)).await
    }

    async fn write_zeroes(&self, range: ByteRange, _options: ZeroOptions) -> Result<(), IoError> {
        self.serve(format!("zero {}", range.offset.0)).await
    }
}

impl ResumableBackend<Logging> {
    fn with_memory(bytes: usize) -> Self {
        Self::new(Logging::default(), Arc::new(Semaphore::new(bytes)))
    }

    /// Sends a request on a connection that ends before the reply, and returns what the backend saw.
    fn interrupt(&self, request: Request) -> Vec<String> {
        self.inner.is_stalled.store(true, SeqCst);
        assert!(self.run(request).now_or_never().is_none());
        self.log()
    }

    /// Sends a request that finishes at once, and returns what the backend saw.
    fn complete(&self, request: Request) -> Vec<String> {
        self.inner.is_stalled.store(false, SeqCst);
        self.run(request).now_or_never().expect("the request finishes").unwrap();
        self.log()
    }

    fn log(&self) -> Vec<String> {
        std::mem::take(&mut lock(&self.inner.log))
    }
}

const NOTHING: [&str; 0] = [];
const READ: Request = Request::Read(ByteRange::new(0, 8));

fn write(offset: u64, byte: u8) -> Request {
    Request::Write(ByteOffset(offset), vec![byte; 8].into(), Durability::Policy)
}

#[test]
fn an_identical_request_continues_the_suspended_one() {
    let backend = ResumableBackend::with_memory(1 << 20);
    let requests = [READ, Request::Flush, write(0, 1), Request::Trim(ByteRange::new(8, 8), Durability::Policy)];
    for request in requests.clone() {
        assert_eq!(backend.interrupt(request.clone()).len(), 1);
        assert_eq!(backend.interrupt(request), NOTHING);
    }
    backend.inner.released.cancel();
    for request in requests {
        assert_eq!(backend.complete(request), NOTHING);
    }
    assert!(!backend.in_use.load(SeqCst) && backend.memory.available_permits() == 1 << 20);
}

#[test]
fn another_overlapping_write_first_drops_the_suspended_one() {
    let backend = ResumableBackend::with_memory(1 << 20);
    backend.interrupt(write(0, 1));
    assert_eq!(backend.complete(write(8, 2)), ["write 8 2"]);
    assert_eq!(backend.interrupt(write(0, 3)), ["drop write 0 1", "write 0 3"]);
    let trim = Request::Trim(ByteRange::new(7, 8), Durability::Policy);
    assert_eq!(backend.complete(trim), ["drop write 0 3", "trim 7"]);
}

#[test]
fn a_read_is_not_resumed_after_a_write_that_it_may_have_missed() {
    let backend = ResumableBackend::with_memory(1 << 20);
    backend.interrupt(READ);
    backend.complete(write(4, 1));
    assert_eq!(backend.interrupt(READ), ["drop read 0", "read 0"]);
    backend.complete(write(8, 1));
    assert_eq!(backend.interrupt(READ), NOTHING, "writes elsewhere do not starve a slow read");
    backend.complete(write(4, 2));
    assert_eq!(backend.interrupt(READ), ["drop read 0", "read 0"]);
}

#[test]
fn a_flush_restarts_after_a_write_and_then_holds_back_new_ones() {
    for is_dropped in [false, true] {
        let backend = ResumableBackend::with_memory(1 << 20);
        backend.interrupt(Request::Flush);
        backend.complete(write(0, 1));
        backend.interrupt(write(8, 1));
        assert_eq!(backend.interrupt(Request::Flush), ["drop flush", "flush"]);

        assert_eq!(backend.complete(READ), ["read 0"]);
        let mut held = Box::pin(backend.run(write(16, 1)));
        assert!(held.as_mut().now_or_never().is_none(), "a new write waits");
        assert_eq!(backend.interrupt(Request::Flush), NOTHING, "the flush is resumed");

        backend.inner.released.cancel();
        assert_eq!(backend.complete(write(8, 1)), NOTHING, "a resent write does not wait");
        assert!(held.as_mut().now_or_never().is_none());
        if is_dropped {
            backend.close();
            assert_eq!(backend.log(), ["drop flush"]);
        } else {
            assert_eq!(backend.complete(Request::Flush), ["drop flush", "flush"]);
        }
        held.now_or_never().expect("the write continues").unwrap();
        assert_eq!(backend.log(), ["write 16 1"]);
        assert!(!backend.in_use.load(SeqCst));
    }
}

#[tokio::test(start_paused = true)]
async fn suspended_requests_are_bounded_and_expire() {
    let backend = ResumableBackend::with_memory(REQUEST_OVERHEAD + 8);
    assert_eq!(backend.interrupt(write(0, 1)), ["write 0 1"]);
    assert_eq!(backend.interrupt(write(8, 1)), ["write 8 1", "drop write 8 1"]);
    let _ = tokio::time::timeout(EXPIRY / 2, backend.expire()).await;
    assert_eq!(backend.log(), NOTHING);
    let _ = tokio::time::timeout(EXPIRY, backend.expire()).await;
    assert_eq!(backend.log(), ["drop write 0 1"]);
    backend.interrupt(READ);
    backend.close();
    assert_eq!(backend.interrupt(Request::Flush), ["drop read 0", "flush", "drop flush"]);
}
