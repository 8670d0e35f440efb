//! Volume restore and shrink: the two snapshot barriers that change the content of their own volume.
//!
//! Until `EndCut` the volume just has a new head layer over its old content, so a failed attempt changes nothing. Both
//! operations finish by raising the volume's epoch, because IO tokens name the byte range that they cover (S20).

use pflex_common::size::format_size;

use super::{
    Refusal,
    audit::Deed,
    cut::{Beginning, Growing},
    validate,
    volume::volume_size,
};
use crate::{
    command::{ErrorCode, proto},
    state::{
        State,
        model::{Access, Cut, Purpose, Volume},
    },
};

impl State {
    pub(super) fn begin_restore(
        &self,
        target: &proto::CutTarget,
        options: &proto::CutOptions,
    ) -> Result<Beginning, Refusal> {
        let snapshot = self.named_snapshot(&options.snapshot)?;
        let refuse = |what: &str| Refusal::new(ErrorCode::Precondition, format!("snapshot {}", snapshot.name), what);
        if !snapshot.frozen {
            return Err(refuse("it is writable; take a snapshot of it and restore that"));
        }
        let volume = match target.volume.as_str() {
            "" => snapshot.of.and_then(|id| self.volumes.get(id)),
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
            return Err(Refusal::new(ErrorCode::InUse, object, what));
        }
        let name = match target.name.as_str() {
            "" => format!("before-restore.{}", self.counters().cut.0 + 1),
            name => name.to_owned(),
        };
        let mut beginning = Beginning::new(Purpose::Restore { snapshot: snapshot.id });
        beginning.add(self, volume, &name)?;
        if let Some(pool) = self.pools.get(volume.pool).filter(|_| snapshot.size > volume.size) {
            self.room_for(&object, pool, snapshot.size, volume.size)?;
        }
        // If the tree cannot take the restored head layer, fail now rather than after holding IO.
        Growing::default().grow(self, volume, snapshot.head, None)?;
        Ok(beginning)
    }

    pub(super) fn begin_shrink(
        &self,
        target: &proto::CutTarget,
        options: &proto::CutOptions,
    ) -> Result<Beginning, Refusal> {
        let volume = self.named_volume(&target.volume)?;
        let object = format!("volume {}", volume.name);
        let size = volume_size(&object, options.size_bytes)?;
        if volume.frozen {
            let what = "it is a read-only snapshot and cannot be resized; clone it first";
            return Err(Refusal::new(ErrorCode::Precondition, object, what));
        }
        if size >= volume.size {
            let what = format!(
                "cannot shrink from {} to {}: the new size must be smaller",
                format_size(volume.size.get()),
                format_size(size.get())
            );
            return Err(Refusal::new(ErrorCode::Precondition, object, what));
        }
        let mut beginning = Beginning::new(Purpose::Shrink { size, discard_data: options.discard_data });
        beginning.add(self, volume, "")?;
        Ok(beginning)
    }

    /// Returns the volume as it will be after a restore or shrink, or `None` for other barriers.
    pub(super) fn reshaped(&self, cut: &Cut, growing: &mut Growing) -> Result<Option<Volume>, Refusal> {
        let Some(volume) = cut.volumes.first().and_then(|one| self.volumes.get(one.volume)) else { return Ok(None) };
        let (head, size) = match cut.purpose {
            Purpose::Snapshots | Purpose::Clones | Purpose::Tick(_) | Purpose::Move { .. } => return Ok(None),
            Purpose::Restore { snapshot } => {
                let gone = || validate::not_found("snapshot", &format!("id:{snapshot}"));
                let snapshot = self.volumes.get(snapshot).ok_or_else(gone)?;
                (growing.grow(self, volume, snapshot.head, None)?, snapshot.size)
            }
            Purpose::Shrink { size, .. } => {
                growing.shrink(self, volume, size)?;
                (volume.head, size)
            }
        };
        Ok(Some(Volume { head, size, epoch: volume.epoch.next(), ..volume.clone() }))
    }

    pub(super) fn reshaped_deed(&self, cut: &Cut) -> Option<Deed> {
        let one = cut.volumes.first()?;
        let (kind, what) = match cut.purpose {
            Purpose::Snapshots | Purpose::Clones | Purpose::Tick(_) | Purpose::Move { .. } => return None,
            Purpose::Restore { snapshot } => {
                let from = self.name_of_volume(snapshot);
                ("volume.restore", format!("restored from {from}; its previous content is in {}", one.name))
            }
            Purpose::Shrink { size, .. } => ("volume.resize", format!("shrunk to {}", format_size(size.get()))),
        };
        Some(Deed::new(kind, format!("volume {}", self.name_of_volume(one.volume)), what))
    }
}
