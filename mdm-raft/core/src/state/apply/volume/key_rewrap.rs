//! Rotation of wrapping keys: a wrapped volume key is replaced by the same key under another wrapping key.
//!
//! Snapshots and clones carry the bytes of their origin, so matching by the old bytes changes them all in one step,
//! including one that was taken after the caller looked. The MDM cannot check the new bytes, and wrong ones make the
//! data unreadable. That is why a protected snapshot, which nobody may destroy, keeps its key.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    command::proto,
    state::{
        Checksum, Tag,
        apply::{Context, Effect, audit::AuditEvent, done, snapshot::barrier::merge_events, validate},
        feature,
        limits::{MAX_REWRAPPED_KEYS, MAX_WRAPPED_KEY_BYTES},
        model::Volume,
    },
};

/// Maximum number of volumes that the audit event of one key rotation names.
const MAX_LISTED_VOLUMES: usize = 1_024;

impl feature::Volumes {
    /// Replaces wrapped volume keys, and returns the number of volumes that changed.
    pub(in crate::state::apply) fn rewrap_keys(&mut self, context: Context, rewrap: &proto::RewrapKeys) -> Effect {
        if !(1..=MAX_REWRAPPED_KEYS).contains(&rewrap.keys.len()) {
            return Err(validate::invalid(
                "volume keys",
                format!("a rewrap request must have 1 to {MAX_REWRAPPED_KEYS} keys"),
            ));
        }
        let is_valid = |wrapped: &[u8]| (1..=MAX_WRAPPED_KEY_BYTES).contains(&wrapped.len());
        if !rewrap.keys.iter().all(|key| is_valid(&key.old) && is_valid(&key.new)) {
            return Err(validate::invalid(
                "volume keys",
                format!("a wrapped encryption key must have 1 to {MAX_WRAPPED_KEY_BYTES} bytes"),
            ));
        }
        // During the recovery from a backup, a cluster map that a server uploads later would bring the old keys back.
        self.topology().check_not_recovering("volume keys")?;
        let new_of: BTreeMap<_, _> = rewrap.keys.iter().map(|key| (&key.old, &key.new)).collect();
        let mut changes = Vec::new();
        let tags: BTreeSet<_> = new_of.keys().map(|old| Tag::WrappedKey(Checksum::of(old))).collect();
        for volume in tags.into_iter().flat_map(|tag| self.volumes.tagged(tag)) {
            if let Some(new) = new_of
                .get(&volume.wrapped_key)
                .filter(|_| self.snapshots().check_not_protected(context, volume).is_ok())
            {
                changes.push((volume.id, volume.pool, (*new).clone()));
            }
        }
        let pools: BTreeSet<_> = changes.iter().map(|(_, pool, _)| *pool).collect();
        pools.into_iter().try_for_each(|pool| self.recovery().check_not_dormant(pool))?;
        let count = changes.len() as u64;
        for (id, _, new) in changes {
            self.update::<Volume>(id, |volume| volume.wrapped_key = new);
        }
        done(count)
    }

    pub(in crate::state::apply) fn rewrap_keys_event(&self) -> AuditEvent {
        let event = |volume: &Volume| {
            AuditEvent::new(
                "volume.rotate-key",
                format!("volume {}", volume.name),
                "has a new wrapping key for its encryption key",
            )
        };
        let changed = self.volumes.changes().filter_map(|(.., now)| now);
        merge_events("volume.rotate-key", changed.take(MAX_LISTED_VOLUMES).map(event).collect())
    }
}
