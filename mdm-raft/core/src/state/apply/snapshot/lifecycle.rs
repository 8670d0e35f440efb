//! Operations on existing snapshots: naming, cloning, making writable, protecting and deleting. `barrier` takes
//! snapshots.
//!
//! A snapshot is a volume named `VOLUME@NAME`. While it exists, its volume's name stays reserved; otherwise
//! `VOLUME@monday` would appear to belong to another volume.

use std::collections::{BTreeMap, BTreeSet};

use pflex_base::display::format_ms;
use pflex_proto::{
    ids::{ByteCount, LayerId, PoolId, VolumeEpoch, VolumeId, VtreeId},
    internal_volume,
};

use super::barrier::{StagedTrees, merge_events};
use crate::{
    command::{ErrorCode, proto},
    state::{
        apply::{CommandRejection, Context, Effect, audit::AuditEvent, created, done, validate},
        feature,
        limits::{MAX_PROTECTED_MS, MAX_SNAPSHOT_NAME_BYTES, MAX_TREE_VOLUMES, MAX_VOLUMES},
        model::{BarrierId, Protection, Volume},
    },
};

impl Volume {
    /// Returns a new volume row in the same volume tree, with `head` as its head layer and without snapshot or schedule
    /// attributes.
    pub(in crate::state::apply) fn derive_volume(&self, head: LayerId, created_wall_ms: u64) -> Self {
        Self {
            layer: head,
            head,
            created_wall_ms,
            epoch: VolumeEpoch(1),
            frozen: false,
            is_rewritten: false,
            snapshot_of: None,
            barrier: None,
            created_by_barrier: None,
            policy: None,
            tick: None,
            protected: None,
            ..self.clone()
        }
    }
}

impl feature::Snapshots {
    /// Creates a writable clone of a read-only snapshot. No data is copied.
    pub(in crate::state::apply) fn clone_snapshot(&mut self, context: Context, clone: &proto::CloneSnapshot) -> Effect {
        let snapshot = self.named_volume(&clone.snapshot)?.clone();
        let object = format!("volume {}", snapshot.name);
        if !snapshot.frozen {
            let what = "it is writable, so cloning it needs a snapshot barrier (a consistent point in its writes); \
                 clone a read-only snapshot of it instead";
            return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
        }
        self.topology().check_not_recovering(&object)?;
        self.recovery().check_not_dormant(snapshot.pool)?;
        let name = self.new_volume_name(&clone.name)?;
        created(self.add_clone(context, &snapshot, name)?.get(), false)
    }

    /// Adds a clone of a snapshot. The caller has checked the clone's name, and that the snapshot is read-only.
    pub(in crate::state::apply) fn add_clone(
        &mut self,
        context: Context,
        snapshot: &Volume,
        name: String,
    ) -> Result<VolumeId, CommandRejection> {
        self.check_snapshot_limits([snapshot].into_iter(), true)?;
        let mut staged_trees = StagedTrees::default();
        let head = staged_trees.add_layer(self, snapshot, snapshot.head, None)?;
        staged_trees.commit(self);
        Ok(self.volumes_mut().add_volume(Volume { name, ..snapshot.derive_volume(head, context.wall_time_ms) }))
    }

    pub(in crate::state::apply) fn clone_snapshot_event(clone: &proto::CloneSnapshot) -> AuditEvent {
        AuditEvent::new("volume.clone", format!("volume {}", clone.name), format!("cloned from {}", clone.snapshot))
    }

    /// Makes a snapshot writable; it remains a snapshot of its volume. Needs no snapshot barrier, because it had no
    /// writers. Idempotent.
    pub(in crate::state::apply) fn make_snapshot_writable(&mut self, thaw: &proto::ThawSnapshot) -> Effect {
        let snapshot = self.named_snapshot(&thaw.snapshot)?.clone();
        if !snapshot.frozen {
            return done(snapshot.id.get());
        }
        let object = format!("volume {}", snapshot.name);
        self.topology().check_not_recovering(&object)?;
        self.recovery().check_not_dormant(snapshot.pool)?;
        self.check_no_open_barrier(&snapshot)?;
        if snapshot.protected.is_some() {
            let what = "it is protected and cannot be made writable; clone it instead";
            return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
        }
        self.projects().check_quota(&object, &snapshot.project, snapshot.size.get())?;
        if let Some(pool) = self.pools.get(snapshot.pool) {
            self.volumes().check_overcommit(&object, pool, snapshot.size, ByteCount(0))?;
        }
        let mut staged_trees = StagedTrees::default();
        let head = staged_trees.add_layer(self, &snapshot, snapshot.head, None)?;
        staged_trees.commit(self);
        self.update::<Volume>(snapshot.id, |volume| {
            volume.head = head;
            volume.frozen = false;
            volume.is_rewritten = false;
        });
        done(snapshot.id.get())
    }

