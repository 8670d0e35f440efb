//! Internal volumes: the snapshots that backups and replication read, and the staging volumes that they write.
//!
//! Their names (`pflex_proto::internal_volume`) are missing from the name index, so no user command can refer to them.
//! The suffix of a name says which job or recovery point owns the volume.
//!
//! **Invariant:** after each command, an internal volume exists only while its owner uses it, and is mapped to exactly
//! the worker that its owner is assigned to. No other code maps or unmaps one.

use pflex_base::map::MappingIdentity;
use pflex_proto::{
    ids::{ByteCount, LayerId, SdcId, VolumeId},
    internal_volume,
};

use super::{CommandRejection, Context, snapshot::barrier::StagedBarrier, validate, volume::volume_size};
use crate::{
    command::ErrorCode,
    state::{
        feature,
        limits::{MAX_VOLUMES, MAX_WRAPPED_KEY_BYTES},
        model::{Access, Mapping, Pool, TokenMode, Volume},
        rows::config::ConfigKey,
    },
};

/// The suffixes of staging volumes that reserve the name of a volume that does not exist yet.
const STAGING_PREFIXES: [&str; 2] = ["incoming-", "restore-"];

/// What the owner of an internal volume needs it for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::state) enum InternalUse {
    Unused,
    /// Kept for a later transfer, for as long as the volume that it is a snapshot of exists.
    Kept,
    /// Mapped to this worker.
    Assigned(SdcId),
}

