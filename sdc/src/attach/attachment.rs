//! The state of one attachment: its record, its handle on the volume and its current connections.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use pflex_common::map::MappingIdentity;
use pflex_proto::ids::VolumeId;
use pflex_proto::pb::{self, AttachRefusal, AttachmentRef, AttachmentState, attach_refusal::Kind};
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::{
    connection_group::{ConnectionGroup, JoinError, Member, SharedSocket},
    map_not_current, missing_key, not_mapped,
    records::{Failure, Record},
    refusal,
    resumable_backend::ResumableBackend,
};
use crate::{
    daemon::{MappedVolume, MappedVolumes},
    engine::{qos_and_stats_backend::MeteredBackend, volume::NO_DEADLINE},
};

/// An attachment without a connection is reported as paused after this time, which is longer than a reconnect.
const PAUSED_AFTER: Duration = Duration::from_secs(2);
const NOT_CONNECTED: &str = "the attach service has not connected; check `systemctl status pflex-attach`";
/// A relay counts as frozen after this time without a heartbeat. It sends one each second.
const SILENT_AFTER: Duration = Duration::from_secs(5);
const SILENT: &str = "the attach service does not respond; check `systemctl status pflex-attach`";
/// How long IO that failed at its deadline is reported: for several health reports, and a monitor's scrape.
const EXPIRED_IO_REPORTED_FOR: Duration = Duration::from_secs(60);
/// How many numbers of earlier groups are remembered, so that a delayed `open` does not end the current group.
const MAX_EARLIER_GROUPS: usize = 16;

/// An attachment's access to its volume, which all its connections share.
#[derive(Clone)]
pub(super) struct Handle {
    pub(super) backend: Arc<ResumableBackend<MeteredBackend>>,
    /// Cancelled when unflushed writes may have been lost, and at an unmap.
    pub(super) session: CancellationToken,
}

/// A connection that may start its transmission phase.
pub(super) struct Opened {
    pub(super) member: Member,
    pub(super) mapped: MappedVolume,
    pub(super) read_only: bool,
    /// Where the volume starts on the disk that this connection serves.
    pub(super) data_offset: u64,
    /// The GUID of that disk, if it needs a partition table.
    pub(super) table: Option<uuid::Uuid>,
    pub(super) backend: Arc<ResumableBackend<MeteredBackend>>,
}

/// The result of an `open` that is not refused.
pub(super) enum OpenStep {
    Opened(Box<Opened>),
    /// Try again when this group, which has been ended, is closed.
    WaitFor(Arc<ConnectionGroup>),
}

pub(super) struct Attachment {
    volume: VolumeId,
    pub(super) record: Record,
    /// Whether `record` is on disk, or being written.
    pub(super) is_saved: bool,
    /// The mapping that was seen last; `None` after a failure.
    pub(super) mapped: Option<MappedVolume>,
    pub(super) handle: Option<Handle>,
    group: Option<Arc<ConnectionGroup>>,
    earlier_groups: VecDeque<u64>,
    /// The process that relays the current group's IO, if it sends heartbeats, and when it was last heard.
    relay: Option<(u64, Instant)>,
    /// When and why IO last failed at its deadline.
    expired_io: Option<(Instant, String)>,
    /// When this process learned of the attachment.
    pub(super) created: Instant,
    /// Why an `open` would have to be retried, as of the last refresh.
    obstacle: Option<String>,
    /// Notified when the record or the handle changes.
    pub(super) changed: Arc<Notify>,
    /// Cancelled when the attachment is dropped.
    pub(super) removed: CancellationToken,
}

impl Attachment {
    pub(super) fn new(volume: VolumeId, record: Record, is_saved: bool) -> Self {
        Self {
            volume,
            record,
            is_saved,
            mapped: None,
            handle: None,
            group: None,
            earlier_groups: VecDeque::new(),
            relay: None,
            expired_io: None,
            created: Instant::now(),
            obstacle: None,
            changed: Arc::default(),
            removed: CancellationToken::new(),
        }
    }

    pub(super) fn id(&self) -> &str {
        &self.record.reference.id
    }

    /// Compares the attachment with the cluster map: records a failure, or opens the handle if there is none.
    ///
    /// # Errors
    /// The refusal that an `open` gets now.
    pub(super) fn refresh(
        &mut self,
        volumes: &MappedVolumes,
        memory: &Arc<Semaphore>,
    ) -> Result<(MappedVolume, Handle), AttachRefusal> {
        let (mapped, is_authoritative) = volumes.get(self.volume);
        if self.record.failure.is_none()
            && let Some(failure) = self.find_failure(mapped.as_ref(), is_authoritative)
        {
            self.fail(failure);
        }
        if let Some(failure) = self.record.failure {
            return Err(refusal(Kind::Permanent, failure.message(&self.name())));
        }
        self.mapped = mapped;
        let usable = self.usable_handle(volumes, memory, is_authoritative);
        self.obstacle = usable.as_ref().err().map(|refusal| refusal.message.clone());
        usable
    }

