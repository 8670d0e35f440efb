//! All attachments of this client, at most one for each volume.
//!
//! Each attachment has a task that follows its mapping, expires its suspended requests and writes its record, so an
//! `open` never waits for the disk. The record of a failed attachment stays until it is released or replaced, even
//! if its volume is deleted: the device may still be mounted.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::OptionFuture;
use pflex_common::{attach::MAX_ATTACHMENTS, map::MappingIdentity};
use pflex_proto::ids::VolumeId;
use pflex_proto::pb::{self, AttachRefusal, AttachmentRef, attach_refusal::Kind};
use tokio::sync::{Notify, Semaphore};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::{info, warn};

use super::{
    attachment::{Attachment, OpenStep, Opened},
    connection_group::SharedSocket,
    lock, not_mapped,
    records::{Failure, Record, Records},
    refusal,
};
use crate::{daemon::MappedVolumes, engine::Volume};

/// The memory that the suspended requests of all attachments may hold: as much as their connections share.
const MAX_SUSPENDED_BYTES: usize = 512 << 20;
/// An attachment without a connection is reported to the MDM as waiting IO after this time.
const LONG_DISCONNECTION: Duration = Duration::from_secs(5);
/// The delay before a record is written again after an error, such as a full disk.
const SAVE_RETRY_DELAY: Duration = Duration::from_secs(5);

type Table = HashMap<VolumeId, Attachment>;

/// The attachments of one SDC.
pub(crate) struct Attachments {
    volumes: Arc<MappedVolumes>,
    table: Mutex<Table>,
    /// Locked from reading a record in `table` until it is written, so that an older one never replaces a newer one.
    records: Arc<tokio::sync::Mutex<Records>>,
    suspended_memory: Arc<Semaphore>,
    report_due: Notify,
    tasks: TaskTracker,
    stopped: CancellationToken,
}

impl Attachments {
    pub(crate) fn new(volumes: Arc<MappedVolumes>, data_dir: PathBuf) -> Arc<Self> {
        Arc::new(Self {
            volumes,
            table: Mutex::default(),
            records: Arc::new(tokio::sync::Mutex::new(Records::in_dir(data_dir))),
            suspended_memory: Arc::new(Semaphore::new(MAX_SUSPENDED_BYTES)),
            report_due: Notify::new(),
            tasks: TaskTracker::new(),
            stopped: CancellationToken::new(),
        })
    }

    /// Loads the previous process's attachments. Their handles are opened at once, so that they learn of lost writes
    /// even if another connection's flush finds them.
    pub(crate) async fn restore(self: &Arc<Self>) {
        let records = Arc::clone(&self.records).lock_owned().await;
        let loaded = tokio::task::spawn_blocking(move || records.load()).await.unwrap_or_default();
        let mut table = lock(&self.table);
        for (volume, record) in loaded.into_iter().take(MAX_ATTACHMENTS) {
            let mut attachment = Attachment::new(volume, record, true);
            let _ = attachment.refresh(&self.volumes, &self.suspended_memory);
            self.insert(&mut table, volume, attachment);
        }
    }

    /// Returns the volume's attachment with its state, for the statistics.
    pub(crate) fn report(&self, volume: &Volume) -> Option<pb::Attachment> {
        let long_wait = volume.statistics().long_wait().map(|(_, why)| why);
        Some(lock(&self.table).get(&volume.id())?.report(long_wait))
    }

    /// Returns for how long and why the volume's device has had no connection, if that is worth a health warning.
    pub(crate) fn long_disconnection(&self, volume: VolumeId) -> Option<(Duration, String)> {
        lock(&self.table).get(&volume)?.disconnection().filter(|(time, _)| *time > LONG_DISCONNECTION)
    }

    /// Returns the attachments that have failed, and then those whose IO recently failed at its deadline.
    pub(crate) fn failed(&self) -> Vec<pb::Attachment> {
        let report = |it: &Attachment| it.record.failure.map(|_| it.report(None)).or_else(|| it.report_expired_io());
        let mut failed: Vec<_> = lock(&self.table).values().filter_map(report).collect();
        failed.sort_by_key(|it| (it.state() != pb::AttachmentState::Failed, it.volume_id));
        failed
    }

    /// Returns the number of attachments that have not failed.
    pub(crate) fn count(&self) -> usize {
        lock(&self.table).values().filter(|attachment| attachment.record.failure.is_none()).count()
    }

