//! A pool's own fullness thresholds, which replace the cluster's settings for it.

use crate::{
    command::proto,
    state::{
        apply::{Effect, audit::AuditEvent, done, validate},
        feature,
        model::{Pool, Thresholds},
    },
};

impl feature::Topology {
    pub(in crate::state::apply) fn set_pool_thresholds(&mut self, set: &proto::SetPoolThresholds) -> Effect {
        let pool = self.named_pool(&set.pool)?;
        let own = Thresholds {
            filling: set.filling_percent.unwrap_or(pool.thresholds.filling),
            nearly_full: set.nearly_full_percent.unwrap_or(pool.thresholds.nearly_full),
        };
        let Thresholds { filling, nearly_full } = self.capacity().effective_thresholds(own);
        let id = pool.id;
        let object = format!("pool {}", pool.name);
        if filling.max(nearly_full) > 100 {
            let what = format!("a threshold must be at most 100 %, got {} %", filling.max(nearly_full));
            return Err(validate::invalid(object, what));
        }
        // The cluster's settings may be in any order, and returning to them is always allowed.
        if filling > nearly_full && own != Thresholds::default() {
            let what =
                format!("the filling threshold ({filling} %) must not exceed the nearly-full one ({nearly_full} %)");
            return Err(validate::invalid(object, what));
        }
        self.update::<Pool>(id, |pool| pool.thresholds = own);
        done(id.get())
    }

    pub(in crate::state::apply) fn set_pool_thresholds_event(set: &proto::SetPoolThresholds) -> AuditEvent {
        let describe = |(stage, percent): (&str, Option<u32>)| match percent? {
            0 => Some(format!("{stage} at the cluster's setting")),
            percent => Some(format!("{stage} at {percent} %")),
        };
        let stages = [("filling", set.filling_percent), ("nearly full", set.nearly_full_percent)];
        let changes: Vec<String> = stages.into_iter().filter_map(describe).collect();
        let what = if changes.is_empty() { "unchanged".to_owned() } else { changes.join(", ") };
        AuditEvent::new("pool.thresholds", format!("pool {}", set.pool), format!("capacity thresholds: {what}"))
    }
}
