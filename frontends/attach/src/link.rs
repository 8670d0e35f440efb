//! The connection of one device to its SDC, and whether the device's IO runs, waits or fails.
//!
//! Each attempt to connect opens a new *group* of connections. The SDC ends the previous group before it answers, so a
//! request that was sent earlier cannot execute after one that is sent now.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, mpsc::SyncSender};
use std::time::Duration;

use pflex_proto::pb::{
    AttachDriver, Attachment, AttachmentRef, AttachmentState, OpenAttachment, attach_refusal::Kind,
    attach_socket_request::Request,
};
use rustix::event::EventfdFlags;
use tracing::{info, warn};

use crate::{heartbeat, lock, sdc_socket};

/// The pause between attempts to reach an SDC. It adds to the pause that applications see after a restart.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// How long an attempt waits for the SDC's answer. Thousands of connections may be queued ahead after a restart.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of a device's connection, shared by the thread that serves the device and the service.
#[derive(Debug)]
pub(crate) struct Link {
    client_dir: PathBuf,
    reference: Mutex<AttachmentRef>,
    /// Where the volume starts on the disk that the kernel sees.
    data_offset: u64,
    size: AtomicU64,
    condition: Mutex<(AttachmentState, String)>,
    has_failed: AtomicBool,
    /// Whether the SDC has yet to learn that IO has failed at its deadline.
    has_expired_io: AtomicBool,
    /// Becomes readable for good when the link fails.
    failed: OwnedFd,
    /// Tells the service that the size changed or the link failed.
    changed: SyncSender<()>,
}

impl Link {
    pub(crate) fn new(
        client_dir: PathBuf,
        reference: AttachmentRef,
        data_offset: u64,
        changed: SyncSender<()>,
    ) -> io::Result<Self> {
        Ok(Self {
            client_dir,
            reference: Mutex::new(reference),
            data_offset,
            size: AtomicU64::new(0),
            condition: Mutex::new((AttachmentState::Paused, "reconnecting".to_owned())),
            has_failed: AtomicBool::new(false),
            has_expired_io: AtomicBool::new(false),
            failed: rustix::event::eventfd(0, EventfdFlags::CLOEXEC)?,
            changed,
        })
    }

    /// Makes one attempt to open `count` connections. After `None`, [`Self::condition`] has the reason.
    pub(crate) fn connect(&self, count: usize) -> Option<Vec<UnixStream>> {
        let of = Some(lock(&self.reference).clone());
        let relay = if self.described().driver() == AttachDriver::Nbd { 0 } else { heartbeat::relay_id() };
        let open = OpenAttachment { of, group: rand::random(), data_offset: self.data_offset, relay };
        let sockets = (0..count).map(|_| self.open(open.clone())).collect::<Option<Vec<_>>>()?;
        self.set_condition(AttachmentState::Active, String::new());
        Some(sockets)
    }

    /// Makes the device's IO fail from now on, also that which is waiting. The first reason is kept.
    pub(crate) fn fail(&self, reason: String) {
        if self.set_condition(AttachmentState::Failed, reason) {
            // At once, because the device's number may be freed before the service has noticed the failure.
            let _ = std::fs::remove_file(self.described().path);
        }
        self.has_failed.store(true, Ordering::Release);
        // Neither can fail in a way that matters: the counter cannot overflow, and a full channel wakes the service.
        let _ = rustix::io::write(&self.failed, &1_u64.to_ne_bytes());
        let _ = self.changed.try_send(());
    }

    /// Records why the device's IO waits.
    pub(crate) fn pause(&self, reason: String) {
        self.set_condition(AttachmentState::Paused, reason);
    }

    /// Makes the next heartbeat say that IO has failed at its deadline.
    pub(crate) fn record_expired_io(&self) {
        self.has_expired_io.store(true, Ordering::Relaxed);
    }

    /// Returns the volume's id if IO has failed at its deadline since the last call.
    pub(crate) fn take_expired_io(&self) -> Option<u64> {
        self.has_expired_io.swap(false, Ordering::Relaxed).then(|| self.described().volume_id)
    }

    pub(crate) fn client_dir(&self) -> &Path {
        &self.client_dir
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Acquire)
    }

    /// A descriptor that is readable once the link has failed.
    pub(crate) fn failed_fd(&self) -> BorrowedFd<'_> {
        self.failed.as_fd()
    }

    /// The state, and the reason if it is not active.
    pub(crate) fn condition(&self) -> (AttachmentState, String) {
        lock(&self.condition).clone()
    }

    /// The volume's size at the last connect, if there has been one. The SDC ends the connections when it changes.
    pub(crate) fn size(&self) -> Option<u64> {
        Some(self.size.load(Ordering::Relaxed)).filter(|size| *size > 0)
    }

    /// Updates what the SDC reports about the device. If the SDC is down, the next connect does that.
    pub(crate) fn describe(&self, reference: AttachmentRef) {
        *lock(&self.reference) = reference.clone();
        let _ = sdc_socket::query(&self.client_dir, Request::Describe(reference));
    }

    fn open(&self, open: OpenAttachment) -> Option<UnixStream> {
        let called = sdc_socket::call(&self.client_dir, Request::Open(open), OPEN_TIMEOUT, Some(self.failed_fd()));
        let (reply, socket) = match called {
            Ok(answered) => answered,
            Err(error) => {
                let client = self.described().client;
                let reason = format!("client {client} {}", sdc_socket::describe_failure(&error));
                self.pause(reason);
                return None;
            }
        };
        if let Some(refusal) = reply.refusal {
            match refusal.kind() {
                Kind::Retry => self.pause(refusal.message),
                Kind::NotMapped | Kind::Permanent => self.fail(refusal.message),
            }
            return None;
        }
        let size = reply.volume.map_or(0, |volume| volume.size_bytes);
        if self.size.swap(size, Ordering::Relaxed) != size {
            let _ = self.changed.try_send(());
        }
        Some(socket)
    }

    fn described(&self) -> Attachment {
        lock(&self.reference).attachment.clone().unwrap_or_default()
    }

    /// Returns `false`, and changes nothing, if the link has already failed.
    fn set_condition(&self, state: AttachmentState, reason: String) -> bool {
        let mut condition = lock(&self.condition);
        if condition.0 == AttachmentState::Failed {
            return false;
        }
        let (before, _) = std::mem::replace(&mut *condition, (state, reason.clone()));
        drop(condition);
        if before != state {
            let volume = self.described().volume;
            match state {
                AttachmentState::Active | AttachmentState::Unspecified => info!(volume, "connected to the client"),
                AttachmentState::Paused => warn!(volume, "IO is paused: {reason}"),
                AttachmentState::Failed => info!(volume, "the device no longer serves IO: {reason}"),
            }
        }
        true
    }
}
