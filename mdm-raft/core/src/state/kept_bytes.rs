//! What projects hold beyond the sizes of their writable volumes: standby volumes, and the part of an internal snapshot
//! or staging volume that lies beyond the end of its volume. Derived from the tables, never stored.

use std::collections::{BTreeMap, BTreeSet};

use pflex_base::cow_map::CowMap;
use pflex_proto::ids::VolumeId;

use super::{Tag, Tracked, model::Volume, project_bugs::ProjectBug};

#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(super) struct KeptBytes {
    /// The project and the bytes, by the volume that they are kept for, which may have been deleted.
    volumes: CowMap<VolumeId, (String, u64)>,
    projects: BTreeMap<String, u64>,
}

impl KeptBytes {
    pub(super) fn compute(volumes: &Tracked<Volume>) -> Self {
        let mut kept = Self::default();
        kept.update(volumes, volumes.values());
        kept
    }

    /// Follows a change to these rows of the table.
    pub(super) fn update<'a>(&mut self, volumes: &Tracked<Volume>, changed: impl Iterator<Item = &'a Volume>) {
        for id in holders(changed.filter(|volume| !volume.project.is_empty())) {
            if let Some((project, bytes)) = self.volumes.remove(&id) {
                let left = self.of(&project) - bytes;
                match left {
                    0 => self.projects.remove(&project),
                    _ => self.projects.insert(project, left),
                };
            }
            if let Some((project, bytes)) = kept_for(volumes, id).filter(|(project, _)| !project.is_empty()) {
                *self.projects.entry(project.to_owned()).or_default() += bytes;
                self.volumes.insert(id, (project.to_owned(), bytes));
            }
        }
    }

    pub(super) fn of(&self, project: &str) -> u64 {
        self.projects.get(project).copied().unwrap_or(0)
    }
}

/// Returns the bytes that are kept for a volume with its snapshots.
pub(super) fn of_family(volumes: &Tracked<Volume>, family: &[&Volume]) -> u64 {
    let kept = holders(family.iter().copied()).into_iter().filter_map(|id| kept_for(volumes, id));
    kept.map(|(_, bytes)| bytes).sum()
}

/// Returns the largest internal snapshot or staging volume of a volume.
pub(super) fn largest_internal(volumes: &Tracked<Volume>, id: VolumeId) -> Option<&Volume> {
    volumes.tagged(Tag::InternalOf(id)).max_by_key(|internal| internal.size)
}

fn holders<'a>(volumes: impl Iterator<Item = &'a Volume>) -> BTreeSet<VolumeId> {
    volumes.map(|volume| volume.snapshot_of.filter(|_| volume.is_internal()).unwrap_or(volume.id)).collect()
}

/// The largest counts, not the sum, so that neither a shrink nor a deletion of a volume raises the charge.
fn kept_for(volumes: &Tracked<Volume>, id: VolumeId) -> Option<(&str, u64)> {
    let volume = volumes.get(id);
    let standby = volume.filter(|volume| volume.is_standby());
    let largest = largest_internal(volumes, id).into_iter().chain(standby).max_by_key(|it| it.size)?;
    let counted = volume.filter(|_| standby.is_none()).map_or(0, |volume| volume.size.get());
    let bytes = largest.size.get().saturating_sub(counted);
    (bytes != 0 && !ProjectBug::KeptBytesAreFree.is_planted()).then_some((&largest.project, bytes))
}
