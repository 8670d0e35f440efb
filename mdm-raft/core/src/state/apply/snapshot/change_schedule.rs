//! Renames, pauses and secures snapshot schedules. `planner::schedules` acts on the flags.

use super::schedule::policy_name;
use crate::{
    command::{ErrorCode, proto},
    state::{
        apply::{CommandRejection, Effect, audit::AuditEvent, done, validate},
        feature,
        model::{FormerName, Policy},
    },
};

/// The most former names that a schedule remembers for its snapshots.
const MAX_FORMER_NAMES: usize = 16;

impl feature::Snapshots {
    pub(in crate::state::apply) fn change_policy(&mut self, change: &proto::ChangePolicy) -> Effect {
        let mut policy = self.named_policy(&change.name)?.clone();
        if policy.secure && change.secure == Some(false) {
            let what = "a secure schedule stays secure; move its volumes to a new schedule";
            return Err(CommandRejection::new(ErrorCode::Precondition, format!("schedule {}", policy.name), what));
        }
        if let Some(name) = change.new_name.as_ref().filter(|name| **name != policy.name) {
            policy = self.renamed_policy(policy, name)?;
        }
        policy.paused = change.paused.unwrap_or(policy.paused);
        policy.secure = change.secure.unwrap_or(policy.secure);
        let id = policy.id;
        self.update::<Policy>(id, |row| *row = policy);
        done(id.0)
    }

    /// Snapshots keep their names, because hosts may use them. The schedule remembers each name that one still carries.
    fn renamed_policy(&self, mut policy: Policy, new_name: &str) -> Result<Policy, CommandRejection> {
        let name = policy_name(new_name)?;
        if self.policy_by_name(&name).is_some_and(|other| other.id != policy.id) {
            return Err(validate::exists("schedule", &name));
        }
        let object = format!("schedule {}", policy.name);
        let old_name = std::mem::replace(&mut policy.name, name);
        policy.former_names.push(FormerName { name: old_name, last_barrier: self.counters().barrier });
        let is_carried = |former: &FormerName| {
            let part = format!("@{}.", former.name);
            let mut being_taken = self.barriers.values().flat_map(|barrier| &barrier.volumes).map(|one| &one.name);
            self.snapshots_named_after(&former.name).next().is_some() || being_taken.any(|name| name.contains(&part))
        };
        policy.former_names.retain(is_carried);
        if policy.former_names.len() > MAX_FORMER_NAMES {
            return Err(validate::limit(object, MAX_FORMER_NAMES, "former names that snapshots still carry"));
        }
        Ok(policy)
    }

    pub(in crate::state::apply) fn change_policy_event(change: &proto::ChangePolicy) -> AuditEvent {
        let mut changes = Vec::new();
        changes.extend(change.new_name.as_ref().map(|_| format!("renamed from {}", change.name)));
        changes.extend(change.paused.map(|paused| if paused { "paused" } else { "resumed" }.to_owned()));
        changes.extend(change.secure.filter(|secure| *secure).map(|_| "protects its new snapshots".to_owned()));
        let what = if changes.is_empty() { "unchanged".to_owned() } else { changes.join(", ") };
        let name = change.new_name.as_ref().unwrap_or(&change.name);
        AuditEvent::new("schedule.change", format!("schedule {name}"), what)
    }
}
