//! The state that the queues of one controller share.

use std::sync::{
    Arc,
    atomic::{AtomicU32, AtomicU64, Ordering},
};

use pflex_proto::{
    ids::VolumeId,
    pb::{GatewayHost, HostNamespace},
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{backlog::Backlog, buffers::Buffers, path::Path};
use crate::daemon::HostClient;

/// The bits of CC that ask for a shutdown.
const SHUTDOWN: u32 = 0b11 << 14;

/// One association of a host with this gateway. It ends with its admin queue, or with an IO queue that is not idle.
pub(super) struct Controller {
    pub(super) id: u16,
    /// The host as the MDMs last described it. The sender is dropped when the host is removed.
    pub(super) host: watch::Receiver<Arc<GatewayHost>>,
    pub(super) path: Path<HostClient>,
    pub(super) buffers: Buffers,
    pub(super) backlog: Backlog,
    /// The configuration register, CC.
    pub(super) configuration: AtomicU32,
    /// A bit for each IO queue that has connected.
    queues: AtomicU64,
    pub(super) ended: CancellationToken,
    /// Cancelled when the host disables the controller or shuts it down, and with `ended`.
    pub(super) io_ended: CancellationToken,
}

impl Controller {
    pub(super) fn new(id: u16, host: watch::Receiver<Arc<GatewayHost>>, ended: CancellationToken) -> Self {
        Self {
            id,
            host,
            path: Path::new(),
            buffers: Buffers::new(),
            backlog: Backlog::default(),
            configuration: AtomicU32::new(0),
            queues: AtomicU64::new(0),
            io_ended: ended.child_token(),
            ended,
        }
    }

    pub(super) fn host(&self) -> Arc<GatewayHost> {
        Arc::clone(&self.host.borrow())
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.configuration.load(Ordering::Relaxed) & 1 != 0
    }

    pub(super) fn is_shut_down(&self) -> bool {
        self.configuration.load(Ordering::Relaxed) & SHUTDOWN != 0
    }

    /// Whether its IO has ended although the host has not asked for that.
    pub(super) fn has_failed(&self) -> bool {
        self.io_ended.is_cancelled() && self.is_enabled() && !self.is_shut_down()
    }

    /// A volume that is open needs no key any more.
    pub(super) fn lacks_key(&self, namespace: &HostNamespace) -> bool {
        namespace.lacks_key
            && self.path.active_client().and_then(|it| it.backend(VolumeId(namespace.volume_id))).is_none()
    }

    pub(super) fn remove_queue(&self, queue: u16) {
        self.queues.fetch_and(!(1 << queue), Ordering::Relaxed);
    }

    pub(super) fn has_queue(&self, queue: u16) -> bool {
        self.queues.load(Ordering::Relaxed) & 1 << queue != 0
    }

    /// Returns `false` if the controller already has this queue.
    pub(super) fn add_queue(&self, queue: u16) -> bool {
        self.queues.fetch_or(1 << queue, Ordering::Relaxed) & 1 << queue == 0
    }
}
