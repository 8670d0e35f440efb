//! Volume trees as PowerFlex VTree objects, with the state of their migration.
//!
//! A moved volume gets a new tree, but Cinder and CloudStack poll the id that they read before the migration. So
//! `migrateVTree` records the source tree in a label of the volume, and that id then stands for the volume's new tree.

use std::collections::BTreeMap;

use pflex_proto::pb;
use serde_json::{Value, json};

use crate::powerflex_api::{
    Result,
    base64_names::to_api_name,
    context::RequestContext,
    object_id::{Id, Kind},
};

impl RequestContext {
    pub(super) async fn tree_objects(&self, only: Option<Id>) -> Result<Vec<Value>> {
        let (volumes, properties) = tokio::try_join!(self.volumes(), self.properties(Kind::Volume, None))?;
        let source_tree = |volume: &pb::Volume| properties.attribute(volume.id, |it| it.source_vtree_id);
        let mut trees: BTreeMap<u64, Vec<&pb::Volume>> = BTreeMap::new();
        for volume in &volumes {
            trees.entry(volume.vtree_id).or_default().push(volume);
        }
        if let Some(id) = only {
            let successor = volumes.iter().find(|volume| source_tree(volume) == Some(id.number));
            let successor = successor.filter(|_| !trees.contains_key(&id.number));
            let wanted = successor.map_or(id.number, |volume| volume.vtree_id);
            trees.retain(|tree, _| *tree == wanted);
        }
        let moves = self.moves().await?;
        let pools = if moves.is_empty() { Vec::new() } else { self.pools().await? };
        let object = |(number, members): (&u64, &Vec<&pb::Volume>)| {
            let running = moves.iter().find(|it| it.volume.as_ref().is_some_and(|volume| volume.vtree_id == *number));
            // Without a reason, Cinder would take an aborted migration for a finished one.
            let is_aborted = members.iter().any(|volume| source_tree(volume) == Some(*number));
            let reason = is_aborted.then_some("Aborted");
            let idle = || json!({ "migrationStatus": "NotInMigration", "migrationPauseReason": reason });
            Some(tree(members.first()?, &running.and_then(|it| migration(it, &pools)).unwrap_or_else(idle)))
        };
        Ok(trees.iter().filter_map(object).collect())
    }
}

fn migration(running: &pb::ShowMoveReply, pools: &[pb::PoolRow]) -> Option<Value> {
    let volume = running.volume.as_ref()?;
    let moving = running.moving.as_ref()?;
    let destination = pools.iter().filter_map(|row| row.pool.as_ref()).find(|pool| pool.name == moving.to_pool);
    Some(json!({
        "migrationStatus": "MigrationNormal",
        "migrationPauseReason": null,
        "sourceStoragePoolId": Kind::StoragePool.id(volume.pool_id),
        "destinationStoragePoolId": destination.map(|pool| Kind::StoragePool.id(pool.id)),
    }))
}

fn tree(base: &pb::Volume, migration: &Value) -> Value {
    json!({
        "id": Kind::VTree.id(base.vtree_id),
        "name": to_api_name(&base.name),
        "storagePoolId": Kind::StoragePool.id(base.pool_id),
        "baseVolumeId": Kind::Volume.id(base.id),
        "rootVolumes": [Kind::Volume.id(base.id)],
        "dataLayout": "MediumGranularity",
        "compressionMethod": "Invalid",
        "vtreeMigrationInfo": migration,
    })
}