    pub(in crate::state::apply) fn make_snapshot_writable_event(thaw: &proto::ThawSnapshot) -> AuditEvent {
        AuditEvent::new("snapshot.thaw", format!("volume {}", thaw.snapshot), "is now writable")
    }

    /// Protects a snapshot from deletion for `for_ms` from now. Never shortens an existing protection.
    pub(in crate::state::apply) fn protect_snapshot(
        &mut self,
        context: Context,
        protect: &proto::ProtectSnapshot,
    ) -> Effect {
        let snapshot = self.named_snapshot(&protect.snapshot)?;
        let id = snapshot.id;
        let object = format!("volume {}", snapshot.name);
        if !snapshot.frozen {
            let what = "it is writable, and only read-only snapshots can be protected; take a snapshot of it";
            return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
        }
        let Protection { until, until_wall_ms } = protection(context, &object, protect.for_ms)?;
        self.update::<Volume>(id, |volume| {
            let longest = |before: Protection| Protection {
                until: before.until.max(until),
                until_wall_ms: before.until_wall_ms.max(until_wall_ms),
            };
            volume.protected = Some(volume.protected.map_or(Protection { until, until_wall_ms }, longest));
        });
        done(id.get())
    }

    pub(in crate::state::apply) fn protect_snapshot_event(protect: &proto::ProtectSnapshot) -> AuditEvent {
        let what = format!("protected from deletion for {}", format_ms(protect.for_ms));
        AuditEvent::new("snapshot.protect", format!("volume {}", protect.snapshot), what)
    }

    /// Refuses to delete a snapshot that is still protected by log time or by the proposing leader's wall clock.
    pub(in crate::state::apply) fn check_not_protected(
        &self,
        context: Context,
        volume: &Volume,
    ) -> Result<(), CommandRejection> {
        let Some(protected) = volume.protected else { return Ok(()) };
        if !protected.is_in_effect(context.log_time, context.wall_time_ms) {
            return Ok(());
        }
        let by_log = protected.until.get().saturating_sub(context.log_time.get());
        let left = by_log.max(protected.until_wall_ms.saturating_sub(context.wall_time_ms)).div_ceil(60_000);
        let what = format!(
            "it is protected for another {}, and a protection cannot be shortened",
            format_ms(left.saturating_mul(60_000))
        );
        Err(CommandRejection::new(ErrorCode::Precondition, format!("volume {}", volume.name), what))
    }

    /// Deletes snapshots atomically: all or none.
    pub(in crate::state::apply) fn delete_snapshots(
        &mut self,
        context: Context,
        delete: &proto::DeleteSnapshots,
    ) -> Effect {
        let mut snapshots: Vec<&Volume> = Vec::new();
        if delete.cut_id != 0 {
            snapshots.extend(self.snapshots_after(VolumeId(0), None, Some(BarrierId(delete.cut_id))));
            if snapshots.is_empty() {
                return Err(CommandRejection::new(
                    ErrorCode::NotFound,
                    format!("group {}", delete.cut_id),
                    "it has no snapshots",
                ));
            }
        }
        for name in &delete.snapshots {
            snapshots.push(self.named_snapshot(name)?);
        }
        snapshots.iter().try_for_each(|snapshot| self.volumes().check_deletable(context, snapshot))?;
        let ids: BTreeSet<VolumeId> = snapshots.iter().map(|snapshot| snapshot.id).collect();
        self.volumes_mut().remove_snapshots(ids.iter().copied());
        done(ids.len() as u64)
    }

    pub(in crate::state::apply) fn delete_snapshots_event(&self) -> AuditEvent {
        let gone = self.volumes.changes().filter_map(|(_, before, _)| before);
        let audit_event =
            |snapshot: &Volume| AuditEvent::new("snapshot.delete", format!("volume {}", snapshot.name), "deleted");
        merge_events("snapshot.delete", gone.map(audit_event).collect())
    }