impl feature::Volumes {
    /// Returns the internal volumes with this suffix, except those that the current command creates.
    pub fn internal_volumes_with(&self, suffix: &str) -> impl Iterator<Item = &Volume> + use<'_> {
        let range = (suffix.to_owned(), VolumeId(0))..=(suffix.to_owned(), VolumeId(u64::MAX));
        self.names.internal.range(range).filter_map(|(_, id)| self.volumes.get(*id))
    }

    /// Returns the staging volumes that reserve `name`.
    pub(super) fn staging_named<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Volume> {
        let with_prefix = |prefix: &'static str| {
            let from = self.names.internal.range((prefix.to_owned(), VolumeId(0))..);
            from.take_while(move |(suffix, _)| suffix.starts_with(prefix))
        };
        let staging = STAGING_PREFIXES.into_iter().flat_map(with_prefix).filter_map(|(_, id)| self.volumes.get(*id));
        staging.filter(move |volume| internal_volume::split(&volume.name).is_some_and(|(owner, _)| owner == name))
    }

    /// Stages a snapshot barrier that creates the internal snapshots `VOLUME@.SUFFIX` of writable volumes.
    pub(super) fn stage_internal_snapshots(
        &self,
        volumes: &[&Volume],
        suffix: &str,
    ) -> Result<StagedBarrier, CommandRejection> {
        self.snapshots().check_barriers_allowed()?;
        let mut staged = StagedBarrier::for_internal_snapshots();
        volumes.iter().try_for_each(|volume| staged.add(self, volume, suffix))?;
        staged.check_volume_limits(self)?;
        Ok(staged)
    }

    /// Returns the volume that an alias of the read-only `source` is a snapshot of: the source's volume, if it has one.
    pub fn alias_owner<'a>(&'a self, source: &'a Volume) -> &'a Volume {
        let origin = source.snapshot_of.and_then(|id| self.volumes.get(id));
        origin.filter(|origin| origin.vtree == source.vtree).unwrap_or(source)
    }

    /// Checks that [`Self::add_internal_alias`] is possible for `source`.
    pub(super) fn check_can_alias(&self, source: &Volume) -> Result<(), CommandRejection> {
        let object = format!("volume {}", source.name);
        if !source.frozen {
            return Err(CommandRejection::new(ErrorCode::Precondition, object, "it is not a read-only snapshot"));
        }
        self.topology().check_not_recovering(&object)?;
        self.recovery().check_not_dormant(source.pool)?;
        self.check_not_moving(source)?;
        self.snapshots().check_snapshot_limits([source].into_iter(), false)
    }

    /// Adds an internal snapshot with the content of the read-only `source`, which can then be deleted at any time.
    pub(super) fn add_internal_alias(&mut self, context: Context, source: &Volume, suffix: &str) -> VolumeId {
        let owner = self.alias_owner(source);
        let name = internal_volume::name(&owner.name, suffix);
        let snapshot_of = Some(owner.id);
        let alias = source.derive_internal(source.head, context.wall_time_ms);
        self.add_volume(Volume { name, snapshot_of, frozen: true, ..alias })
    }

    /// Checks that an empty staging volume can be added, and returns its size. The caller checks the name with
    /// [`feature::Snapshots::new_volume_name`], and the over-commit limit for all its volumes together.
    pub(super) fn check_new_staging(
        &self,
        name: &str,
        pool: &Pool,
        size_bytes: u64,
        wrapped_key: &[u8],
    ) -> Result<ByteCount, CommandRejection> {
        let object = format!("volume {name}");
        self.topology().check_not_recovering(&object)?;
        self.recovery().check_not_dormant(pool.id)?;
        if wrapped_key.len() > MAX_WRAPPED_KEY_BYTES {
            return Err(validate::invalid(object, "its wrapped encryption key is too long"));
        }
        if self.pgs_of(pool.id).next().is_none() {
            return Err(CommandRejection::new(ErrorCode::Precondition, object, self.causes().describe_unplaced(pool)));
        }
        if self.volumes.len() >= MAX_VOLUMES {
            return Err(validate::limit(object, MAX_VOLUMES, "volumes"));
        }
        volume_size(&object, size_bytes)
    }

    /// Turns a staging volume into the ordinary volume whose name it reserves, and revokes its worker's access.
    pub(super) fn publish_staging(&mut self, id: VolumeId, token_mode: TokenMode) {
        self.map_only_to(id, None);
        self.update::<Volume>(id, |volume| {
            if let Some((name, _)) = internal_volume::split(&volume.name) {
                volume.name = name.to_owned();
            }
            volume.token_mode = token_mode;
        });
    }

    /// Establishes the module's invariant. It waits during a recovery, when the rows may be older than the volumes.
    pub(super) fn sync_internal_volumes(&mut self) {
        if self.names.internal.is_empty() || self.is_recovering() || !self.may_affect_internal_volumes() {
            return;
        }
        self.refresh_transfers();
        for entry @ (_, id) in &self.internal_volumes_in_play() {
            let Some(volume) = self.volumes.get(*id) else { continue };
            let used = self.internal_use(volume, &entry.0);
            let is_orphan = volume.snapshot_of.is_some_and(|owner| !self.volumes.contains(owner));
            let is_unused = used == InternalUse::Unused || (used == InternalUse::Kept && is_orphan);
            let can_delete = self.move_of(volume).is_none_or(|it| it.background)
                && self.recovery().check_not_dormant(volume.pool).is_ok();
            let tree = volume.vtree;
            let worker = if let InternalUse::Assigned(sdc) = used { Some(sdc) } else { None };
            self.map_only_to(*id, worker.filter(|sdc| self.sdcs.contains(*sdc)));
            if is_unused && can_delete {
                self.remove::<Volume>(*id);
                self.unindex_internal(entry, tree);
            }
        }
    }

    /// Checks that [`Self::sync_internal_volumes`] would leave alone each volume that it does not visit.
    pub(in crate::state) fn check_resting_bases(&self) -> Result<(), String> {
        let visited = self.internal_volumes_in_play();
        for (suffix, id) in self.names.internal.iter().filter(|entry| !visited.contains(entry)) {
            let is_kept = self.volumes.get(*id).is_some_and(|volume| {
                self.internal_use(volume, suffix) == InternalUse::Kept
                    && volume.snapshot_of.is_some_and(|owner| self.volumes.contains(owner))
            });
            if !is_kept || self.mappings_of(*id).next().is_some() {
                return Err(format!("internal volume {id} counts as resting, but is in use or must be deleted"));
            }
        }
        Ok(())
    }

    fn internal_use(&self, volume: &Volume, suffix: &str) -> InternalUse {
        if suffix.starts_with("backup-") || suffix.starts_with("restore-") {
            self.backups().backup_volume_use(volume, suffix)
        } else {
            self.replications().replication_volume_use(volume, suffix)
        }
    }

    /// Spares ordinary commands the scan of the internal volumes that are in use.
    fn may_affect_internal_volumes(&self) -> bool {
        let matters = |(_, before, now): (_, Option<&Volume>, Option<&Volume>)| {
            now.is_none_or(Volume::is_internal) || before.is_some_and(Volume::is_internal)
        };
        self.volumes.changes().any(matters)
            || self.trees.changes().any(|(_, before, _)| before.is_some_and(|tree| tree.moving.is_some()))
            || self.config.changes().any(|(key, ..)| key == ConfigKey::Cluster)
            || self.replications().has_changed_replications()
            || self.backups.has_effects()
    }

    /// Maps an internal volume to `worker` alone. Raising the epoch fences any previous worker (safety rule S20).
    pub(super) fn map_only_to(&mut self, id: VolumeId, worker: Option<SdcId>) {
        let others: Vec<SdcId> = self.mappings_of(id).map(|it| it.sdc).filter(|sdc| Some(*sdc) != worker).collect();
        for sdc in others {
            self.remove::<Mapping>((id, sdc));
            self.update::<Volume>(id, |volume| volume.epoch = volume.epoch.next());
        }
        let Some((sdc, volume)) = worker.zip(self.volumes.get(id)) else { return };
        if self.mapping(id, sdc).is_none() {
            let access = if volume.frozen { Access::ReadOnly } else { Access::ReadWrite };
            let identity = MappingIdentity { mapped: volume.epoch, ..MappingIdentity::default() };
            self.put(Mapping { volume: id, sdc, access, iops_limit: 0, bandwidth_limit: 0, identity });
        }
    }

    /// Returns whether the current command ended a snapshot barrier for internal snapshots.
    pub(super) fn has_ended_internal_barrier(&self) -> bool {
        self.barriers.changes().any(|(_, before, _)| before.is_some_and(|barrier| barrier.is_internal()))
    }
}

impl Volume {
    /// Like [`Self::derive_volume`]. A transfer would be too slow with a token for each request.
    pub(super) fn derive_internal(&self, head: LayerId, created_wall_ms: u64) -> Self {
        Self { token_mode: TokenMode::Lease, ..self.derive_volume(head, created_wall_ms) }
    }
}
