//! Pool scrubs and disk fault counters.
//!
//! The state records only that a scrub was requested and how the last one ended. Devices report progress in heartbeats.

use pflex_proto::ids::{DeviceId, Incarnation, PoolId};

use crate::{
    command::{ErrorCode, proto},
    state::{
        State,
        apply::{CommandRejection, Context, Effect, audit::AuditEvent, done},
        model::{DeviceFaults, Moment, PoolScrub, ScrubFindings, Severity},
    },
};

impl State {
    pub(in crate::state::apply) fn start_scrub(&mut self, context: Context, start: &proto::StartScrub) -> Effect {
        let pool = self.named_pool(&start.pool)?;
        let (id, last) = (pool.id, pool.scrub);
        if let Some(scrub) = last.filter(PoolScrub::is_running) {
            let what = format!("scrub {} is already running", scrub.pass);
            return Err(CommandRejection::new(ErrorCode::Precondition, format!("pool {}", start.pool), what));
        }
        let scrub = PoolScrub {
            pass: last.map_or(0, |scrub| scrub.pass) + 1,
            started: now(context),
            ended: None,
            found: ScrubFindings::default(),
        };
        self.pools.update(id, |pool| pool.scrub = Some(scrub));
        done(id.get())
    }

    pub(in crate::state::apply) fn start_scrub_event(start: &proto::StartScrub) -> AuditEvent {
        let what = "scrub started: all replicas of every chunk are read and compared";
        AuditEvent::new("pool.scrub", format!("pool {}", start.pool), what)
    }

    pub(in crate::state::apply) fn end_scrub(&mut self, context: Context, end: &proto::EndScrub) -> Effect {
        let id = PoolId(end.pool_id);
        let runs = |scrub: &PoolScrub| scrub.is_running() && scrub.pass == end.pass;
        if !self.pools.get(id).and_then(|pool| pool.scrub).is_some_and(|scrub| runs(&scrub)) {
            let what = format!("scrub {} is not running", end.pass);
            return Err(CommandRejection::new(ErrorCode::Precondition, format!("pool #{id}"), what));
        }
        let found = end.found.unwrap_or_default();
        let found = ScrubFindings {
            chunks: found.chunks,
            bad_blocks: found.bad_blocks,
            mismatches: found.mismatches,
            unreadable_chunks: found.unreadable_chunks,
        };
        self.pools.update(id, |pool| {
            if let Some(scrub) = &mut pool.scrub {
                (scrub.ended, scrub.found) = (Some(now(context)), found);
            }
        });
        done(id.get())
    }

    pub(in crate::state::apply) fn end_scrub_event(&self, end: &proto::EndScrub) -> AuditEvent {
        let pool = self.pool(PoolId(end.pool_id)).map_or_else(|| "?".to_owned(), |pool| pool.name.clone());
        let found = end.found.unwrap_or_default();
        let what = format!(
            "scrub {} finished: {} chunks compared, {} unreadable blocks found, {} replicas differed despite \
                 valid checksums, {} chunks not fully readable on any replica",
            end.pass, found.chunks, found.bad_blocks, found.mismatches, found.unreadable_chunks
        );
        let severity = match (found.mismatches + found.unreadable_chunks, found.bad_blocks) {
            (0, 0) => Severity::Info,
            (0, _) => Severity::Warning,
            _ => Severity::Critical,
        };
        AuditEvent::new("pool.scrub", format!("pool {pool}"), what).with_severity(severity)
    }

    /// Records a device's fault counters. If none has increased, nothing changes and no audit event is created.
    pub(in crate::state::apply) fn record_device_faults(
        &mut self,
        context: Context,
        note: &proto::NoteDevice,
    ) -> Effect {
        let id = DeviceId(note.device_id);
        let faults = DeviceFaults {
            incarnation: Incarnation(note.incarnation),
            repaired_blocks: note.repaired_blocks,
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
            self.devices.update(id, |device| device.faults = Some(faults));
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
        AuditEvent::new("device.faults", self.device_label(id), new.describe()).with_severity(severity)
    }
}

const fn now(context: Context) -> Moment {
    Moment { revision: context.revision, at: context.log_time, wall_ms: context.wall_time_ms }
}
