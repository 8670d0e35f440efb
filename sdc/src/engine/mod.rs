//! The IO engine: exposes the cluster's volumes as [block devices](crate::block::BlockBackend).
//!
//! A request is split by chunk ([`split_into_chunks`]). Overlapping writes are serialised and given operation ids
//! ([`write_order_and_op_ids`]). Each part is sent to the primary of its placement group ([`pg_routing_table`]) over
//! the single connection to that device ([`link`]), in a session opened with a token ([`tokens`]). Failed attempts are
//! retried until the IO deadline ([`retry_policy`], [`volume`]). Devices that stall IO are tracked for reporting
//! ([`io_stall_reports`]). A mapping's IOPS and bandwidth limits are applied before anything is sent
//! ([`qos_and_stats_backend`], [`throttle`]).
//!
//! Safety properties, and where they are enforced:
//! - No write executes twice: each part keeps its operation id across retries (safety rule S7,
//!   `write_order_and_op_ids`).
//! - No old write lands after a newer one was acknowledged: overlapping writes of this process are serialised, and an
//!   abandoned write keeps its range locked until a newer session or epoch has fenced it (S9,
//!   `volume::write_lifecycle_and_fencing`).
//! - No corrupt data is returned: every read is verified against the checksums that the client computed at write time
//!   (`volume`).

pub mod in_flight_io_age;
pub mod io_stall_reports;
pub mod link;
pub mod persisted_unflushed_pgs;
pub mod pg_routing_table;
pub mod qos_and_stats_backend;
mod range_index;
pub mod retry_policy;
pub mod split_into_chunks;
pub mod throttle;
pub mod tokens;
pub mod volume;
pub mod write_order_and_op_ids;

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;

use pflex_common::fast_map::FastMap;
use pflex_proto::ids::{ClusterId, DeviceId, Generation, ProcessId, SdcId, VolumeId};

pub use persisted_unflushed_pgs::UnflushedMarks;
pub use pg_routing_table::Routes;
pub use tokens::{TokenKeeper, TokenSource, VolumeAuth};
pub use volume::{Volume, VolumeSpec};

/// The identity of this SDC process.
#[derive(Clone, Copy, Debug)]
pub struct Identity {
    /// The cluster that the SDC belongs to.
    pub cluster: ClusterId,
    /// The id that the MDM assigned to this SDC at registration.
    pub sdc: SdcId,
    /// Identifies this run of the SDC process; a restart gets a new id.
    pub process: ProcessId,
    /// The SDC's boot counter, incremented and synced to disk before the first IO, so that no restart reuses session
    /// generations or operation ids (safety rule S9).
    pub boot: u64,
}

/// The timeouts of the SDC's IO engine.
#[derive(Clone, Copy, Debug)]
pub struct IoTimeouts {
    /// An IO that has not completed within this time fails with EIO, unless its handle has its own deadline.
    pub io_deadline: Duration,
    /// A write to a full pool is retried for this long, then fails with ENOSPC.
    pub full_wait: Duration,
    /// A request that gets no reply within this time is resent in a newer IO session, which fences the first attempt.
    /// Broken connections and primary changes are detected immediately, so this only catches a hung device.
    pub request_timeout: Duration,
    /// How long requests wait for a connection to a device, including the `Hello` handshake. The attempt to connect
    /// goes on until `request_timeout`.
    pub connect_timeout: Duration,
    /// A connection without a request for this long is closed: each costs its device packets and read leases.
    pub idle_timeout: Duration,
}

impl Default for IoTimeouts {
    fn default() -> Self {
        Self {
            io_deadline: Duration::from_secs(120),
            full_wait: Duration::from_secs(60),
            request_timeout: Duration::from_secs(5),
            connect_timeout: Duration::from_secs(1),
            idle_timeout: Duration::from_secs(60),
        }
    }
}

/// The longest `full_wait` for an NVMe host. Linux sends a command again after 30 s, and would never get ENOSPC.
const HOST_FULL_WAIT: Duration = Duration::from_secs(10);

/// Allocates the generation numbers of IO sessions: each new session gets a higher one, and so fences older ones
/// (safety rule S9). All volumes share the counter, so generations also increase across an unmap and remap of a volume.
#[derive(Debug)]
pub struct Generations {
    process: ProcessId,
    boot: AtomicU64,
    counter: AtomicU64,
}

impl Generations {
    fn new(identity: Identity) -> Self {
        Self { process: identity.process, boot: AtomicU64::new(identity.boot), counter: AtomicU64::new(1) }
    }

    fn next(&self) -> Generation {
        let counter = self.counter.fetch_add(1, Ordering::Relaxed);
        Generation { boot: self.boot.load(Ordering::Relaxed), counter, process: self.process }
    }
}

/// The SDC's IO engine: the routing table, device connections and other state that all volumes share.
#[derive(Debug)]
pub struct Engine {
    identity: Identity,
    timeouts: IoTimeouts,
    routes: Arc<Routes>,
    generations: Arc<Generations>,
    operations: write_order_and_op_ids::OperationIds,
    marks: UnflushedMarks,
    links: RwLock<FastMap<DeviceId, link::Link>>,
    stalls: Arc<io_stall_reports::IoStalls>,
    volumes: Mutex<HashMap<VolumeId, Arc<Volume>>>,
    runtime: tokio::runtime::Handle,
}

impl Engine {
    /// Creates an engine whose tasks run on the current tokio runtime. `marks` persists which PGs have unflushed
    /// writes.
    pub fn new(identity: Identity, timeouts: IoTimeouts, routes: Arc<Routes>, marks: UnflushedMarks) -> Arc<Self> {
        Self::with_stalls(identity, timeouts, routes, marks, Arc::default())
    }

