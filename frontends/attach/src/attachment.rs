//! The life cycle of one attachment: creating its device, adopting it after a restart, following the volume's size, and
//! removing it.
//!
//! The record is saved before a device is created and removed after the device, so a crash at any point leaves nothing
//! that the next process does not know about. Changes are serialised by [`Attachment::change`]; reading the state and
//! failing the IO never wait for one, because a change can block for as long as IO is paused.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, mpsc::SyncSender};
use std::time::Duration;

use pflex_common::attach::sdc_record_file;
use pflex_proto::ids::VolumeId;
use pflex_proto::pb::{self, AttachDriver, AttachmentRef, AttachmentState, attach_socket_request::Request};
use tonic::Status;
use tracing::{info, warn};
use uuid::Uuid;

use crate::{
    Paths, device_node,
    drivers::{Device, DeviceSpec, Driver},
    helper,
    link::Link,
    lock,
    record::{Instance, Record, boot_id},
    sdc_socket,
};

/// A volume that is attached to this host, or is to be attached once its client is up.
#[derive(Debug)]
pub(crate) struct Attachment {
    paths: Paths,
    /// Wakes the service, which then calls [`Change::reconcile`] where it is needed.
    changed: SyncSender<()>,
    state: Mutex<State>,
    /// Held during a change. `true` once the attachment has been removed.
    removed: Mutex<bool>,
}

#[derive(Debug)]
struct State {
    record: Record,
    /// `None` while this process serves no device for the attachment.
    link: Option<Arc<Link>>,
    /// Why there is no device yet.
    pending_reason: String,
    /// Whether the SDC has yet to learn that the device has failed.
    is_failure_unreported: bool,
}

/// The exclusive right to change an attachment.
pub(crate) struct Change<'a> {
    attachment: &'a Attachment,
    removed: MutexGuard<'a, bool>,
}

impl Attachment {
    pub(crate) fn new(paths: Paths, record: Record, changed: SyncSender<()>) -> Self {
        let state = State {
            record,
            link: None,
            pending_reason: "the device is being set up".to_owned(),
            is_failure_unreported: true,
        };
        Self { paths, changed, state: Mutex::new(state), removed: Mutex::new(false) }
    }

    /// Waits for other changes. Returns `None` if one of them removed the attachment.
    pub(crate) fn change(&self) -> Option<Change<'_>> {
        let removed = lock(&self.removed);
        (!*removed).then_some(Change { attachment: self, removed })
    }

    pub(crate) fn record(&self) -> Record {
        lock(&self.state).record.clone()
    }

    /// Makes the device's IO fail, which also ends a change that is waiting for IO.
    pub(crate) fn fail_io(&self, reason: &str) {
        if let Some(link) = self.link() {
            link.fail(reason.to_owned());
        }
    }

    /// Whether [`Change::reconcile`] has anything to do.
    pub(crate) fn needs_reconciling(&self) -> bool {
        let record = self.record();
        let link = self.link();
        match (&record.instance, link) {
            (Some(Instance { failure: Some(_), boot_id: boot, .. }), _) if *boot == boot_id() => {
                lock(&self.state).is_failure_unreported
            }
            (Some(instance), Some(link)) => instance.device().is_some_and(|device| {
                let has_other_size = || link.size().is_some_and(|size| device.size() != Some(size));
                let has_no_link = || !self.paths.link_dir().join(&record.volume).is_symlink();
                link.has_failed() || !device.exists() || has_other_size() || has_no_link()
            }),
            (None, _) | (_, None) => true,
        }
    }

    /// Describes the attachment as it is now.
    pub(crate) fn to_message(&self) -> pb::Attachment {
        let record = self.record();
        let failure = record.instance.as_ref().and_then(|instance| instance.failure.clone());
        let is_gone = record.instance.as_ref().and_then(Instance::device).is_some_and(|device| !device.exists());
        let (state, reason) = match (failure, self.link()) {
            (Some(failure), _) => (AttachmentState::Failed, failure),
            (None, Some(link)) if is_gone && !link.has_failed() => (AttachmentState::Failed, REMOVED.to_owned()),
            (None, Some(link)) => link.condition(),
            (None, None) => (AttachmentState::Paused, lock(&self.state).pending_reason.clone()),
        };
        let message = pb::Attachment { state: state.into(), reason, ..self.describe(&record) };
        // The device's number may already belong to another volume.
        if is_gone { pb::Attachment { device: String::new(), size_bytes: 0, ..message } } else { message }
    }

    pub(crate) fn link(&self) -> Option<Arc<Link>> {
        lock(&self.state).link.clone()
    }

    fn describe(&self, record: &Record) -> pb::Attachment {
        let instance = record.instance.as_ref();
        let driver = instance.map(|instance| instance.driver).or(record.requested_driver);
        let device = instance.and_then(Instance::device);
        pb::Attachment {
            volume: record.volume.clone(),
            volume_id: record.volume_id,
            client: record.client.clone(),
            path: self.paths.link_dir().join(&record.volume).display().to_string(),
            device: device.map(|device| format!("/dev/{}", device.name())).unwrap_or_default(),
            size_bytes: device.and_then(|device| device.size()).unwrap_or(0),
            driver: driver.map_or(AttachDriver::Auto, Driver::to_message).into(),
            read_only: record.read_only,
            persistent: record.persistent,
            io_deadline_ms: record.io_deadline_ms,
            owns_mapping: record.owns_mapping,
            ..Default::default()
        }
    }

    fn reference(&self, id: Uuid) -> AttachmentRef {
        let record = self.record();
        AttachmentRef { id: id.to_string(), attachment: Some(self.describe(&record)), cluster_id: record.cluster_id }
    }
}