    pub(in crate::state::apply) fn named_snapshot(&self, name: &str) -> Result<&Volume, CommandRejection> {
        let volume = self.volume_by_name(name).ok_or_else(|| validate::not_found("snapshot", name))?;
        if volume.snapshot_of.is_some() {
            return Ok(volume);
        }
        Err(validate::invalid(format!("volume {name}"), "it is not a snapshot; snapshots are named VOLUME@NAME"))
    }

    /// Checks the volume count limits for one new snapshot or clone of each of `copied`. If these are writable
    /// (`written`), also checks the pool's over-commit limit and the project's quota.
    pub(in crate::state::apply) fn check_snapshot_limits<'a>(
        &self,
        copied: impl Iterator<Item = &'a Volume> + Clone,
        written: bool,
    ) -> Result<(), CommandRejection> {
        let to_come: usize = self.barriers.values().map(|barrier| barrier.volumes.len()).sum();
        if self.volumes.len() + to_come + copied.clone().count() > MAX_VOLUMES {
            return Err(validate::limit("volume", MAX_VOLUMES, "volumes"));
        }
        let mut trees: BTreeMap<VtreeId, usize> = BTreeMap::new();
        let mut bytes: BTreeMap<PoolId, u64> = BTreeMap::new();
        let mut projects: BTreeMap<&str, u64> = BTreeMap::new();
        for volume in copied.clone() {
            let sum = projects.entry(&volume.project).or_default();
            *sum = sum.saturating_add(volume.size.get());
            *trees.entry(volume.vtree).or_default() += 1;
            let sum = bytes.entry(volume.pool).or_default();
            *sum = sum.saturating_add(volume.size.get());
        }
        for (tree, more) in trees {
            // A volume in an open snapshot barrier counts as two, because its snapshot or clone is about to be created.
            let there: usize = self.volumes_of_tree(tree).map(|volume| 1 + usize::from(volume.barrier.is_some())).sum();
            if there + more > MAX_TREE_VOLUMES {
                // The tree's first volume may be another project's.
                let own = copied.clone().find(|it| it.vtree == tree && !it.project.is_empty());
                let first = own.filter(|_| self.projects().has_boundary_rules()).or(self.volumes_of_tree(tree).next());
                let first = first.map_or("", |volume| volume.name.as_str());
                let of = "volumes, snapshots and clones in one volume tree";
                return Err(self
                    .volumes()
                    .unless_flattening(tree, validate::limit(format!("volume {first}"), MAX_TREE_VOLUMES, of)));
            }
        }
        for (project, bytes) in projects.into_iter().filter(|_| written) {
            self.projects().check_quota("volume", project, bytes)?;
        }
        for (pool, bytes) in bytes.into_iter().filter(|_| written) {
            if let Some(pool) = self.pools.get(pool) {
                self.volumes().check_overcommit(
                    &format!("pool {}", pool.name),
                    pool,
                    ByteCount(bytes),
                    ByteCount(0),
                )?;
            }
        }
        Ok(())
    }

    /// Returns the full name for a new snapshot, after checking that it is valid and free.
    pub(in crate::state::apply) fn new_snapshot_name(
        &self,
        volume: &Volume,
        name: &str,
    ) -> Result<String, CommandRejection> {
        let full_name = snapshot_name(&volume.name, name)?;
        self.check_name_free(&full_name, None)?;
        Ok(full_name)
    }

    /// Returns the name for a new volume, after checking that it is valid and free.
    pub(in crate::state::apply) fn new_volume_name(&self, name: &str) -> Result<String, CommandRejection> {
        let name = validate::name("volume", name)?;
        self.check_name_free(&name, None)?;
        Ok(name)
    }

    /// Refuses a volume name that is in use, reserved by an open snapshot barrier, or held by a deleted volume's
    /// snapshots. `by` is the volume being renamed, if any.
    fn check_name_free(&self, name: &str, by: Option<VolumeId>) -> Result<(), CommandRejection> {
        self.check_name_unused(name, by)?;
        if self.volumes().staging_named(name).next().is_none() {
            return Ok(());
        }
        let what = "the name is reserved for a volume that is being restored from a backup or replicated from a peer";
        Err(CommandRejection::new(ErrorCode::AlreadyExists, format!("volume {name}"), what))
    }

    /// Like [`Self::check_name_free`], but ignores staging volumes.
    pub(in crate::state::apply) fn check_name_unused(
        &self,
        name: &str,
        by: Option<VolumeId>,
    ) -> Result<(), CommandRejection> {
        let taken = self.volume_by_name(name).filter(|other| Some(other.id) != by);
        let is_reserved = self.barriers.values().flat_map(|barrier| &barrier.volumes).any(|one| one.name == name);
        if taken.is_some() || is_reserved {
            return Err(validate::exists("volume", name));
        }
        // Snapshots named `NAME@...` reserve the name only if their volume was deleted.
        if self.volume_by_name(name).is_none()
            && let Some((snapshot, id)) = self.names.snapshots_under(name).next()
        {
            let what = format!(
                "the name is reserved by snapshot {snapshot} of a deleted volume; bring the volume back with \
                     `pflex snapshot restore {snapshot}`, or delete its snapshots first"
            );
            let owner = self.volume(*id).map_or("", |snapshot| &snapshot.project);
            let refusal = CommandRejection::new(ErrorCode::AlreadyExists, format!("volume {name}"), what);
            return Err(refusal.or_outside(owner, validate::exists("volume", name).what));
        }
        Ok(())
    }

    /// Renames a volume together with its snapshots.
    pub(in crate::state::apply) fn rename_volume(&mut self, old: &str, new: &str) -> Effect {
        let volume = self.named_volume(old)?;
        let id = volume.id;
        let name = match old.rsplit_once('@') {
            None => validate::name("volume", new)?,
            Some((parent, _)) => match new.rsplit_once('@').filter(|(of, _)| *of == parent) {
                Some((_, name)) => snapshot_name(parent, name)?,
                None => {
                    let what =
                        format!("cannot be renamed to {new}: a snapshot stays with its volume; use {parent}@NAME");
                    return Err(validate::invalid(format!("volume {old}"), what));
                }
            },
        };
        if name == old {
            return done(id.get());
        }
        self.check_name_free(&name, Some(id))?;
        let mut renamed = vec![(id, name.clone())];
        renamed.extend(self.names.snapshots_under(old).map(|(of, id)| (*id, format!("{name}{}", &of[old.len()..]))));
        for (id, name) in &renamed {
            if name.len() > MAX_SNAPSHOT_NAME_BYTES {
                return Err(name_too_long(name));
            }
            if let Some(volume) = self.volumes.get(*id) {
                self.check_no_open_barrier(volume)?;
            }
        }
        let internal_name = |other: &Volume| {
            let (owner, suffix) = internal_volume::split(&other.name)?;
            let is_renamed = |(id, _): &&(VolumeId, String)| self.name_of_volume(*id) == owner;
            renamed.iter().find(is_renamed).map(|(_, name)| (other.id, internal_volume::name(name, suffix)))
        };
        let internal: Vec<_> = self.volumes_of_tree(volume.vtree).filter_map(internal_name).collect();
        for (id, name) in renamed.into_iter().chain(internal) {
            self.update::<Volume>(id, |volume| volume.name = name);
        }
        done(id.get())
    }
}

