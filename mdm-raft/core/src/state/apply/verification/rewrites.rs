//! Marks the volumes whose content may have changed without a write, so that no transfer builds on them.

use pflex_proto::ids::{PoolId, VolumeId, VtreeId};

use crate::state::{feature, model::Volume};

impl feature::Verification {
    pub(in crate::state::apply) fn mark_tree_rewritten(&mut self, vtree: VtreeId) {
        let volumes = self.snapshots().volumes_of_tree(vtree).map(|volume| volume.id).collect();
        self.mark_rewritten(volumes);
    }

    pub(in crate::state::apply) fn mark_pool_rewritten(&mut self, pool: PoolId) {
        let volumes = self.snapshots_in(pool).chain(self.internal_volumes_in(pool)).map(|volume| volume.id).collect();
        self.mark_rewritten(volumes);
    }

    /// Marks the snapshots and staging volumes among `volumes`. MDMs from before content checks would not.
    fn mark_rewritten(&mut self, volumes: Vec<VolumeId>) {
        if !self.has_content_checks() {
            return;
        }
        let is_built_on = |volume: &Volume| volume.is_internal() || (volume.frozen && !volume.is_standby());
        for id in volumes {
            if self.volumes.get(id).is_some_and(|volume| is_built_on(volume) && !volume.is_rewritten) {
                self.update::<Volume>(id, |volume| volume.is_rewritten = true);
            }
        }
    }
}