    /// Records a failure if `current`, which the MDM leader has reported, has replaced the attachment's mapping.
    pub(super) fn fail_if_replaced(&mut self, current: MappingIdentity) {
        if let (None, Some(failure)) = (self.record.failure, self.missed_revocation(current)) {
            self.fail(failure);
        }
    }

    /// Adds a connection to the group `number`, after the previous group has closed.
    pub(super) fn open(
        &mut self,
        (mapped, handle): (MappedVolume, Handle),
        (reference, number, relay): (&AttachmentRef, u64, u64),
        socket: &SharedSocket,
    ) -> Result<OpenStep, AttachRefusal> {
        let retry = |error: JoinError| refusal(Kind::Retry, error.to_string());
        if self.earlier_groups.contains(&number) {
            return Err(retry(JoinError::Ended));
        }
        if self.group.as_ref().is_none_or(|group| group.number() != number) {
            if let Some(previous) = self.end_group() {
                return Ok(OpenStep::WaitFor(previous));
            }
            self.earlier_groups.truncate(MAX_EARLIER_GROUPS - 1);
            if let Some(previous) = self.group.take() {
                self.earlier_groups.push_front(previous.number());
            }
            self.describe(reference);
            self.relay = (relay != 0).then(|| (relay, Instant::now()));
        }
        let group = self.group.get_or_insert_with(|| ConnectionGroup::new(number, &mapped.outdated));
        let member = group.join(socket).map_err(retry)?;
        let read_only = self.described().read_only;
        let table = self.id().parse().ok().filter(|_| self.described().driver() == pb::AttachDriver::Ublk);
        Ok(OpenStep::Opened(Box::new(Opened {
            member,
            mapped,
            read_only,
            data_offset: 0,
            table,
            backend: handle.backend,
        })))
    }

    /// Ends the current group, and returns it if some of its connections are still open.
    pub(super) fn end_group(&self) -> Option<Arc<ConnectionGroup>> {
        let group = self.group.as_ref()?;
        group.end();
        group.closed_at().is_none().then(|| Arc::clone(group))
    }

    /// Updates what is reported about the device.
    pub(super) fn describe(&mut self, reference: &AttachmentRef) {
        if self.record.reference != *reference {
            self.record.reference.clone_from(reference);
            self.record_changed();
        }
        if self.record.failure.is_none() && self.is_device_lost() {
            self.fail(Failure::DeviceLost);
        }
    }

    pub(super) fn record_heartbeat(&mut self, relay: u64) {
        if let Some((_, heard)) = self.relay.as_mut().filter(|(id, _)| *id == relay) {
            *heard = Instant::now();
        }
    }

    /// Records that IO has failed at the attachment's deadline, if it has one. Returns whether that is news.
    pub(super) fn record_expired_io(&mut self, why: String) -> bool {
        if self.described().io_deadline_ms == 0 {
            return false;
        }
        let is_news = self.report_expired_io().is_none();
        self.expired_io = Some((Instant::now(), why));
        is_news
    }

    /// Returns the device if it has not failed, but some of its IO recently did.
    pub(super) fn report_expired_io(&self) -> Option<pb::Attachment> {
        let (at, why) = self.expired_io.as_ref().filter(|_| self.record.failure.is_none())?;
        let reason = format!("in the last minute, a request was not served within its --io-deadline ({why})");
        (at.elapsed() < EXPIRED_IO_REPORTED_FOR).then(|| pb::Attachment { reason, ..self.report(None) })
    }

    /// Returns for how long and why a device that has not failed has had no working connection.
    pub(super) fn disconnection(&self) -> Option<(Duration, String)> {
        if self.record.failure.is_some() {
            return None;
        }
        let Some(since) = self.group.as_ref().map_or(Some(self.created), |group| group.closed_at()) else {
            let silence = self.relay?.1.elapsed();
            return (silence >= SILENT_AFTER).then(|| (silence, SILENT.to_owned()));
        };
        Some((since.elapsed(), self.obstacle.as_deref().unwrap_or(NOT_CONNECTED).to_owned()))
    }

