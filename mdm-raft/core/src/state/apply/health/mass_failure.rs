//! Records that the mass-failure guard holds (safety rule S23).

use crate::{
    command::proto,
    state::{
        apply::{Context, Effect, audit::AuditEvent, done, validate},
        feature,
        model::{EvictionHold, Severity},
        rows::config::ConfigRow,
    },
};

impl feature::Health {
    /// Records that an MDM leader lost contact with most servers and transferred its leadership instead of declaring
    /// them down. Its successor may declare them down.
    pub(in crate::state::apply) fn hold_evictions(&mut self, context: Context, hold: &proto::HoldEvictions) -> Effect {
        validate::text("evictions", "reason", &hold.why)?;
        self.put(ConfigRow::EvictionHold(EvictionHold { by: hold.node_id, at: context.log_time }));
        done(hold.node_id)
    }

    pub(in crate::state::apply) fn hold_evictions_event(hold: &proto::HoldEvictions) -> AuditEvent {
        let object = format!("mdm {}", hold.node_id);
        AuditEvent::new("eviction.hold", object, hold.why.clone()).with_severity(Severity::Warning)
    }
}