    /// Creates the engine of an NVMe host. Its stalls count as those of this engine, because they share the network.
    pub(crate) fn for_host(&self, identity: Identity, routes: Arc<Routes>) -> Arc<Self> {
        let timeouts = IoTimeouts { full_wait: self.timeouts.full_wait.min(HOST_FULL_WAIT), ..self.timeouts };
        Self::with_stalls(identity, timeouts, routes, UnflushedMarks::disabled(), Arc::clone(&self.stalls))
    }

    fn with_stalls(
        identity: Identity,
        timeouts: IoTimeouts,
        routes: Arc<Routes>,
        marks: UnflushedMarks,
        stalls: Arc<io_stall_reports::IoStalls>,
    ) -> Arc<Self> {
        Arc::new(Self {
            identity,
            timeouts,
            routes,
            generations: Arc::new(Generations::new(identity)),
            operations: write_order_and_op_ids::OperationIds::new(identity.boot),
            marks,
            links: RwLock::default(),
            stalls,
            volumes: Mutex::default(),
            runtime: tokio::runtime::Handle::current(),
        })
    }

    /// Raises the boot counter used for new session generations and operation ids. Called when a process that started
    /// without the MDMs has registered, so that it outranks any process that registered in between. Requests in flight
    /// keep their numbers.
    pub fn raise_boot(&self, boot: u64) {
        self.generations.boot.fetch_max(boot, Ordering::Relaxed);
        self.operations.raise(boot);
    }

    /// Runs `make` in the engine's runtime context, so that tasks it spawns run on that runtime.
    pub fn enter<T>(&self, make: impl FnOnce() -> T) -> T {
        let _inside = self.runtime.enter();
        make()
    }

    /// Returns the routing table of placement groups.
    pub const fn routes(&self) -> &Arc<Routes> {
        &self.routes
    }

    /// Returns the volume for `spec`, creating it or updating its spec. All users of a volume share one instance,
    /// because overlapping writes need a single order.
    pub fn volume(self: &Arc<Self>, spec: VolumeSpec, auth: &Arc<VolumeAuth>) -> Arc<Volume> {
        let mut volumes = self.volumes.lock().expect("no holder panics");
        match volumes.entry(spec.id) {
            Entry::Occupied(known) => {
                known.get().update(spec);
                Arc::clone(known.get())
            }
            Entry::Vacant(place) => {
                Arc::clone(place.insert(Arc::new(Volume::new(Arc::clone(self), spec, Arc::clone(auth)))))
            }
        }
    }

    /// Returns the applications' volumes: all that the engine tracks, except the internal ones of transfers.
    pub fn volumes(&self) -> Vec<Arc<Volume>> {
        let volumes = self.volumes.lock().expect("no holder panics");
        volumes.values().filter(|volume| !volume.spec().is_internal()).cloned().collect()
    }

    /// Returns a volume, if the engine has it.
    pub fn find_volume(&self, volume: VolumeId) -> Option<Arc<Volume>> {
        self.volumes.lock().expect("no holder panics").get(&volume).cloned()
    }

    /// Closes a volume, if the engine has it. See [`Volume::close`].
    pub fn close_volume(&self, volume: VolumeId) {
        if let Some(volume) = self.volumes.lock().expect("no holder panics").get(&volume) {
            volume.close();
        }
    }

    /// Drops an unmapped volume and its on-disk record of unflushed writes. Existing handles remain usable.
    pub fn remove_volume(&self, volume: VolumeId) {
        self.volumes.lock().expect("no holder panics").remove(&volume);
        self.marks.remove(volume);
    }

    /// Flushes all volumes of writeback pools, best effort, at a graceful shutdown.
    pub async fn flush_all(&self) {
        let volumes = self.volumes().into_iter().filter(|volume| volume.spec().writeback);
        futures::future::join_all(volumes.map(|volume| async move { volume.flush_at_shutdown().await })).await;
    }

    /// Closes all volumes but keeps their on-disk records of unflushed writes. Breaks the reference cycle between
    /// volumes and engine.
    pub fn close_all(&self) {
        self.volumes.lock().expect("no holder panics").drain().for_each(|(_, volume)| volume.close());
    }

    /// Returns the link that manages the connection to a device, starting it on first use.
    fn link(&self, device: DeviceId) -> link::Link {
        // Hot path: take only the read lock, so that threads do not contend.
        if let Some(link) = self.links.read().expect("no holder panics").get(&device) {
            return link.clone();
        }
        let mut links = self.links.write().expect("no holder panics");
        let start = || {
            link::Link::start(
                &self.runtime,
                self.greeting(device),
                self.timeouts,
                Arc::clone(&self.routes),
                (Arc::clone(&self.generations), Arc::clone(&self.stalls)),
            )
        };
        links.entry(device).or_insert_with(start).clone()
    }

    fn greeting(&self, device: DeviceId) -> link::Greeting {
        let Identity { cluster, sdc, process, .. } = self.identity;
        link::Greeting { cluster, sdc, process, device }
    }

    /// Returns the record of devices on which IO is stalled.
    pub fn stalls(&self) -> &io_stall_reports::IoStalls {
        &self.stalls
    }

    /// Checks that a device answers a new connection, even with a refusal, and that full-size packets get through.
    ///
    /// # Errors
    /// Describes why the device is unreachable.
    pub async fn probe(&self, device: DeviceId) -> Result<(), String> {
        link::probe(self.greeting(device), self.timeouts, &self.routes).await
    }
}
