//! The terms of the grace (safety rule S41). A server that is cut off keeps the terms that it last heard, so former
//! ones stay here until the leader retires them.

use pflex_proto::{ids::SdsId, pb::GraceTerms};

use crate::{
    command::proto,
    state::{
        apply::{Context, Effect, audit::AuditEvent, done},
        feature,
        limits::MAX_GRACE_TERMS,
        model::{Setting, Severity},
        rows::config::{ConfigKey, ConfigRow},
    },
};

impl feature::Auth {
    /// Returns the terms that servers may still use, oldest first. The last are in force.
    pub fn grace_terms(&self) -> &[GraceTerms] {
        match self.config.get(ConfigKey::Grace) {
            Some(ConfigRow::Grace(terms)) => terms,
            _ => &[],
        }
    }

    /// Returns the length of the grace in force, in seconds.
    pub fn grace_s(&self) -> u32 {
        self.grace_terms().last().map_or(0, |terms| terms.length_s)
    }

    /// Returns whether new terms are due, and there is room for them.
    pub fn needs_grace_terms(&self) -> bool {
        let terms = self.grace_terms();
        let wanted = self.wanted_grace_terms();
        let in_force = GraceTerms { revision: 0, ..terms.last().cloned().unwrap_or_default() };
        in_force != wanted && terms.len() < MAX_GRACE_TERMS && !self.is_recovering()
    }

    /// Returns the name of an attester, or `id:N` if it was removed.
    pub fn attester_name(&self, id: SdsId) -> String {
        self.sds(id).map_or_else(|| pflex_proto::id_in_place_of_name::by_id(id.get()), |sds| sds.name.clone())
    }

    pub(in crate::state::apply) fn update_grace(&mut self, context: Context, update: &proto::UpdateGrace) -> Effect {
        let mut terms = self.grace_terms().to_vec();
        let in_force = terms.pop();
        terms.retain(|former| !update.retired_revisions.contains(&former.revision));
        terms.extend(in_force);
        if self.needs_grace_terms() {
            terms.push(GraceTerms { revision: context.revision.get(), ..self.wanted_grace_terms() });
        }
        if terms != self.grace_terms() {
            self.put(ConfigRow::Grace(terms));
        }
        done(0_u64)
    }

    pub(in crate::state::apply) fn confirm_off_event(&self, confirm: &proto::ConfirmOff) -> AuditEvent {
        let names = Vec::from_iter(confirm.sds_ids.iter().map(|id| self.attester_name(SdsId(*id))));
        let what = format!("{} confirmed to be switched off, so fencing waits for no grace there", names.join(", "));
        AuditEvent::new("sds.confirm-off", "cluster", what).with_severity(Severity::Warning)
    }

    fn wanted_grace_terms(&self) -> GraceTerms {
        let length_s = u32::try_from(self.settings().get(Setting::GraceLength)).unwrap_or(u32::MAX);
        let started = self.all_sds().filter(|sds| length_s > 0 && sds.registration.is_some());
        match Vec::from_iter(started.map(|sds| sds.id.get())) {
            none if none.is_empty() => GraceTerms::default(),
            witness_ids => GraceTerms { revision: 0, length_s, witness_ids },
        }
    }
}
