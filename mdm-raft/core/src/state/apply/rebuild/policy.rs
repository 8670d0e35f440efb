//! A pool's rebuild policy: resync rate and spare space. Devices receive the policy through the cluster map.

use pflex_base::display::size::format_size;
use pflex_proto::{
    ids::PoolId,
    rebuild_policy::{RebuildMode, RebuildPolicy},
};

use crate::{
    command::proto,
    state::{
        apply::{Effect, audit::AuditEvent, done, validate},
        feature,
        model::Pool,
    },
};

impl feature::Rebuild {
    /// Sets the policy of one pool or of all pools, atomically: an invalid value changes nothing.
    pub(in crate::state::apply) fn set_rebuild_policy(&mut self, set: &proto::SetRebuildPolicy) -> Effect {
        let pools: Vec<PoolId> = match set.pool.as_str() {
            "" => self.pools.values().map(|pool| pool.id).collect(),
            name => vec![self.pool_by_name(name).ok_or_else(|| validate::not_found("pool", name))?.id],
        };
        let policies: Vec<(PoolId, RebuildPolicy)> = pools
            .iter()
            .filter_map(|id| self.pools.get(*id))
            .map(|pool| Ok((pool.id, updated_policy(pool.rebuild, set)?)))
            .collect::<Result<_, _>>()?;
        for (id, policy) in policies {
            if self.pools.get(id).is_some_and(|pool| pool.rebuild != policy) {
                self.update::<Pool>(id, |pool| pool.rebuild = policy);
            }
        }
        done(0_u64)
    }

    pub(in crate::state::apply) fn set_rebuild_policy_event(set: &proto::SetRebuildPolicy) -> AuditEvent {
        let what = describe_change(set);
        let object = if set.pool.is_empty() { "all pools".to_owned() } else { format!("pool {}", set.pool) };
        AuditEvent::new("rebuild.policy", object, what)
    }
}

/// Describes a change of a pool's resync rate limits or spare space, for the audit event.
pub(crate) fn describe_change(set: &proto::SetRebuildPolicy) -> String {
    let mut words = Vec::new();
    words.extend(set.paused.map(|paused| if paused { "paused".to_owned() } else { "resumed".to_owned() }));
    words.extend(set.mode.and_then(RebuildMode::from_number).map(|mode| format!("mode {mode}")));
    words.extend(set.bytes_per_second.map(|bytes| match bytes {
        0 => "no rate limit".to_owned(),
        bytes => format!("rate limit {}/s", format_size(bytes)),
    }));
    words.extend(set.concurrency.map(|chunks| format!("{chunks} chunks at once")));
    words.extend(set.spare_percent.map(|percent| format!("{percent} % spare space on each device")));
    format!("rebuild policy: {}", if words.is_empty() { "unchanged".to_owned() } else { words.join(", ") })
}

fn updated_policy(
    before: RebuildPolicy,
    set: &proto::SetRebuildPolicy,
) -> Result<RebuildPolicy, crate::state::apply::CommandRejection> {
    let refused = |what: String| validate::invalid("rebuild policy", what);
    let mut policy = before;
    if let Some(mode) = set.mode {
        policy.mode = RebuildMode::from_number(mode).ok_or_else(|| refused(format!("unknown mode {mode}")))?;
    }
    if let Some(bytes) = set.bytes_per_second {
        let least = RebuildPolicy::MIN_BYTES_PER_SECOND;
        if bytes > 0 && bytes < least {
            return Err(refused(format!(
                "the rate must be at least {}/s, or 0 for no limit; got {}/s",
                format_size(least),
                format_size(bytes)
            )));
        }
        policy.bytes_per_second = bytes;
    }
    if let Some(chunks) = set.concurrency {
        let most = RebuildPolicy::MAX_CONCURRENCY;
        if !(1..=most).contains(&chunks) {
            return Err(refused(format!("the concurrency must be from 1 to {most} chunks, got {chunks}")));
        }
        policy.concurrency = chunks;
    }
    if let Some(percent) = set.spare_percent {
        let most = RebuildPolicy::MAX_SPARE_PERCENT;
        if percent > most {
            return Err(refused(format!("the spare space must be at most {most} %, got {percent} %")));
        }
        policy.spare_percent = percent;
    }
    policy.paused = set.paused.unwrap_or(policy.paused);
    Ok(policy)
}
