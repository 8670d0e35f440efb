//! Whether the client API requires authentication, and the callers that it has refused.

use crate::{
    command::{ErrorCode, proto},
    state::{
        apply::{CommandRejection, Context, Effect, audit::AuditEvent, done, validate},
        feature,
        limits::MAX_REFUSED_CALLERS,
        model::{Cluster, Severity},
        rows::config::ConfigRow,
    },
};

impl feature::Auth {
    /// Sets whether callers of the client API must authenticate.
    pub(in crate::state::apply) fn set_authentication_required(&mut self, close: &proto::CloseAccess) -> Effect {
        let Some(cluster) = self.cluster().cloned() else {
            return Err(CommandRejection::new(ErrorCode::NotBootstrapped, "cluster", "it is not bootstrapped yet"));
        };
        self.put(ConfigRow::Cluster(Cluster { requires_authentication: !close.open, ..cluster }));
        done(0_u64)
    }

    /// Records an audit event for API callers that were denied access. Changes no other state.
    pub(in crate::state::apply) fn record_rejected_callers(
        &mut self,
        context: Context,
        note: &proto::NoteRefusals,
    ) -> Effect {
        if note.callers.is_empty() || note.callers.len() > MAX_REFUSED_CALLERS {
            let what = format!(
                "a report of refused API requests must have 1 to {MAX_REFUSED_CALLERS} callers, got {}",
                note.callers.len()
            );
            return Err(validate::invalid("refusals", what));
        }
        let mut audit_events = Vec::new();
        for caller in &note.callers {
            let who = validate::text("refusals", "caller", &caller.who)?;
            let what = validate::text("refusals", "reason", &caller.what)?;
            let times = if caller.times == 1 { String::new() } else { format!(" {} times", caller.times) };
            audit_events.push(AuditEvent::new("access.refused", who, format!("was refused{times}: {what}")));
        }
        let audit_event = match audit_events.len() {
            1 => audit_events.remove(0),
            _ => AuditEvent::merged("access.refused", audit_events),
        };
        self.audit_mut().put_event(context, audit_event.with_severity(Severity::Warning));
        done(0_u64)
    }

    pub(in crate::state::apply) fn authentication_required_event(close: &proto::CloseAccess) -> AuditEvent {
        if close.open {
            let what = "authentication is off: the API accepts requests from anyone who can reach it";
            return AuditEvent::new("cluster.open", "cluster", what).with_severity(Severity::Warning);
        }
        AuditEvent::new("cluster.close", "cluster", "authentication is on: the API accepts only authenticated requests")
    }
}
