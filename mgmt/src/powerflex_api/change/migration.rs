//! PowerFlex's VTree migration, implemented as a pflex volume move. `read::vtrees` reports its state.

use pflex_admin::mdm_read;
use pflex_proto::pb::{self};

use super::fixed_settings::UNCOMPRESSED;
use crate::powerflex_api::{
    Error, Result,
    context::RequestContext,
    object_id::{Id, Kind},
    params::Params,
};

impl RequestContext {
    /// Starts moving a volume and its snapshots. As in PowerFlex, naming the source pool rolls a migration back.
    pub(super) async fn migrate(&self, id: Id, params: &Params) -> Result<()> {
        let destination = params.id("destSPId", Kind::StoragePool)?;
        params.one_of("volTypeConversion", &["NoConversion", "ThickToThin"])?;
        params.one_of("compressionMethod", UNCOMPRESSED)?;
        let allow_during_rebuild = params.get("allowDuringRebuild")?.unwrap_or(true);
        let volume = self.volume(id).await?;
        if destination.has_number(volume.pool_id) {
            return self.roll_back_migration(id).await;
        }
        let mut pools: Vec<pb::Pool> = self.pools().await?.into_iter().filter_map(|row| row.pool).collect();
        pools.retain(|pool| pool.id == volume.pool_id || destination.has_number(pool.id));
        let target = pools.iter().find(|pool| destination.has_number(pool.id));
        let pool = target.ok_or_else(|| Error::not_found(Kind::StoragePool))?.name.clone();
        if !allow_during_rebuild {
            self.require_no_rebuild(&pools).await?;
        }
        drop(self.warning.set(left_behind_warning(&volume, &self.volumes().await?)));
        let request = pb::MoveVolumeRequest { request: None, volume: id.reference(), pool };
        self.caller.move_volume(request).await?;
        // The attribute is set second, because with no move running it means that the move was aborted.
        let recorded = self
            .set_attributes(id, pb::Attributes { source_vtree_id: Some(volume.vtree_id), ..Default::default() })
            .await;
        if recorded.is_err()
            && let Err(error) = self.cancel_move(id).await
        {
            tracing::warn!("the migration of volume {id} could be neither recorded nor cancelled: {error:?}");
        }
        recorded
    }

    async fn roll_back_migration(&self, id: Id) -> Result<()> {
        // A move within the pool is a flatten, which the caller did not ask to stop.
        let shown = self.show_move(id).await?;
        if shown.is_some_and(|shown| shown.moving.is_some_and(|moving| moving.to_pool != shown.pool)) {
            self.cancel_move(id).await?;
        }
        let (volume, properties) = tokio::try_join!(self.volume(id), self.properties(Kind::Volume, Some(id)))?;
        if properties.attribute(volume.id, |it| it.source_vtree_id) == Some(volume.vtree_id) {
            self.set_attributes(id, pb::Attributes { source_vtree_id: Some(0), ..Default::default() }).await?;
        }
        Ok(())
    }

    async fn cancel_move(&self, id: Id) -> Result<()> {
        let request = pb::CancelMoveRequest { request: None, volume: id.reference() };
        self.caller.cancel_move(request).await?;
        Ok(())
    }

    async fn require_no_rebuild(&self, pools: &[pb::Pool]) -> Result<()> {
        let request = pb::ListRebuildsRequest { unfinished: true, ..Default::default() };
        let jobs = mdm_read!(self.caller, Work.list_rebuilds(request))?.rebuilds;
        match jobs.iter().find(|job| job.kind == "rebuild" && pools.iter().any(|pool| pool.name == job.pool)) {
            Some(job) => {
                Err(Error::refused(format!("Pool {} is being rebuilt; wait, or set allowDuringRebuild", job.pool)))
            }
            None => Ok(()),
        }
    }
}

/// Builds the warning for a tree that moves only in part: PowerFlex moves all of it, pflex a volume and its snapshots.
fn left_behind_warning(moved: &pb::Volume, volumes: &[pb::Volume]) -> Option<String> {
    let mut family = vec![moved.id];
    let prefix = format!("{}@", moved.name);
    let mut left = 0;
    // Volumes are listed in id order, so each snapshot comes after its source.
    for other in volumes.iter().filter(|other| other.vtree_id == moved.vtree_id && other.id != moved.id) {
        if other.name.starts_with(&prefix) || family.contains(&other.snapshot_of) {
            family.push(other.id);
        } else {
            left += 1;
        }
    }
    (left > 0).then(|| format!("only the volume and its snapshots move; {left} of the VTree's volumes will stay"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clones_and_their_snapshots_are_counted_as_staying() {
        let volume = |id, snapshot_of, vtree_id| pb::Volume { id, snapshot_of, vtree_id, ..Default::default() };
        let volumes =
            [volume(1, 0, 1), volume(2, 1, 1), volume(3, 2, 1), volume(4, 0, 4), volume(5, 0, 1), volume(6, 5, 1)];
        assert_eq!(left_behind_warning(&volumes[0], &volumes[..4]), None);
        assert!(left_behind_warning(&volumes[0], &volumes).unwrap().contains("; 2 of"));
    }
}
