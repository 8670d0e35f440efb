//! Records the faults that devices report.

use pflex_proto::ids::{DeviceId, Incarnation};

use crate::{
    command::{ErrorCode, proto},
    state::{
        apply::{CommandRejection, Context, Effect, audit::AuditEvent, done},
        feature,
        model::{Device, DeviceFaults, Severity},
    },
};

impl feature::Health {
    /// Records a device's fault counters. If none has increased, nothing changes and no audit event is created.
    pub(in crate::state::apply) fn record_device_faults(
        &mut self,
        context: Context,
        note: &proto::NoteDevice,
    ) -> Effect {
        let id = DeviceId(note.device_id);
        let before = self.devices.get(id).and_then(|device| device.faults).unwrap_or_default();
        let repaired_earlier = match before.incarnation == Incarnation(note.incarnation) {
            // MDMs from before content checks keep no such count.
            false if self.has_content_checks() => before.all_repaired(),
            _ => before.repaired_earlier,
        };
        let faults = DeviceFaults {
            incarnation: Incarnation(note.incarnation),
            repaired_blocks: note.repaired_blocks,
            repaired_earlier,
            unreadable_blocks: note.unreadable_blocks,
            scrub_bad_blocks: note.scrub_bad_blocks,
            scrub_mismatches: note.scrub_mismatches,
            recorded_at: context.log_time,
        };
        let Some(device) = self.devices.get(id).filter(|device| device.incarnation == faults.incarnation) else {
            let what =
                format!("its disk fault report is ignored: incarnation {} is not the registered one", note.incarnation);
            return Err(CommandRejection::new(ErrorCode::Precondition, format!("device {id}"), what));
        };
        if faults.since(device.faults.as_ref()).any() {
            self.update::<Device>(id, |device| device.faults = Some(faults));
        }
        done(id.get())
    }

    /// Builds the audit event for the disk faults counted since the previous report.
    pub(in crate::state::apply) fn device_faults_event(&self, note: &proto::NoteDevice) -> AuditEvent {
        let id = DeviceId(note.device_id);
        let mut changes = self.devices.changes().filter(|(device, ..)| *device == id);
        let new = changes
            .find_map(|(_, before, now)| Some(now?.faults?.since(before.and_then(|device| device.faults.as_ref()))));
        let new = new.unwrap_or_default();
        let severity = if new.is_critical() { Severity::Critical } else { Severity::Warning };
        AuditEvent::new("device.faults", self.audit().device_label(id), new.describe()).with_severity(severity)
    }
}
