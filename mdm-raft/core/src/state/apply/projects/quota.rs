//! What a project may provision, and where. Only commands that add something check this, so a quota never fails a
//! write.

use pflex_base::display::size::format_size;
use pflex_proto::ids::{ByteCount, PoolId};

use super::Shared;
use crate::{
    command::ErrorCode,
    state::{
        SnapshotObstacle,
        apply::{CommandRejection, validate},
        feature, kept_bytes,
        model::{Barrier, BarrierPurpose, Pool, Volume},
        project_bugs::ProjectBug,
    },
};

impl feature::Projects {
    /// Checks that `project`, which may be empty, may provision `more` bytes.
    pub(in crate::state::apply) fn check_quota(
        &self,
        object: &str,
        project: &str,
        more: u64,
    ) -> Result<(), CommandRejection> {
        let Some(quota) = self.by_name(project).map(|it| it.quota_bytes).filter(|quota| *quota != 0 && more != 0)
        else {
            return Ok(());
        };
        let to_come = self.in_barriers(project).map(|(barrier, volume)| match barrier.purpose {
            BarrierPurpose::Clones => volume.size.get(),
            BarrierPurpose::Snapshots if barrier.request.writable => volume.size.get(),
            BarrierPurpose::Restore { snapshot } => {
                self.volume(snapshot).map_or(0, |snapshot| self.growth(volume, snapshot.size))
            }
            BarrierPurpose::Snapshots
            | BarrierPurpose::Tick(_)
            | BarrierPurpose::Shrink { .. }
            | BarrierPurpose::Move { .. } => 0,
        });
        let used =
            to_come.chain(self.backups().growth_in_place(project)).fold(self.usage(project).bytes, u64::saturating_add);
        if used.saturating_add(more) <= quota || ProjectBug::NoQuota.is_planted() {
            return Ok(());
        }
        let kept = match self.kept_bytes(project) {
            0 => String::new(),
            bytes => format!(
                "; {} of it is in standby volumes, or beyond the end of shrunk volumes until their next backup",
                format_size(bytes)
            ),
        };
        let what = format!(
            "project {project} has provisioned {} of its quota of {}, and this needs {} more; delete or shrink volumes, \
             or have an administrator run `pflex project set {project} --quota SIZE`{kept}",
            format_size(used),
            format_size(quota),
            format_size(more)
        );
        Err(CommandRejection::new(ErrorCode::NoCapacity, object, what))
    }

    /// Returns by how much the charge for a volume rises if it gets this size.
    pub(in crate::state::apply) fn growth(&self, volume: &Volume, size: ByteCount) -> u64 {
        let kept = kept_bytes::largest_internal(&self.volumes, volume.id).filter(|_| self.has_boundary_rules());
        let charged = kept.map_or(volume.size, |kept| kept.size.max(volume.size));
        size.get().saturating_sub(charged.get())
    }

    /// Checks that `project`, which may be empty, may take `more` snapshots.
    pub(in crate::state::apply) fn check_snapshots(&self, project: &str, more: usize) -> Result<(), CommandRejection> {
        // The leader takes those of a schedule, with commands that are not confined.
        self.check_share(project, Shared::Volumes, more)?;
        let Some(most) = self.by_name(project).map(|it| it.max_snapshots as usize).filter(|most| *most != 0) else {
            return Ok(());
        };
        let to_come = self
            .in_barriers(project)
            .filter(|(barrier, _)| barrier.purpose.makes_snapshots() && !barrier.is_internal());
        let used = self.usage(project).snapshots + to_come.count();
        if used + more <= most {
            return Ok(());
        }
        let what = format!(
            "it has {used} of at most {most} snapshots; delete some, or have an administrator run `pflex project set \
             {project} --max-snapshots N`"
        );
        Err(CommandRejection::new(ErrorCode::Limit, format!("project {project}"), what))
    }

    /// Returns why a schedule cannot take `more` snapshots of the volumes of `project`, which may be empty.
    pub fn snapshot_obstacle(&self, project: &str, more: usize) -> Option<SnapshotObstacle> {
        let why = format!("project {project}: {}", self.check_snapshots(project, more).err()?.what);
        Some(SnapshotObstacle { why, is_persistent: true, is_flattening: false })
    }

    /// Returns the pool that `project`, which may be empty, may use, unless there are several.
    pub fn only_pool_of(&self, project: &str) -> Option<&Pool> {
        let mut allowed = self.all_pools().filter(|pool| self.may_use(project, pool.id));
        allowed.next().filter(|_| allowed.next().is_none())
    }

    /// Returns the pool for a new volume of `project`: the named one, or the only one that it may use.
    pub(in crate::state::apply) fn pool_for(
        &self,
        object: &str,
        project: &str,
        name: &str,
    ) -> Result<&Pool, CommandRejection> {
        let pool = match (name, self.only_pool_of(project)) {
            ("", Some(only)) => only,
            _ => self.pool_or_only(name)?,
        };
        self.check_pool(object, project, pool.id).map(|()| pool)
    }

    pub(in crate::state::apply) fn check_pool(
        &self,
        object: &str,
        project: &str,
        pool: PoolId,
    ) -> Result<(), CommandRejection> {
        if self.may_use(project, pool) {
            return Ok(());
        }
        let pool = self.pool(pool).map_or("", |pool| &pool.name);
        Err(validate::invalid(
            object,
            format!("project {project} may not use pool {pool}; see `pflex project show {project}`"),
        ))
    }

    pub(super) fn in_barriers<'a>(&'a self, project: &'a str) -> impl Iterator<Item = (&'a Barrier, &'a Volume)> {
        let entries =
            self.barriers.values().flat_map(|barrier| barrier.volumes.iter().map(move |one| (barrier, one.volume)));
        entries
            .filter_map(|(barrier, id)| Some((barrier, self.volume(id)?)))
            .filter(move |(_, it)| it.project == project)
    }
}

impl BarrierPurpose {
    pub(in crate::state::apply) fn makes_snapshots(self) -> bool {
        self.makes_volumes() && self != Self::Clones
    }
}