impl Change<'_> {
    /// Creates the device. After an error nothing is left of it.
    pub(crate) fn create_device(&mut self) -> Result<(), Status> {
        let driver = Driver::choose(self.attachment.record().requested_driver).map_err(Status::failed_precondition)?;
        let instance =
            Instance { id: Uuid::new_v4(), boot_id: boot_id().to_owned(), driver, index: None, failure: None };
        let created = self.try_create_device(&instance);
        if created.is_err()
            && let Err(error) = self.remove_device()
        {
            warn!(volume = self.attachment.record().volume, %error, "cannot remove a device that was not completed");
        }
        created
    }

    /// Returns why the device is in use, as a sentence, or `None` if it is idle or gone.
    pub(crate) fn user(&self) -> io::Result<Option<String>> {
        let record = self.attachment.record();
        let device = record.instance.as_ref().and_then(Instance::device);
        let Some(device) = device.filter(|device| device.exists() && device.size().is_some()) else { return Ok(None) };
        let path = self.attachment.describe(&record).path;
        match helper::find_user(device) {
            Ok(user) => Ok(user.map(|user| format!("{path} {user}"))),
            // A failed device that cannot even be opened has no IO left to lose.
            Err(_) if self.attachment.to_message().state() == AttachmentState::Failed => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Removes the device and the record. IO that is still issued fails.
    pub(crate) fn remove(&mut self) -> io::Result<()> {
        self.remove_device()?;
        self.attachment.record().remove(&self.attachment.paths)?;
        *self.removed = true;
        Ok(())
    }

    /// Creates the link to the device, unless it is there.
    pub(crate) fn publish(&mut self) -> io::Result<()> {
        let record = self.attachment.record();
        let device = record.instance.as_ref().and_then(Instance::device);
        let activates = record.persistent && !record.no_activation;
        device.map_or(Ok(()), |device| {
            device_node::publish(&self.attachment.paths, &record.volume, &device.name(), activates)
        })
    }

    /// Drops the device's cached data, which another host may have overwritten.
    pub(crate) fn drop_cache(&self) -> io::Result<()> {
        self.attachment.record().instance.as_ref().and_then(Instance::device).map_or(Ok(()), helper::drop_cache)
    }

    /// Makes the attachment return at each boot.
    pub(crate) fn make_persistent(&mut self, no_activation: bool) -> io::Result<()> {
        self.update(|record| (record.persistent, record.no_activation) = (true, no_activation))?;
        self.publish()?;
        if let (Some(link), Some(instance)) = (self.attachment.link(), self.attachment.record().instance) {
            link.describe(self.attachment.reference(instance.id));
        }
        Ok(())
    }

    /// Adopts the device of an earlier process, or clears away what is left of it.
    fn take_over(&mut self) -> io::Result<()> {
        let record = self.attachment.record();
        let instance = record.instance.filter(|instance| instance.boot_id == boot_id());
        let device = match instance.map(|instance| (instance.device(), instance.failure)) {
            Some((_, Some(_failure))) => return Ok(()),
            Some((Some(device), None)) => device,
            // The host has rebooted, or the previous process died before the device was complete.
            Some((None, None)) | None if record.persistent => return self.remove_device(),
            Some((None, None)) | None => return self.remove(),
        };
        match self.adopt(device) {
            Ok(()) => Ok(()),
            // The device is intact, and its IO waits for another attempt.
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Err(_) if record.persistent && matches!(self.user(), Ok(None)) => self.remove_device(),
            Err(error) => self.record_failure(format!("the device is stale: {error}")),
        }
    }

    /// Brings the kernel and the record in line with the link, or restores a persistent attachment.
    pub(crate) fn reconcile(&mut self) -> io::Result<()> {
        let record = self.attachment.record();
        let instance = record.instance.filter(|instance| instance.boot_id == boot_id());
        let device = instance.as_ref().and_then(Instance::device);
        match (device, self.attachment.link()) {
            _ if instance.is_some_and(|instance| instance.failure.is_some()) => {
                self.report_failure();
                Ok(())
            }
            (Some(_), Some(link)) if link.has_failed() => self.record_failure(link.condition().1),
            (Some(device), Some(_)) if !device.exists() || device.has_lost_its_number() => {
                self.record_failure(REMOVED.to_owned())
            }
            (Some(device), Some(link)) => {
                if let Some(size) = link.size().filter(|size| device.size() != Some(*size)) {
                    helper::resize(device, size)?;
                    info!(volume = record.volume, size, "the device was resized");
                    link.describe(self.attachment.reference(device.id));
                }
                self.publish()
            }
            (None, _) if record.persistent => self.restore(),
            (Some(_), None) | (None, _) => self.take_over(),
        }
    }

    pub(crate) fn is_removed(&self) -> bool {
        *self.removed
    }

    fn try_create_device(&mut self, instance: &Instance) -> Result<(), Status> {
        let failed = |error: io::Error| Status::internal(format!("cannot create the device: {error}"));
        self.update(|record| record.begin(instance.clone())).map_err(failed)?;
        let record = self.attachment.record();
        let link = self.new_link(instance.id, instance.driver).map_err(failed)?;
        lock(&self.attachment.state).link = Some(Arc::clone(&link));
        let sockets = link.connect(instance.driver.connections()).ok_or_else(|| match link.condition() {
            (AttachmentState::Failed, reason) => Status::failed_precondition(reason),
            (_, reason) => Status::unavailable(reason),
        })?;
        let size = link.size().ok_or_else(|| Status::internal("the client reported no size"))?;
        let device = instance.driver.create(&spec(&record, instance.id), size, &link, sockets).map_err(failed)?;
        let complete = Instance { index: Some(device.index), ..instance.clone() };
        self.update(|record| record.instance = Some(complete)).map_err(failed)?;
        self.publish().map_err(failed)?;
        link.describe(self.attachment.reference(instance.id));
        info!(volume = record.volume, device = device.name(), "volume attached");
        Ok(())
    }

    /// Serves a device that an earlier process created. `NotFound` means that it can never be served again.
    fn adopt(&mut self, device: Device) -> io::Result<()> {
        if !device.exists() {
            return Err(io::Error::new(io::ErrorKind::NotFound, REMOVED));
        }
        let record = self.attachment.record();
        let link = self.new_link(device.id, device.driver)?;
        device.adopt(&spec(&record, device.id), &link)?;
        lock(&self.attachment.state).link = Some(link);
        info!(volume = record.volume, device = device.name(), "device adopted");
        if let Err(error) = self.publish() {
            warn!(volume = record.volume, %error, "cannot check the link to the device");
        }
        Ok(())
    }

    /// Tries to create a new device for a persistent attachment.
    fn restore(&mut self) -> io::Result<()> {
        self.remove_device()?;
        let record = self.attachment.record();
        // Asking first keeps the attempts cheap while the client is down: creating a device saves the record.
        let reason = match sdc_socket::lookup(&record.client_dir, &format!("id:{}", record.volume_id)) {
            Err(error) => format!("client {} {}", record.client, sdc_socket::describe_failure(&error)),
            Ok(pb::AttachSocketReply { refusal: Some(refusal), .. }) => refusal.message,
            Ok(_) => match self.create_device() {
                Ok(()) => return Ok(()),
                Err(status) => {
                    // The failed link has woken the service, which would try again at once.
                    std::thread::sleep(Duration::from_secs(1));
                    status.message().to_owned()
                }
            },
        };
        let reason = format!("the device does not exist yet: {reason}");
        if std::mem::replace(&mut lock(&self.attachment.state).pending_reason, reason.clone()) != reason {
            warn!(volume = record.volume, "{reason}");
        }
        Ok(())
    }

    fn record_failure(&mut self, reason: String) -> io::Result<()> {
        let record = self.attachment.record();
        warn!(volume = record.volume, "the attachment has failed: {reason}");
        self.attachment.fail_io(&reason);
        let device = record.instance.as_ref().and_then(Instance::device);
        device_node::withdraw(&self.attachment.paths, &record.volume, device.map(|device| device.name()).as_deref())?;
        // A failed device is removed at once, so that its IO cannot start to wait again when this process exits.
        device.map_or(Ok(()), remove_from_kernel)?;
        self.update(|record| record.instance.iter_mut().for_each(|instance| instance.failure = Some(reason.clone())))?;
        self.report_failure();
        Ok(())
    }

    /// Tells the SDC, which reports a failed attachment to the cluster until it is detached.
    fn report_failure(&self) {
        let record = self.attachment.record();
        let Some(instance) = &record.instance else { return };
        let failed =
            AttachmentRef { attachment: Some(self.attachment.to_message()), ..self.attachment.reference(instance.id) };
        let reply = sdc_socket::query(&record.client_dir, Request::Describe(failed));
        lock(&self.attachment.state).is_failure_unreported = reply.is_err();
    }

    fn remove_device(&mut self) -> io::Result<()> {
        let record = self.attachment.record();
        let Some(instance) = record.instance.clone() else { return Ok(()) };
        self.attachment.fail_io("the volume was detached");
        let device = instance.device().or_else(|| Device::find(instance.driver, instance.id));
        device_node::withdraw(&self.attachment.paths, &record.volume, device.map(|device| device.name()).as_deref())?;
        device.map_or(Ok(()), remove_from_kernel)?;
        instance.driver.remove_leftovers(instance.id);
        self.release(&record, &instance);
        let mut state = lock(&self.attachment.state);
        state.link = None;
        state.record.instance = None;
        Ok(())
    }

    /// Makes the SDC forget the device, which it would otherwise report as disconnected.
    fn release(&self, record: &Record, instance: &Instance) {
        let release = Request::Release(self.attachment.reference(instance.id));
        if instance.boot_id == boot_id() && sdc_socket::query(&record.client_dir, release).is_err() {
            let _ = std::fs::remove_file(sdc_record_file(&record.client_dir, VolumeId(record.volume_id)));
        }
    }

    fn new_link(&self, id: Uuid, driver: Driver) -> io::Result<Arc<Link>> {
        let attachment = self.attachment;
        let dir = attachment.record().client_dir;
        let changed = attachment.changed.clone();
        Ok(Arc::new(Link::new(dir, attachment.reference(id), driver.data_offset(), changed)?))
    }

    fn update(&mut self, change: impl FnOnce(&mut Record)) -> io::Result<()> {
        let mut record = self.attachment.record();
        change(&mut record);
        record.save(&self.attachment.paths)?;
        lock(&self.attachment.state).record = record;
        Ok(())
    }
}

const REMOVED: &str = "another program removed the device";

/// A device that is still open stays until it is closed. Its reads must fail, instead of returning cached data.
fn remove_from_kernel(device: Device) -> io::Result<()> {
    device.remove()?;
    if device.exists()
        && device.size().is_some()
        && let Err(error) = helper::purge_cache(device)
    {
        warn!(device = device.name(), %error, "cannot drop the page cache of a removed device");
    }
    Ok(())
}

fn spec(record: &Record, id: Uuid) -> DeviceSpec {
    let io_deadline = (record.io_deadline_ms > 0).then(|| Duration::from_millis(record.io_deadline_ms));
    DeviceSpec { id, read_only: record.read_only, io_deadline }
}
