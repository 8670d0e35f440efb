//! Audit events for the recovery that follows a restore from backup.

use super::{AuditEvent, object_names::counted};
use crate::{
    command::proto,
    state::{
        apply::pg::split::listed,
        feature,
        model::{Severity, VolumeData},
    },
};

impl feature::Audit {
    pub(in crate::state::apply) fn report_pgs_event(&self, report: &proto::ReportGroups) -> AuditEvent {
        let object = format!("sds {}", report.sds);
        let too_late = self.recovery().reported_too_late(report);
        if !too_late.is_empty() {
            let what = format!(
                "device {} reported snapshots after the recovery had ended, so writes may be missing from {}; \
                     check those volumes",
                report.device_id,
                listed(&too_late)
            );
            return AuditEvent::new("cluster.report", object.clone(), what)
                .by(object)
                .with_severity(Severity::Critical);
        }
        let what = match self.describe_pg_splits() {
            Some(split) => {
                format!("device {} reported a change made after the backup: {split}", report.device_id)
            }
            None => {
                format!("device {} reported its state from before the restore of the MDM metadata", report.device_id)
            }
        };
        AuditEvent::new("cluster.report", object.clone(), what).by(object)
    }

    pub(in crate::state::apply) fn end_recovery_event(&self, end: &proto::EndRecovery) -> AuditEvent {
        let how = match end.without.as_slice() {
            [] => String::new(),
            names => format!(" without {}: data and changes that only they had are lost", names.join(", ")),
        };
        let empty = match self.volumes.values().filter(|volume| volume.data == VolumeData::Missing).count() {
            0 => String::new(),
            count => format!("; no server has data for {}", counted(count, "volume")),
        };
        let what = format!("recovery from the backup ended{how}{}{empty}", self.describe_dropped_reports());
        let severity = if end.without.is_empty() { Severity::Warning } else { Severity::Critical };
        AuditEvent::new("cluster.end-recovery", "cluster", what).with_severity(severity)
    }
}
