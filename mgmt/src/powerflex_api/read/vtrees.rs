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
    context_and_mdm_queries::{RequestContext, label},
    object_id::{Id, Kind},
};

impl RequestContext {
    pub(super) async fn tree_objects(&self, only: Option<Id>) -> Result<Vec<Value>> {
        let (volumes, properties) = tokio::try_join!(self.volumes(), self.properties(Kind::Volume, None))?;
        let source_tree = |volume: &pb::Volume| properties.number(volume.id, label::SOURCE_VTREE_LABEL);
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
        let mut objects = Vec::new();
        for (number, members) in trees {
            // The MDM shows moves one volume at a time, so a list asks only about those that this API started.
            let candidates: Vec<(Id, Option<u64>)> = members
                .iter()
                .filter(|volume| !volume.frozen && (only.is_some() || source_tree(volume) == Some(number)))
                .map(|volume| (Kind::Volume.id(volume.id), source_tree(volume)))
                .collect();
            let migration = self.migration_info(candidates).await?;
            objects.extend(members.first().map(|base| tree(base, &migration)));
        }
        Ok(objects)
    }

    /// Builds a tree's `vtreeMigrationInfo` from its volumes, each with the source tree of its last migration.
    async fn migration_info(&self, volumes: Vec<(Id, Option<u64>)>) -> Result<Value> {
        let mut is_aborted = false;
        for (id, source_tree) in volumes {
            let Some(pb::ShowMoveReply { volume: Some(volume), moving, .. }) = self.show_move(id).await? else {
                continue;
            };
            if let Some(moving) = moving {
                let mut pools = self.pools().await?.into_iter().filter_map(|row| row.pool);
                let destination = pools.find(|pool| pool.name == moving.to_pool);
                return Ok(json!({
                    "migrationStatus": "MigrationNormal",
                    "migrationPauseReason": null,
                    "sourceStoragePoolId": Kind::StoragePool.id(volume.pool_id),
                    "destinationStoragePoolId": destination.map(|pool| Kind::StoragePool.id(pool.id)),
                }));
            }
            is_aborted |= source_tree == Some(volume.vtree_id);
        }
        // Without a reason, Cinder would take an aborted migration for a finished one.
        Ok(json!({ "migrationStatus": "NotInMigration", "migrationPauseReason": is_aborted.then_some("Aborted") }))
    }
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
