//! The host's attachments by name, and what the RPCs do to them. All calls may block.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use pflex_common::attach::{MAX_ATTACHMENTS, driver_label};
use pflex_common::registration::is_legal_name;
use pflex_proto::id_in_place_of_name::id_of;
use pflex_proto::pb::{self, AttachRequest, AttachmentState, MappedVolumeInfo, attach_refusal::Kind};
use tonic::Status;
use tracing::{error, info, warn};

use crate::{
    Paths,
    attachment::Attachment,
    drivers::Driver,
    heartbeat, lock,
    record::{self, Record},
    sdc_socket,
};

/// How often all devices are checked, and persistent attachments without a device are retried.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two checks, so that a thousand links that reconnect do not cause a thousand.
const MIN_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How long a starting service waits for its devices to be adopted before it serves calls.
const ADOPTION_HEAD_START: Duration = Duration::from_secs(2);

/// All attachments of the host.
#[derive(Debug)]
pub(super) struct Registry {
    paths: Paths,
    changed: SyncSender<()>,
    table: Mutex<Table>,
}

#[derive(Debug)]
struct Table {
    attachments: BTreeMap<String, Arc<Attachment>>,
    /// The attachments that a thread is reconciling.
    reconciling: BTreeSet<String>,
    last_used: Instant,
    /// Set when the process is about to exit, after which nothing may be attached.
    is_closed: bool,
}

impl Registry {
    /// Loads the records, adopts their devices, and starts the thread that keeps them up to date.
    pub(super) fn start(paths: Paths) -> io::Result<Arc<Self>> {
        let (changed, changes) = std::sync::mpsc::sync_channel(1);
        let mut attachments = BTreeMap::new();
        for file in paths.record_files()? {
            match Record::load(&file) {
                Ok(record) => {
                    let name = record.volume.clone();
                    attachments.insert(name, Arc::new(Attachment::new(paths.clone(), record, changed.clone())));
                }
                Err(error) => error!(file = %file.display(), %error, "ignoring the record of an attachment"),
            }
        }
        let table = Table { attachments, reconciling: BTreeSet::new(), last_used: Instant::now(), is_closed: false };
        let registry = Arc::new(Self { paths, changed, table: Mutex::new(table) });
        // Give adoption a head start, so that the first answers do not describe devices that were not looked at yet.
        registry.all().into_iter().for_each(|attachment| registry.reconcile(attachment));
        let started = Instant::now();
        while !lock(&registry.table).reconciling.is_empty() && started.elapsed() < ADOPTION_HEAD_START {
            std::thread::sleep(Duration::from_millis(5));
        }
        let checked = Arc::clone(&registry);
        std::thread::Builder::new().name("check-devices".to_owned()).spawn(move || checked.check_forever(&changes))?;
        let beating = Arc::clone(&registry);
        std::thread::Builder::new().name("heartbeat".to_owned()).spawn(move || beating.send_heartbeats_forever())?;
        Ok(registry)
    }

    /// Refuses further attachments if there has been none, and no call, for `timeout`. Returns whether it did.
    pub(super) fn close_if_idle_for(&self, timeout: Duration) -> bool {
        let mut table = lock(&self.table);
        table.is_closed = table.attachments.is_empty() && table.last_used.elapsed() >= timeout;
        table.is_closed
    }

