//! One replica of the crash tests: a real `Worker` on in-memory devices, without its event loop.

use super::*;

pub(super) struct TestReplica {
    pub(super) worker: Worker,
    pub(super) device: Arc<MemoryDevice>,
    pub(super) meta: Arc<MemoryMeta>,
    pub(super) fetched: mpsc::UnboundedReceiver<ReadCompletion>,
    _reports: mpsc::Receiver<Report>,
}

impl TestReplica {
    pub(super) fn open(n: u8, device: Arc<MemoryDevice>, meta: Arc<MemoryMeta>) -> Self {
        let (config, reports) = testing::config_of(n, device.clone(), &meta);
        let (_, commands) = mpsc::channel(1);
        let mut worker = Worker::new(config, Arc::default(), commands);
        worker.store.assert_matches_rows();
        let (sender, fetched) = mpsc::unbounded_channel();
        worker.read_completions = sender;
        // The test has no map and so persists no configuration rows; do not treat the data as a stale replica.
        worker.stale_replicas = StaleReplicaGc::new(
            worker.env.own.device,
            Revision(1),
            Duration::ZERO,
            crate::worker::RESTORE_GRACE,
            Vec::new(),
        )
        .0;
        Self { worker, device, meta, fetched, _reports: reports }
    }

    pub(super) fn own(&self) -> Member {
        self.worker.env.own
    }
}