    /// Must precede the use of a new IO token, which may arrive before the cluster map. If the token's mapping is not
    /// the attachment's, fails the attachment and waits until its requests are dropped: the token would admit them.
    pub(crate) async fn prepare_for_token(&self, volume: VolumeId, mapping: MappingIdentity) {
        let (group, is_saved) = {
            let mut table = lock(&self.table);
            let Some(attachment) = table.get_mut(&volume) else { return };
            attachment.fail_if_replaced(mapping);
            if attachment.record.failure.is_none() {
                return;
            }
            (attachment.end_group(), attachment.is_saved)
        };
        if let Some(group) = group {
            group.closed().await;
        }
        // The next process may start from this token and an older cached map.
        if !is_saved {
            self.save(volume).await;
        }
    }

    /// Waits until [`Self::failed`] changes, or [`Self::count`] rises from zero. The MDM leader must learn that at once:
    /// it records the identity of a client's new mappings only if the client may have attachments. Cancel-safe.
    pub(crate) async fn report_due(&self) {
        self.report_due.notified().await;
    }

    pub(super) fn volumes(&self) -> &MappedVolumes {
        &self.volumes
    }

    /// Adds a connection to an attachment, which is created if it is new. `request` also has its group and relay.
    pub(super) async fn open(
        self: &Arc<Self>,
        volume: VolumeId,
        request: (&AttachmentRef, u64, u64),
        socket: &SharedSocket,
    ) -> Result<Box<Opened>, AttachRefusal> {
        loop {
            match self.try_open(volume, request, socket)? {
                OpenStep::Opened(opened) => return Ok(opened),
                OpenStep::WaitFor(group) => group.closed().await,
            }
        }
    }

    /// Updates an attachment's description. Does nothing if the attachment is unknown.
    pub(super) fn describe(&self, volume: VolumeId, reference: &AttachmentRef) {
        if let Some(attachment) = lock(&self.table).get_mut(&volume).filter(|known| known.id() == reference.id) {
            attachment.describe(reference);
        }
    }

    pub(super) fn heartbeat(&self, heartbeat: &pb::AttachHeartbeat) {
        lock(&self.table).values_mut().for_each(|attachment| attachment.record_heartbeat(heartbeat.relay));
        for volume in &heartbeat.expired_volume_ids {
            self.record_expired_io(VolumeId(*volume), "the client did not answer it".to_owned());
        }
    }

    /// Ends an attachment's connections and requests, and removes its record. Does nothing if it is unknown.
    pub(super) async fn release(&self, volume: VolumeId, id: &str) {
        loop {
            let group = {
                let mut table = lock(&self.table);
                let Some(attachment) = table.get(&volume).filter(|known| known.id() == id) else { return };
                let Some(group) = attachment.end_group() else {
                    info!(volume = attachment.name(), "volume detached");
                    table.remove(&volume);
                    break;
                };
                group
            };
            group.closed().await;
        }
        self.save(volume).await;
    }

    /// Drops suspended and throttled requests at the start of a shutdown. The devices resend them to the next process.
    pub(super) fn start_draining(&self) {
        let table = lock(&self.table);
        table.values().filter_map(|attachment| attachment.handle.as_ref()).for_each(|handle| handle.backend.close());
    }

    /// Writes the outstanding records and closes all handles, after the connections have ended.
    pub(super) async fn stop(&self) {
        self.stopped.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        lock(&self.table).clear();
    }

    fn record_expired_io(&self, volume: VolumeId, why: String) {
        if lock(&self.table).get_mut(&volume).is_some_and(|attachment| attachment.record_expired_io(why)) {
            self.report_due.notify_one();
        }
    }

    fn try_open(
        self: &Arc<Self>,
        volume: VolumeId,
        request @ (reference, ..): (&AttachmentRef, u64, u64),
        socket: &SharedSocket,
    ) -> Result<OpenStep, AttachRefusal> {
        let mut table = lock(&self.table);
        if let Some(known) = table.get_mut(&volume).filter(|known| known.id() == reference.id) {
            let usable = known.refresh(&self.volumes, &self.suspended_memory)?;
            return known.open(usable, request, socket);
        }
        let mapping = self.volumes.get(volume).0.map(|mapped| mapped.identity).unwrap_or_default();
        let mut new = Attachment::new(volume, Record { reference: reference.clone(), mapping, failure: None }, false);
        let usable = new.refresh(&self.volumes, &self.suspended_memory).map_err(|refusal| {
            if new.record.failure == Some(Failure::Unmapped) { not_mapped(&new.name(), true) } else { refusal }
        })?;
        match table.get(&volume).map(Attachment::end_group) {
            Some(Some(group)) => return Ok(OpenStep::WaitFor(group)),
            Some(None) => {}
            None => make_space(&mut table, &self.volumes)?,
        }
        let opened = new.open(usable, request, socket)?;
        info!(volume = new.name(), "volume attached");
        self.insert(&mut table, volume, new);
        Ok(opened)
    }