    pub(super) fn attach(&self, request: &AttachRequest) -> Result<pb::Attachment, Status> {
        let client_dir = Path::new(&request.client_dir);
        if !client_dir.is_absolute() {
            return Err(Status::invalid_argument("the client's data directory must be an absolute path"));
        }
        if matches!(pb::AttachDriver::try_from(request.driver), Err(_) | Ok(pb::AttachDriver::Nvme)) {
            return Err(Status::invalid_argument(format!("there is no driver {}", request.driver)));
        }
        let (record, volume) = match new_record(request) {
            Ok(found) => found,
            // While the client is away the name cannot be checked, but repeating an attach must still succeed.
            Err(status) if status.code() == tonic::Code::Unavailable => {
                let existing = self.named(&request.volume, |known| known.client_dir == client_dir);
                return existing.and_then(|existing| reuse(&existing, request).transpose()).ok_or(status)?;
            }
            Err(status) if status.code() == tonic::Code::NotFound => {
                let live = self.named(&request.volume, |_| true).map(|known| known.to_message());
                let renamed = live.filter(|live| live.state() == AttachmentState::Active);
                return Err(renamed.map_or(status, |renamed| name_is_taken(&renamed)));
            }
            Err(status) => return Err(status),
        };
        let attachment = Arc::new(Attachment::new(self.paths.clone(), record.clone(), self.changed.clone()));
        let mut change = attachment.change().expect("a new attachment has not been removed");
        while let Some(existing) = self.insert(&attachment)? {
            let known = existing.record();
            if existing.to_message().state() == AttachmentState::Failed {
                self.remove(&existing, request.replace_failed)?;
            } else if !is_same_volume(&known, &record) {
                return Err(name_is_taken(&existing.to_message()));
            } else if known.client != record.client {
                let message = format!("it is attached through client {} on this host; detach it first", known.client);
                return Err(Status::failed_precondition(message));
            } else if let Some(attached) = reuse(&existing, request)? {
                return Ok(attached);
            }
        }
        if let Err(status) = check_access(request, &volume).and_then(|()| change.create_device()) {
            if let Err(error) = change.remove() {
                warn!(volume = record.volume, %error, "cannot remove what a failed attach left");
            }
            self.forget(&attachment);
            return Err(status);
        }
        Ok(attachment.to_message())
    }

    pub(super) fn detach(&self, request: &pb::DetachRequest) -> Result<pb::DetachReply, Status> {
        let in_cluster = |known: &Record| request.cluster_id.is_empty() || known.cluster_id == request.cluster_id;
        let found = self.named(&request.volume, in_cluster).or_else(|| self.renamed_to(&request.volume, in_cluster));
        let Some(attachment) = found else {
            return Ok(pb::DetachReply::default());
        };
        let detached = attachment.to_message();
        let record = attachment.record();
        self.remove(&attachment, request.force)?;
        info!(volume = record.volume, force = request.force, "volume detached");
        Ok(pb::DetachReply { detached: Some(detached), client_dir: record.client_dir.display().to_string() })
    }

    /// Lists the attachments. Only the SDC knows whether the IO of a connected device waits for the cluster.
    pub(super) fn list(&self) -> Vec<pb::Attachment> {
        let mut silent_clients = HashMap::new();
        let describe = |attachment: &Arc<Attachment>| {
            let message = attachment.to_message();
            let dir = attachment.record().client_dir;
            if message.state() != AttachmentState::Active {
                return message;
            }
            let reason = silent_clients.get(&dir).cloned().unwrap_or_else(|| {
                match sdc_socket::lookup(&dir, &format!("id:{}", message.volume_id)) {
                    Ok(reply) => reply.volume.unwrap_or_default().waiting,
                    Err(error) => {
                        let reason = format!("client {} {}", message.client, sdc_socket::describe_failure(&error));
                        silent_clients.insert(dir, reason.clone());
                        reason
                    }
                }
            });
            let state = if reason.is_empty() { AttachmentState::Active } else { AttachmentState::Paused };
            pb::Attachment { state: state.into(), reason, ..message }
        };
        lock(&self.table).last_used = Instant::now();
        self.all().iter().map(describe).collect()
    }

    pub(super) fn has_io_deadline(&self) -> bool {
        self.all().iter().any(|attachment| attachment.record().io_deadline_ms > 0)
    }

    fn all(&self) -> Vec<Arc<Attachment>> {
        lock(&self.table).attachments.values().cloned().collect()
    }

    /// Finds an attachment by the name in its path, or by `id:N`.
    fn named(&self, volume: &str, is_eligible: impl Fn(&Record) -> bool) -> Option<Arc<Attachment>> {
        let mut table = lock(&self.table);
        table.last_used = Instant::now();
        let is_eligible = |known: &&Arc<Attachment>| is_eligible(&known.record());
        match id_of(volume) {
            Some(id) => {
                table.attachments.values().filter(is_eligible).find(|known| known.record().volume_id == id).cloned()
            }
            None => table.attachments.get(volume).filter(is_eligible).cloned(),
        }
    }

