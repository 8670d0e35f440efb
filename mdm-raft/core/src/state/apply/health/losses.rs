//! Known data losses. Each stays in the state, and so is a finding, until an administrator acknowledges it.

use std::collections::BTreeSet;

use pflex_proto::ids::PoolId;

use crate::{
    command::{LOSSES_VERSION, proto},
    state::{
        apply::{Effect, audit::AuditEvent, done},
        feature,
        model::{DataLoss, LossCause, Severity},
        rows::config::{ConfigKey, ConfigRow},
    },
};

/// Bounds each list of a loss, whose row is rewritten whole and read for each status.
const MAX_ENTRIES: usize = 1_024;

impl feature::Health {
    /// Returns the losses that no administrator has acknowledged.
    pub fn data_losses(&self) -> &[DataLoss] {
        match self.config.get(ConfigKey::DataLosses) {
            Some(ConfigRow::DataLosses(losses)) => losses,
            _ => &[],
        }
    }

    /// Whether losses are recorded. Older MDMs would not write the row, and all members must have the same rows.
    pub fn tracks_losses(&self) -> bool {
        self.position().command_version_used >= LOSSES_VERSION
    }

    /// Records that everything in a pool may lack acknowledged writes, also the volumes that users do not see.
    pub(in crate::state::apply) fn record_pool_loss(&mut self, cause: LossCause, source: &str, pool: PoolId) {
        self.verification_mut().mark_pool_rewritten(pool);
        self.record_loss(cause, source, &self.volumes_at_risk(pool));
    }

    /// Records that `volumes` may lack acknowledged writes. `source` names the pool, device, server or client.
    pub(in crate::state::apply) fn record_loss(&mut self, cause: LossCause, source: &str, volumes: &[String]) {
        if !self.tracks_losses() || volumes.is_empty() {
            return;
        }
        let trees = volumes.iter().filter_map(|name| Some(self.volume_by_name(name)?.vtree));
        let trees: BTreeSet<_> = trees.collect();
        trees.into_iter().for_each(|vtree| self.verification_mut().mark_tree_rewritten(vtree));
        let mut losses = self.data_losses().to_vec();
        let before = losses.iter().position(|loss| loss.cause() == cause).map(|at| losses.remove(at));
        let new = || DataLoss { cause: cause.into(), since_log_ms: self.log_time().get(), ..DataLoss::default() };
        let mut loss = before.clone().unwrap_or_else(new);
        let ids = volumes.iter().filter_map(|name| Some(self.volume_by_name(name)?.id.get()));
        loss.is_truncated |= add(&mut loss.volume_ids, ids) | add(&mut loss.sources, [source.to_owned()]);
        if before.as_ref() != Some(&loss) {
            losses.push(DataLoss { revision: self.revision().get(), ..loss });
            self.put(ConfigRow::DataLosses(losses));
        }
    }

    /// Adds the clones that this command made to the losses of their trees.
    pub(in crate::state::apply) fn extend_losses_to_clones(&mut self) {
        if self.data_losses().is_empty() {
            return;
        }
        let mut losses = self.data_losses().to_vec();
        let created = self.volumes.changes().filter_map(|(_, before, now)| now.filter(|_| before.is_none()));
        for clone in created.filter(|volume| !volume.frozen && !volume.is_internal()) {
            for loss in &mut losses {
                if self
                    .snapshots()
                    .volumes_of_tree(clone.vtree)
                    .any(|it| loss.volume_ids.binary_search(&it.id.get()).is_ok())
                {
                    loss.is_truncated |= add(&mut loss.volume_ids, [clone.id.get()]);
                }
            }
        }
        if losses != self.data_losses() {
            self.put(ConfigRow::DataLosses(losses));
        }
    }

    pub(in crate::state::apply) fn acknowledge_losses(&mut self, acknowledge: &proto::AcknowledgeLosses) -> Effect {
        let left: Vec<_> =
            self.data_losses().iter().filter(|loss| loss.revision > acknowledge.revision).cloned().collect();
        let count = self.data_losses().len() - left.len();
        if count > 0 && left.is_empty() {
            self.remove::<ConfigRow>(ConfigKey::DataLosses);
        } else if count > 0 {
            self.put(ConfigRow::DataLosses(left));
        }
        done(count as u64)
    }

    pub(in crate::state::apply) fn acknowledge_losses_event(acknowledge: &proto::AcknowledgeLosses) -> AuditEvent {
        let what = format!("the data loss known at revision {} was acknowledged", acknowledge.revision);
        AuditEvent::new("cluster.acknowledge-loss", "cluster", what).with_severity(Severity::Warning)
    }
}

/// Adds entries to a sorted list, and returns whether some had no room.
fn add<T: Ord>(list: &mut Vec<T>, more: impl IntoIterator<Item = T>) -> bool {
    list.extend(more);
    list.sort_unstable();
    list.dedup();
    let is_truncated = list.len() > MAX_ENTRIES;
    list.truncate(MAX_ENTRIES);
    is_truncated
}