    fn insert(self: &Arc<Self>, table: &mut Table, volume: VolumeId, attachment: Attachment) {
        let supervising = Arc::clone(self).supervise(volume, attachment.removed.clone());
        if table.values().all(|known| known.record.failure.is_some()) {
            self.report_due.notify_one();
        }
        table.insert(volume, attachment);
        self.volumes.engine().enter(|| self.tasks.spawn(supervising));
    }

    /// Follows one attachment until it is `removed` or the process stops.
    async fn supervise(self: Arc<Self>, volume: VolumeId, removed: CancellationToken) {
        let mut maps = self.volumes.subscribe();
        let mut has_failed = false;
        loop {
            // Read first, so that a last pass records a failure that came just before the stop.
            let is_last = self.stopped.is_cancelled();
            maps.mark_unchanged();
            let (changed, handle, outdated, mut is_saved) = {
                let mut table = lock(&self.table);
                let Some(attachment) = table.get_mut(&volume).filter(|_| !removed.is_cancelled()) else { break };
                let is_authoritative = self.volumes.is_authoritative();
                let usable = attachment.refresh(&self.volumes, &self.suspended_memory).ok();
                if attachment.record.failure.is_some() && !std::mem::replace(&mut has_failed, true) {
                    self.report_due.notify_one();
                }
                let outdated = usable.filter(|_| is_authoritative).map(|(mapped, _)| mapped.outdated);
                (Arc::clone(&attachment.changed), attachment.handle.clone(), outdated, attachment.is_saved)
            };
            is_saved = is_saved || self.save(volume).await;
            if is_last {
                return;
            }
            tokio::select! {
                () = self.stopped.cancelled() => {}
                () = removed.cancelled() => {}
                () = changed.notified() => {}
                // A working attachment does not wake for the changes of other volumes.
                Some(()) = OptionFuture::from(outdated.as_ref().map(CancellationToken::cancelled)) => {}
                Ok(()) = maps.changed(), if outdated.is_none() => {}
                Some(()) = OptionFuture::from(handle.as_ref().map(|handle| handle.session.cancelled())) => {}
                Some(()) = OptionFuture::from(handle.as_ref().map(|handle| handle.backend.expire())) => {}
                Some(why) = OptionFuture::from(handle.as_ref().map(|handle| handle.backend.next_failure())) => {
                    self.record_expired_io(volume, why);
                }
                () = tokio::time::sleep(SAVE_RETRY_DELAY), if !is_saved => {}
            }
        }
        if has_failed {
            self.report_due.notify_one();
        }
        self.save(volume).await;
    }

    /// Writes the volume's current record, or removes the file if there is none. Returns whether that succeeded.
    async fn save(&self, volume: VolumeId) -> bool {
        let records = Arc::clone(&self.records).lock_owned().await;
        let record = lock(&self.table).get_mut(&volume).map(|attachment| {
            attachment.is_saved = true;
            attachment.record.clone()
        });
        let saved = tokio::task::spawn_blocking(move || records.save(volume, record.as_ref())).await;
        let Err(error) = saved.unwrap_or_else(|ended| Err(ended.into())) else { return true };
        warn!(%volume, %error, "cannot update the attachment's record in the data directory");
        if let Some(attachment) = lock(&self.table).get_mut(&volume) {
            attachment.is_saved = false;
        }
        false
    }
}

/// Makes space in a full table by forgetting the oldest attachment whose volume was unmapped or deleted.
fn make_space(table: &mut Table, volumes: &MappedVolumes) -> Result<(), AttachRefusal> {
    if table.len() < MAX_ATTACHMENTS {
        return Ok(());
    }
    let unmapped = table
        .iter()
        .filter(|(volume, it)| it.record.failure == Some(Failure::Unmapped) || volumes.is_deleted(**volume));
    let Some((&oldest, _)) = unmapped.min_by_key(|(_, attachment)| attachment.created) else {
        let message = format!("this client has {MAX_ATTACHMENTS} attached volumes, the maximum; detach one first");
        return Err(refusal(Kind::Retry, message));
    };
    table.remove(&oldest);
    Ok(())
}
