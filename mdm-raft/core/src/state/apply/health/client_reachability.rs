//! Records which servers clients report as unreachable. No decision is made here; see
//! `state::reachability`.

use pflex_base::display::format_ms;
use pflex_proto::ids::{LogTime, SdsId, VolumeId};

use crate::{
    command::proto,
    state::{
        apply::{CommandRejection, Context, Effect, audit::AuditEvent, done, validate},
        feature,
        limits::{MAX_BATCH, MAX_UNREACHABLE, MAX_WAITING_VOLUMES},
        model::{Component, Health, Kind, Severity, UnreachableServer},
    },
};

const REACH_KIND: &str = "component.reach";

impl feature::Health {
    /// Stores each client's unreachable servers. Skips clients and servers that were removed in the meantime.
    pub(in crate::state::apply) fn record_reachability(
        &mut self,
        context: Context,
        report: &proto::JudgeReach,
    ) -> Effect {
        if report.clients.len() > MAX_BATCH {
            return Err(validate::limit("clients", MAX_BATCH, "clients in one command"));
        }
        let parsed = report.clients.iter().map(|client| Ok((client.sdc_id, parse_unreachable(client)?)));
        let parsed = parsed.collect::<Result<Vec<_>, CommandRejection>>()?;
        for (id, mut unreachable) in parsed {
            let component = Component { kind: Kind::Sdc, id };
            unreachable.retain(|unreachable| self.sds.contains(unreachable.sds));
            let known = self.health.get(component);
            if !self.sdcs.contains(id.into()) || known.map_or(&[][..], |health| &health.unreachable) == unreachable {
                continue;
            }
            let health =
                known.cloned().unwrap_or_else(|| Health::active(component, context.log_time, context.revision));
            self.put(Health { unreachable, ..health });
        }
        done(0_u64)
    }

    /// Builds the audit event for servers that became unreachable or reachable for a client. A change in which volumes
    /// are stalled creates none.
    pub(in crate::state::apply) fn reachability_event(&self) -> Option<AuditEvent> {
        let now = self.log_time();
        let mut audit_events = Vec::new();
        for (component, before, after) in self.health.changes() {
            let Some(object) = self.component_label(component) else { continue };
            let of = |health: Option<&Health>| health.map_or_else(Vec::new, |health| health.unreachable.clone());
            let before = of(before);
            let after = of(after);
            let lacks = |of: &[UnreachableServer], sds: SdsId| !of.iter().any(|unreachable| unreachable.sds == sds);
            for unreachable in after.iter().filter(|unreachable| lacks(&before, unreachable.sds)) {
                let what = self.describe_unreachable(unreachable, now);
                let event = AuditEvent::new(REACH_KIND, object.clone(), what).with_severity(Severity::Warning);
                let project = self.sdc(component.id.into()).map_or("", |sdc| &sdc.project);
                let mut stalled = unreachable.volumes.iter().filter_map(|id| self.volume(*id));
                let names_others = stalled.any(|volume| self.projects().hides(&volume.project, project));
                audit_events.push(if names_others { event.for_project("") } else { event });
            }
            for unreachable in before.iter().filter(|unreachable| lacks(&after, unreachable.sds)) {
                let seconds = now.get().saturating_sub(unreachable.since.get()) / 1_000;
                let what = format!(
                    "reaches {} again, or no longer needs it, after {}",
                    self.audit().server_phrase(unreachable.sds),
                    format_ms(seconds * 1_000)
                );
                audit_events.push(AuditEvent::new(REACH_KIND, object.clone(), what));
            }
        }
        if audit_events.len() > 1 { Some(AuditEvent::merged(REACH_KIND, audit_events)) } else { audit_events.pop() }
    }
}

fn parse_unreachable(client: &proto::ClientReach) -> Result<Vec<UnreachableServer>, CommandRejection> {
    let object = format!("sdc #{}", client.sdc_id);
    if client.unreached.len() > MAX_UNREACHABLE {
        return Err(validate::limit(object, MAX_UNREACHABLE, "unreachable servers of one client"));
    }
    let parse = |unreachable: &proto::UnreachedSds| {
        if unreachable.volume_ids.len() > MAX_WAITING_VOLUMES {
            return Err(validate::limit(object.clone(), MAX_WAITING_VOLUMES, "volumes that wait for one server"));
        }
        Ok(UnreachableServer {
            sds: SdsId(unreachable.sds_id),
            since: LogTime(unreachable.since_log_ms),
            why: validate::text(&object, "reason", &unreachable.why)?,
            volumes: unreachable.volume_ids.iter().copied().map(VolumeId).collect(),
        })
    };
    client.unreached.iter().map(parse).collect()
}