    /// Finds the attachment of a volume that got this name after it was attached.
    fn renamed_to(&self, volume: &str, is_eligible: impl Fn(&Record) -> bool) -> Option<Arc<Attachment>> {
        let mut all = self.all();
        all.retain(|known| is_eligible(&known.record()));
        let dirs: BTreeSet<PathBuf> = all.iter().map(|attachment| attachment.record().client_dir).collect();
        dirs.into_iter().find_map(|dir| {
            let id = sdc_socket::lookup(&dir, volume).ok()?.volume?.volume_id;
            let is_it = |record: Record| record.volume_id == id && record.client_dir == dir;
            all.iter().find(|known| is_it(known.record())).cloned()
        })
    }

    /// Adds an attachment, unless one with the same name or volume exists. Returns that one.
    fn insert(&self, attachment: &Arc<Attachment>) -> Result<Option<Arc<Attachment>>, Status> {
        let record = attachment.record();
        let mut table = lock(&self.table);
        let same_volume = || table.attachments.values().find(|known| is_same_volume(&known.record(), &record));
        if let Some(existing) = table.attachments.get(&record.volume).or_else(same_volume) {
            return Ok(Some(Arc::clone(existing)));
        }
        if table.is_closed {
            return Err(Status::unavailable("the attach service is stopping"));
        }
        if table.attachments.len() >= MAX_ATTACHMENTS {
            return Err(Status::resource_exhausted(format!("this host has {MAX_ATTACHMENTS} attachments, the limit")));
        }
        table.attachments.insert(record.volume, Arc::clone(attachment));
        Ok(None)
    }

    fn remove(&self, attachment: &Arc<Attachment>, force: bool) -> Result<(), Status> {
        let failed = |error: io::Error| Status::internal(format!("cannot remove the device: {error}"));
        if force {
            attachment.fail_io("the volume was detached by force");
        }
        let Some(mut change) = attachment.change() else { return Ok(()) };
        if !force && let Some(user) = change.user().map_err(failed)? {
            let remedy = "unmount or close it, or use `detach --force`, which makes its IO fail";
            return Err(Status::failed_precondition(format!("{user}; {remedy}")));
        }
        change.remove().map_err(failed)?;
        self.forget(attachment);
        Ok(())
    }

    /// Drops a removed attachment from the table. The caller still holds its change, so that nobody finds it removed.
    fn forget(&self, attachment: &Attachment) {
        let name = attachment.record().volume;
        let mut table = lock(&self.table);
        table.attachments.remove(&name);
        table.last_used = Instant::now();
    }

    fn check_forever(self: Arc<Self>, changes: &Receiver<()>) {
        loop {
            self.all().into_iter().filter(|one| one.needs_reconciling()).for_each(|one| self.reconcile(one));
            std::thread::sleep(MIN_CHECK_INTERVAL);
            let _changed_or_due = changes.recv_timeout(CHECK_INTERVAL);
        }
    }

    fn send_heartbeats_forever(&self) {
        loop {
            heartbeat::send(&self.all().iter().filter_map(|attachment| attachment.link()).collect::<Vec<_>>());
            std::thread::sleep(heartbeat::INTERVAL);
        }
    }

    /// Reconciles an attachment in a thread of its own, because that can block while the device's IO is paused.
    fn reconcile(self: &Arc<Self>, attachment: Arc<Attachment>) {
        let registry = Arc::clone(self);
        let name = attachment.record().volume;
        if !lock(&self.table).reconciling.insert(name.clone()) {
            return;
        }
        let volume = name.clone();
        let spawned = std::thread::Builder::new().name("reconcile".to_owned()).spawn(move || {
            if let Some(mut change) = attachment.change() {
                if let Err(error) = change.reconcile() {
                    warn!(volume, %error, "cannot update the device; retrying");
                    std::thread::sleep(CHECK_INTERVAL);
                }
                if change.is_removed() {
                    registry.forget(&attachment);
                }
            }
            lock(&registry.table).reconciling.remove(&volume);
        });
        if let Err(error) = spawned {
            warn!(volume = name, %error, "cannot start a thread to update the device; retrying");
            lock(&self.table).reconciling.remove(&name);
        }
    }
}