    /// Returns the device with its state. `long_wait` is the reason why IO of the volume waits, if it does.
    pub(super) fn report(&self, long_wait: Option<String>) -> pb::Attachment {
        let disconnection = self.disconnection().filter(|(time, _)| *time >= PAUSED_AFTER).map(|(_, why)| why);
        let (state, reason) = match (self.record.failure, disconnection.or(long_wait)) {
            (Some(Failure::DeviceLost), _) => {
                (AttachmentState::Failed, format!("{}; detach it and attach it again", self.described().reason))
            }
            (Some(failure), _) => (AttachmentState::Failed, failure.message(&self.name())),
            (None, Some(reason)) => (AttachmentState::Paused, reason),
            (None, None) => (AttachmentState::Active, String::new()),
        };
        let mut reported = pb::Attachment { state: state.into(), reason, ..self.described().into_owned() };
        if state == AttachmentState::Failed {
            // The attach service removes a failed device, and the kernel reuses its name.
            reported.device.clear();
        }
        reported
    }

    /// Returns the volume's name when it was attached.
    pub(super) fn name(&self) -> String {
        self.described().volume.clone()
    }

    fn described(&self) -> Cow<'_, pb::Attachment> {
        self.record.reference.attachment.as_ref().map(Cow::Borrowed).unwrap_or_default()
    }

    fn is_device_lost(&self) -> bool {
        self.described().state() == AttachmentState::Failed
    }

    fn find_failure(&self, mapped: Option<&MappedVolume>, is_authoritative: bool) -> Option<Failure> {
        // Read before the mapping's token, because an unmap cancels both.
        let has_lost_session = self.handle.as_ref().is_some_and(|handle| handle.session.is_cancelled());
        let was_unmapped = self.mapped.as_ref().is_some_and(|before| before.ended.is_cancelled());
        let missed = mapped.filter(|_| is_authoritative).and_then(|mapped| self.missed_revocation(mapped.identity));
        if was_unmapped || (is_authoritative && mapped.is_none()) {
            Some(Failure::Unmapped)
        } else if missed.is_some() {
            missed
        } else if has_lost_session {
            Some(Failure::UnflushedWritesLost)
        } else if is_authoritative && mapped.is_some_and(|mapped| self.lacks_write_access(mapped)) {
            Some(Failure::WriteAccessRevoked)
        } else {
            // Release 0.4.0 stores the description of a lost device, but no failure.
            self.is_device_lost().then_some(Failure::DeviceLost)
        }
    }

    /// Returns the revocation that must have preceded `current`. A lower identity stems from a restore of the MDMs.
    fn missed_revocation(&self, current: MappingIdentity) -> Option<Failure> {
        if current.mapped > self.record.mapping.mapped {
            Some(Failure::Unmapped)
        } else if current.writable > self.record.mapping.writable && !self.described().read_only {
            Some(Failure::WriteAccessRevoked)
        } else {
            None
        }
    }

    fn lacks_write_access(&self, mapped: &MappedVolume) -> bool {
        mapped.info.read_only && !self.described().read_only
    }

    fn usable_handle(
        &mut self,
        volumes: &MappedVolumes,
        memory: &Arc<Semaphore>,
        is_authoritative: bool,
    ) -> Result<(MappedVolume, Handle), AttachRefusal> {
        // An outdated map must not shrink the device under its file system.
        let is_usable = |mapped: &MappedVolume| {
            let is_revoked = self.lacks_write_access(mapped) || self.missed_revocation(mapped.identity).is_some();
            is_authoritative || (!is_revoked && mapped.info.size.0 >= self.described().size_bytes)
        };
        let mapped = self.mapped.clone().filter(is_usable).ok_or_else(|| map_not_current(&self.name()))?;
        if let Some(handle) = &self.handle {
            return Ok((mapped, handle.clone()));
        }
        let cipher = volumes.cipher(&mapped).map_err(|why| missing_key(&self.name(), &why))?;
        let (mut backend, session) = volumes.backend(&mapped, cipher).ok_or_else(|| not_mapped(&self.name(), true))?;
        backend.set_deadline(match self.described().io_deadline_ms {
            0 => NO_DEADLINE,
            milliseconds => Duration::from_millis(milliseconds),
        });
        let handle = Handle { backend: Arc::new(ResumableBackend::new(backend, Arc::clone(memory))), session };
        self.handle = Some(handle.clone());
        self.changed.notify_one();
        Ok((mapped, handle))
    }

    fn fail(&mut self, failure: Failure) {
        // A refused first `open` is no event: it is retried, and leaves no attachment.
        if self.is_saved || self.group.is_some() {
            warn!("attachment failed: {}", failure.message(&self.name()));
        }
        self.record.failure = Some(failure);
        self.mapped = None;
        self.stop_io();
        self.record_changed();
    }

    fn stop_io(&mut self) {
        self.end_group();
        if let Some(handle) = self.handle.take() {
            handle.backend.close();
        }
    }

    fn record_changed(&mut self) {
        self.is_saved = false;
        self.changed.notify_one();
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        self.stop_io();
        self.removed.cancel();
    }
}
