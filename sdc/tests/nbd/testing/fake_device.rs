//! A block device whose requests a test can inspect, block and fail.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use pflex_proto::ids::{ByteCount, ByteOffset};
use pflex_sdc::block::{
    BlockBackend, ByteRange, Durability, Export, ExportInfo, ExportSummary, Exports, Extent, IoError, MemoryBackend,
    OpenError, Payload, ZeroOptions,
};
use pflex_sdc::nbd::{NbdServer, ServerLimits};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::client::{Client, Form};

pub(crate) const SIZE: u64 = 64 << 20;

/// A fake in-memory block device behind the NBD server under test, which logs its requests.
pub(crate) struct Device {
    memory: MemoryBackend,
    /// Each request briefly takes a permit, so a test blocks requests by removing all permits.
    pub(crate) gate: Semaphore,
    /// A description of each request that the fake block device has received.
    pub(crate) requests: Mutex<Vec<String>>,
    /// If set, the fake block device fails every request with this error.
    pub(crate) broken: Mutex<Option<IoError>>,
    /// The bytes of writes that the fake block device reports as waiting for space in a full pool.
    pub(crate) waiting: AtomicUsize,
}

impl Device {
    async fn pass(&self, what: String) -> Result<(), IoError> {
        self.requests.lock().unwrap().push(what);
        drop(self.gate.acquire().await);
        self.broken.lock().unwrap().clone().map_or(Ok(()), Err)
    }
}

impl BlockBackend for Device {
    fn waiting_for_space(&self) -> usize {
        self.waiting.load(Ordering::Relaxed)
    }

    async fn read(&self, range: ByteRange) -> Result<Payload, IoError> {
        self.pass(format!("read {}+{}", range.offset, range.length.0)).await?;
        self.memory.read(range).await
    }

    async fn write(&self, offset: ByteOffset, data: Bytes, durability: Durability) -> Result<(), IoError> {
        self.pass(format!("write {offset}+{} {durability:?}", data.len())).await?;
        self.memory.write(offset, data, durability).await
    }

    async fn flush(&self) -> Result<(), IoError> {
        self.pass("flush".into()).await
    }

    async fn trim(&self, range: ByteRange, durability: Durability) -> Result<(), IoError> {
        self.pass(format!("trim {}+{} {durability:?}", range.offset, range.length.0)).await?;
        self.memory.trim(range, durability).await
    }

    async fn write_zeroes(&self, range: ByteRange, options: ZeroOptions) -> Result<(), IoError> {
        self.pass(format!("zero {}+{} {:?}", range.offset, range.length.0, options.durability)).await?;
        if options.only_if_fast && options.keep_provisioned {
            return Err(IoError::NotSupported("provisioned zeros are written like any bytes"));
        }
        self.memory.write_zeroes(range, options).await
    }

    async fn cache(&self, range: ByteRange) -> Result<(), IoError> {
        self.pass(format!("cache {}+{}", range.offset, range.length.0)).await
    }

    async fn extents(&self, range: ByteRange, max: usize) -> Result<Vec<Extent>, IoError> {
        self.pass(format!("extents {}+{}", range.offset, range.length.0)).await?;
        self.memory.extents(range, max).await
    }
}

/// One fake block device under two NBD export names: `demo`, and a read-only one named `frozen`.
pub(crate) struct FakeExports {
    pub(crate) device: Arc<Device>,
    pub(crate) size: AtomicU64,
    pub(crate) ended: CancellationToken,
    /// The number of extra names with which the test pads the NBD export list.
    pub(crate) listed: usize,
}

impl Exports for FakeExports {
    type Backend = Device;

    fn list(&self) -> Vec<ExportSummary> {
        let more = (0..self.listed).map(|nth| format!("listed-{nth}"));
        let names = ["demo".to_owned(), "frozen".to_owned()].into_iter().chain(more);
        names.map(|name| ExportSummary { description: format!("what {name} is"), name }).collect()
    }

    async fn open(&self, name: &str) -> Result<Export<Device>, OpenError> {
        if self.ended.is_cancelled() || !["demo", "frozen", ""].contains(&name) {
            return Err(OpenError::Unknown { name: name.to_owned() });
        }
        let name = if name.is_empty() { "demo" } else { name };
        let info = ExportInfo {
            name: name.to_owned(),
            description: format!("what {name} is"),
            size: ByteCount(self.size.load(Ordering::Relaxed)),
            read_only: name == "frozen",
            minimum_block: 1,
        };
        Ok(Export { info, backend: Arc::clone(&self.device), ended: self.ended.clone() })
    }
}

/// An NBD server over the fake device.
pub(crate) struct Server {
    pub(crate) address: std::net::SocketAddr,
    pub(crate) exports: Arc<FakeExports>,
    pub(crate) nbd: NbdServer<FakeExports>,
    pub(crate) shutdown: CancellationToken,
    pub(crate) task: tokio::task::JoinHandle<()>,
}

impl Server {
    pub(crate) async fn start(limits: ServerLimits, listed: usize) -> Self {
        let device = Device {
            memory: MemoryBackend::new(ByteCount(SIZE)),
            gate: Semaphore::new(Semaphore::MAX_PERMITS),
            requests: Mutex::default(),
            broken: Mutex::default(),
            waiting: AtomicUsize::new(0),
        };
        let exports = Arc::new(FakeExports {
            device: Arc::new(device),
            size: AtomicU64::new(SIZE),
            ended: CancellationToken::new(),
            listed,
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let shutdown = CancellationToken::new();
        let nbd = NbdServer::new(Arc::clone(&exports), limits);
        let task = tokio::spawn(nbd.clone().serve_tcp(listener, shutdown.clone()));
        Self { address, exports, nbd, shutdown, task }
    }

    pub(crate) async fn with_defaults() -> Self {
        Self::start(ServerLimits::default(), 0).await
    }

    pub(crate) async fn stream(&self) -> TcpStream {
        TcpStream::connect(self.address).await.unwrap()
    }

    pub(crate) async fn open(&self, form: Form) -> Client<TcpStream> {
        Client::open(self.stream().await, "demo", form).await
    }

    pub(crate) async fn open_named(&self, name: &str, form: Form) -> Client<TcpStream> {
        Client::open(self.stream().await, name, form).await
    }

    /// Returns the requests that the fake block device received since the last call.
    pub(crate) fn take_requests(&self) -> Vec<String> {
        std::mem::take(&mut *self.exports.device.requests.lock().unwrap())
    }

    /// Waits until the fake block device has received `count` more requests.
    pub(crate) async fn wait_for_requests(&self, mut count: usize) {
        while count > 0 {
            count = count.saturating_sub(self.take_requests().len());
            tokio::task::yield_now().await;
        }
    }

    /// Makes the fake block device hold all new requests without completing them.
    pub(crate) fn hold(&self) {
        self.exports.device.gate.forget_permits(Semaphore::MAX_PERMITS);
    }

    pub(crate) fn release(&self) {
        self.exports.device.gate.add_permits(1 << 20);
    }
}

/// Waits until the connection closes. Returns whether it closed without further data.
pub(crate) async fn is_closed(stream: &mut TcpStream) -> bool {
    use tokio::io::AsyncReadExt as _;
    let mut rest = Vec::new();
    let ended = tokio::time::timeout(std::time::Duration::from_secs(20), stream.read_to_end(&mut rest)).await;
    ended.is_ok() && rest.is_empty()
}