/// Returns a snapshot deletion protection that starts now and lasts `for_ms`.
pub(crate) fn protection(context: Context, object: &str, for_ms: u64) -> Result<Protection, CommandRejection> {
    if for_ms == 0 || for_ms > MAX_PROTECTED_MS {
        let what = format!(
            "the protection period must be above 0 and at most {} (10 years), got {}",
            format_ms(MAX_PROTECTED_MS),
            format_ms(for_ms)
        );
        return Err(validate::invalid(object, what));
    }
    let until = context.log_time.get().saturating_add(for_ms).into();
    Ok(Protection { until, until_wall_ms: context.wall_time_ms.saturating_add(for_ms) })
}

/// Builds and validates a snapshot's full name, `VOLUME@NAME`.
fn snapshot_name(volume: &str, name: &str) -> Result<String, CommandRejection> {
    let full_name = format!("{volume}@{}", validate::name("snapshot", name)?);
    if full_name.len() > MAX_SNAPSHOT_NAME_BYTES { Err(name_too_long(&full_name)) } else { Ok(full_name) }
}

fn name_too_long(name: &str) -> CommandRejection {
    let what = format!(
        "the full name of a snapshot, including its volume's, must have at most {MAX_SNAPSHOT_NAME_BYTES} bytes"
    );
    validate::invalid(format!("volume {name}"), what)
}