/// Asks the SDC about the volume, and returns the record that attaching it would have.
fn new_record(request: &AttachRequest) -> Result<(Record, MappedVolumeInfo), Status> {
    let reply = sdc_socket::lookup(Path::new(&request.client_dir), &request.volume).map_err(|error| {
        Status::unavailable(format!("the client in {} {}", request.client_dir, sdc_socket::describe_failure(&error)))
    })?;
    if let Some(refusal) = reply.refusal {
        return Err(match refusal.kind() {
            Kind::Retry => Status::unavailable(refusal.message),
            Kind::NotMapped => Status::not_found(refusal.message),
            Kind::Permanent => Status::failed_precondition(refusal.message),
        });
    }
    // The name becomes a path that root writes to, and the SDC runs as another user.
    let is_wanted =
        |volume: &MappedVolumeInfo| volume.name == request.volume || id_of(&request.volume) == Some(volume.volume_id);
    let volume = reply.volume.filter(|volume| is_wanted(volume) && volume.name.splitn(2, '@').all(is_legal_name));
    let volume = volume.ok_or_else(|| Status::internal("the client's reply names another volume"))?;
    let record = Record {
        version: record::VERSION,
        volume: volume.name.clone(),
        volume_id: volume.volume_id,
        cluster_id: reply.cluster_id,
        client: reply.client,
        client_dir: request.client_dir.clone().into(),
        requested_driver: Driver::from_message(request.driver()),
        read_only: request.read_only,
        persistent: request.persistent,
        no_activation: request.no_activation,
        io_deadline_ms: request.io_deadline_ms,
        owns_mapping: request.owns_mapping,
        instance: None,
    };
    Ok((record, volume))
}

fn name_is_taken(by: &pb::Attachment) -> Status {
    let path = &by.path;
    let id = by.volume_id;
    Status::failed_precondition(format!("{path} is another volume (id {id}) that had this name; detach it first"))
}

fn is_same_volume(one: &Record, other: &Record) -> bool {
    (&one.cluster_id, one.volume_id) == (&other.cluster_id, other.volume_id)
}

fn check_access(request: &AttachRequest, volume: &MappedVolumeInfo) -> Result<(), Status> {
    if volume.read_only && !request.read_only {
        return Err(Status::failed_precondition("it is mapped read-only; attach it with --read-only"));
    }
    let conflicts = volume.other_writers > 0 || (volume.other_readers > 0 && !request.read_only);
    if conflicts && !request.shared {
        return Err(Status::failed_precondition(
            "it is also mapped to another client; unmap it there, or use --shared if the hosts coordinate their IO",
        ));
    }
    Ok(())
}

/// Answers a repeated attach with the existing attachment. `None` if that has been removed or has failed.
fn reuse(existing: &Attachment, request: &AttachRequest) -> Result<Option<pb::Attachment>, Status> {
    let Some(mut change) = existing.change() else { return Ok(None) };
    let internal = |error: io::Error| Status::internal(format!("cannot update the attachment: {error}"));
    let known = existing.to_message();
    if known.state() == AttachmentState::Failed {
        return Ok(None);
    }
    if known.device.is_empty() {
        return Err(Status::unavailable(known.reason));
    }
    let difference = if known.read_only != request.read_only {
        Some(if known.read_only { "read-only" } else { "read-write" }.to_owned())
    } else if ![pb::AttachDriver::Auto, known.driver()].contains(&request.driver()) {
        Some(format!("with the {} driver", driver_label(known.driver())))
    } else {
        (known.io_deadline_ms != request.io_deadline_ms).then(|| "with another IO deadline".to_owned())
    };
    if let Some(difference) = difference {
        let message = format!("it is already attached {difference} as {}; detach it first", known.path);
        return Err(Status::failed_precondition(message));
    }
    change.publish().map_err(internal)?;
    change.drop_cache().map_err(internal)?;
    if (request.persistent && !known.persistent) || (known.persistent && request.no_activation) {
        change.make_persistent(request.no_activation).map_err(internal)?;
    }
    Ok(Some(existing.to_message()))
}
