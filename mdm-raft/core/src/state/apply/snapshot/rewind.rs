//! Volume restore and shrink: the two snapshot barriers that change the content of their own volume.
//!
//! Until `EndCut` the volume just has a new head layer over its old content, so a failed attempt changes nothing. Both
//! operations finish by raising the volume's epoch, because IO tokens name the byte range that they cover (safety rule
//! S20).

use pflex_base::display::size::format_size;
use pflex_proto::{ids::VolumeId, pb::EntityKind};

use super::barrier::{StagedBarrier, StagedTrees};
use crate::{
    command::{ErrorCode, proto},
    state::{
        apply::{CommandRejection, audit::AuditEvent, validate, volume::volume_size},
        feature,
        model::{Access, Barrier, BarrierPurpose, Volume},
    },
};

impl feature::Snapshots {
    pub(in crate::state::apply) fn begin_restore(
        &self,
        target: &proto::CutTarget,
        options: &proto::CutOptions,
    ) -> Result<StagedBarrier, CommandRejection> {
        let snapshot = self.named_snapshot(&options.snapshot)?;
        let refuse =
            |what: &str| CommandRejection::new(ErrorCode::Precondition, format!("snapshot {}", snapshot.name), what);
        if !snapshot.frozen {
            return Err(refuse("it is writable; take a snapshot of it and restore that"));
        }
        let volume = match target.volume.as_str() {
            "" => snapshot.snapshot_of.and_then(|id| self.volumes.get(id)),
            name => Some(self.named_volume(name)?),
        };
        let volume =
            volume.ok_or_else(|| refuse("its volume was deleted; undelete the volume, or make a clone of it"))?;
        if volume.vtree != snapshot.vtree {
            return Err(refuse(&format!("it shares no data with volume {}; make a clone of it instead", volume.name)));
        }
        let object = format!("volume {}", volume.name);
        if !options.while_mapped && self.mappings_of(volume.id).any(|mapping| mapping.access == Access::ReadWrite) {
            let what = "it is mapped read-write, and a mounted file system would overwrite the restored data; unmap it \
                 first, or give --while-mapped";
            return Err(CommandRejection::new(ErrorCode::InUse, object, what));
        }
        let name = match target.name.as_str() {
            "" => format!("before-restore.{}", self.counters().barrier.0 + 1),
            name => name.to_owned(),
        };
        let mut staged = StagedBarrier::new(BarrierPurpose::Restore { snapshot: snapshot.id });
        staged.add(self, volume, &name)?;
        if let Some(pool) = self.pools.get(volume.pool).filter(|_| snapshot.size > volume.size) {
            self.projects().check_quota(&object, &volume.project, self.projects().growth(volume, snapshot.size))?;
            self.volumes().check_overcommit(&object, pool, snapshot.size, volume.size)?;
        }
        // If the volume tree has no room for the layer that the restore needs, fail now rather than after pausing IO.
        StagedTrees::default().add_layer(self, volume, snapshot.head, None)?;
        Ok(staged)
    }

    pub(in crate::state::apply) fn begin_shrink(
        &self,
        target: &proto::CutTarget,
        options: &proto::CutOptions,
    ) -> Result<StagedBarrier, CommandRejection> {
        let volume = self.named_volume(&target.volume)?;
        let object = format!("volume {}", volume.name);
        let size = volume_size(&object, options.size_bytes)?;
        if volume.frozen {
            let what = "it is a read-only snapshot and cannot be resized; clone it first";
            return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
        }
        if size >= volume.size {
            let what = format!(
                "cannot shrink from {} to {}: the new size must be smaller",
                format_size(volume.size.get()),
                format_size(size.get())
            );
            return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
        }
        let mut staged = StagedBarrier::new(BarrierPurpose::Shrink { size, discard_data: options.discard_data });
        staged.add(self, volume, "")?;
        Ok(staged)
    }

    /// Returns the volume as it will be after a restore or shrink, or `None` for other snapshot barriers.
    pub(in crate::state::apply) fn restored_or_shrunk(
        &self,
        barrier: &Barrier,
        staged_trees: &mut StagedTrees,
    ) -> Result<Option<Volume>, CommandRejection> {
        let Some(volume) = barrier.volumes.first().and_then(|one| self.volumes.get(one.volume)) else {
            return Ok(None);
        };
        let (head, size) = match barrier.purpose {
            BarrierPurpose::Snapshots
            | BarrierPurpose::Clones
            | BarrierPurpose::Tick(_)
            | BarrierPurpose::Move { .. } => return Ok(None),
            BarrierPurpose::Restore { snapshot } => {
                let gone = || validate::not_found("snapshot", &format!("id:{snapshot}"));
                let snapshot = self.volumes.get(snapshot).ok_or_else(gone)?;
                (staged_trees.add_layer(self, volume, snapshot.head, None)?, snapshot.size)
            }
            BarrierPurpose::Shrink { size, .. } => {
                staged_trees.shrink(self, volume, size)?;
                (volume.head, size)
            }
        };
        Ok(Some(Volume { head, size, epoch: volume.epoch.next(), ..volume.clone() }))
    }

    /// An administrator may restore a volume from the snapshot of another project's clone.
    pub(super) fn name_of_source(&self, volume: VolumeId, snapshot: VolumeId) -> String {
        let project = self.volume(volume).map_or("", |volume| &volume.project);
        self.projects().name_for(project, EntityKind::Volume, snapshot.get())
    }

    pub(in crate::state::apply) fn restore_or_shrink_event(&self, barrier: &Barrier) -> Option<AuditEvent> {
        let one = barrier.volumes.first()?;
        let (kind, what) = match barrier.purpose {
            BarrierPurpose::Snapshots
            | BarrierPurpose::Clones
            | BarrierPurpose::Tick(_)
            | BarrierPurpose::Move { .. } => return None,
            BarrierPurpose::Restore { snapshot } => {
                let from = self.name_of_source(one.volume, snapshot);
                ("volume.restore", format!("restored from {from}; its previous content is in {}", one.name))
            }
            BarrierPurpose::Shrink { size, .. } => ("volume.resize", format!("shrunk to {}", format_size(size.get()))),
        };
        Some(AuditEvent::new(kind, format!("volume {}", self.name_of_volume(one.volume)), what))
    }
}
