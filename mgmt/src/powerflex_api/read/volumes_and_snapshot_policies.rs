//! Volumes, snapshots and snapshot policies (pflex's schedules) as PowerFlex objects.

use std::collections::{BTreeSet, HashMap};

use pflex_proto::pb::{self, Access};
use serde_json::{Value, json};

use super::topology::sdc_ip;
use crate::{
    formatting,
    powerflex_api::{
        Result,
        base64_names::to_api_name,
        context::{Properties, RequestContext},
        object_id::{Id, Kind},
        secure_copy::is_secure_copy,
    },
};

/// The data needed to build a PowerFlex volume object, besides the MDM's record of the volume.
#[derive(Default)]
struct VolumeContext {
    properties: Properties,
    policy_labels: Properties,
    /// The PowerFlex id of each volume's snapshot policy, by the MDM's volume id.
    policies: HashMap<u64, Id>,
    clients: HashMap<u32, pb::Sdc>,
    /// Volumes known to exist. Ansible fails on a snapshot that names an ancestor which was removed.
    existing: BTreeSet<Id>,
    /// The end of the protection of each secure copy, by the MDM's id of its original.
    secured_until_ms: HashMap<u64, u64>,
}

impl RequestContext {
    pub(super) async fn volume_objects(&self, only: Option<Id>) -> Result<Vec<Value>> {
        let rows = async {
            match only {
                Some(id) => Ok(vec![self.volume(id).await?]),
                None => self.volumes().await,
            }
        };
        let (mut rows, properties, schedules) =
            tokio::try_join!(rows, self.properties(Kind::Volume, only), self.schedules())?;
        for row in &mut rows {
            // PowerFlex clients assume that access which is not listed has been revoked.
            for &pb::Revocation { sdc_id, access, .. } in &row.revocations {
                let present = row.mappings.extract_if(.., |mapping| mapping.sdc_id == sdc_id).next();
                row.mappings.push(pb::Mapping { sdc_id, access, ..present.unwrap_or_default() });
            }
        }
        let mut existing: BTreeSet<Id> = rows.iter().map(|row| Kind::Volume.id(row.id)).collect();
        if let Some(ancestor) = only.and(rows.first()).and_then(|row| properties.ancestor(row)) {
            match self.volume(ancestor).await {
                Ok(_) => existing.extend([ancestor]),
                Err(error) => error.ignore_missing_volume()?,
            }
        }
        let copy = match only.and(rows.first()).filter(|row| properties.is_read_only(row)) {
            Some(row) => self.secure_copy(row).await?,
            None => None,
        };
        let copies = rows.iter().chain(&copy).filter(|row| is_secure_copy(row));
        let secured_until_ms = copies.map(|copy| (copy.snapshot_of, copy.protected_until_ms)).collect();
        let sources = |it: pb::Schedule| it.volumes.into_keys().map(move |id| (id, Kind::SnapshotPolicy.id(it.id)));
        let policies = schedules.into_iter().flat_map(sources).collect();
        let mut context = VolumeContext { properties, policies, existing, secured_until_ms, ..Default::default() };
        if rows.iter().any(|row| row.policy_id != 0) {
            context.policy_labels = self.properties(Kind::SnapshotPolicy, None).await?;
        }
        if rows.iter().any(|row| !row.mappings.is_empty()) {
            let clients = self.clients().await?.into_iter().filter_map(|row| row.sdc);
            context.clients = clients.map(|sdc| (sdc.id, sdc)).collect();
        }
        Ok(rows.iter().map(|row| context.volume(row)).collect())
    }

    pub(super) async fn policy_objects(&self) -> Result<Vec<Value>> {
        let (system, schedules, volumes, labels) = tokio::try_join!(
            self.system_id(),
            self.schedules(),
            self.volumes(),
            self.properties(Kind::SnapshotPolicy, None)
        )?;
        let policy = |schedule: &pb::Schedule| {
            json!({
                "id": Kind::SnapshotPolicy.id(schedule.id),
                "name": to_api_name(&schedule.name),
                "systemId": system,
                "snapshotPolicyState": if schedule.paused { "Paused" } else { "Active" },
                "autoSnapshotCreationCadenceInMin": schedule.every_minutes,
                "numOfRetainedSnapshotsPerLevel": schedule.keep,
                "snapshotAccessMode": access_mode(labels.attribute(schedule.id, |it| it.writable_snapshots).is_none()),
                "secureSnapshots": schedule.secure,
                "numOfSourceVolumes": schedule.volumes.len(),
                "numOfAutoSnapshots": volumes.iter().filter(|volume| volume.policy_id == schedule.id).count(),
                "lastAutoSnapshotCreationFailureReason": if schedule.failure.is_empty() { "NR" } else { schedule.failure.as_str() },
                "nextAutoSnapshotCreationTime": if schedule.paused { 0 } else { (formatting::now_ms() + schedule.next_in_ms) / 1_000 },
            })
        };
        Ok(schedules.iter().map(policy).collect())
    }
}

impl VolumeContext {
    fn volume(&self, volume: &pb::Volume) -> Value {
        let ancestor = self.properties.ancestor(volume);
        let mappings: Vec<Value> = volume.mappings.iter().map(|mapping| self.mapping(mapping)).collect();
        // If its schedule has this attribute, a snapshot becomes writable when it is first mapped read-write.
        let on_demand = self.policy_labels.attribute(volume.policy_id, |it| it.writable_snapshots).is_some();
        let secured_until_ms = self.secured_until_ms.get(&volume.id).unwrap_or(&volume.protected_until_ms);
        json!({
            "id": Kind::Volume.id(volume.id),
            "name": to_api_name(&volume.name),
            "sizeInKb": volume.size_bytes / 1_024,
            "storagePoolId": Kind::StoragePool.id(volume.pool_id),
            "vtreeId": Kind::VTree.id(volume.vtree_id),
            "volumeType": if ancestor.is_some() { "Snapshot" } else { "ThinProvisioned" },
            "ancestorVolumeId": ancestor.filter(|id| self.existing.contains(id)),
            "consistencyGroupId": ancestor.and(Kind::SnapshotGroup.id_unless_zero(volume.taken_by)),
            "mappedSdcInfo": Some(mappings).filter(|mappings| !mappings.is_empty()),
            "accessModeLimit": access_mode(self.properties.is_read_only(volume) || (volume.frozen && !on_demand)),
            "snplIdOfSourceVolume": self.policies.get(&volume.id),
            "snplIdOfAutoSnapshot": Kind::SnapshotPolicy.id_unless_zero(volume.policy_id),
            "creationTime": volume.created_at_ms / 1_000,
            "secureSnapshotExpTime": secured_until_ms / 1_000,
            "lockedAutoSnapshot": false,
            "useRmcache": false,
            "compressionMethod": "Invalid",
            "dataLayout": "MediumGranularity",
            "volumeReplicationState": "UnmarkedForReplication",
        })
    }

    fn mapping(&self, mapping: &pb::Mapping) -> Value {
        let sdc = self.clients.get(&mapping.sdc_id);
        json!({
            "sdcId": Kind::Sdc.id(mapping.sdc_id),
            "sdcName": sdc.map(|sdc| to_api_name(&sdc.name)),
            "sdcIp": sdc.and_then(sdc_ip),
            "accessMode": access_mode(mapping.access() == Access::ReadOnly),
            "limitIops": mapping.iops_limit,
            "limitBwInMbps": mapping.bandwidth_limit.div_ceil(1 << 20),
        })
    }
}

const fn access_mode(read_only: bool) -> &'static str {
    if read_only { "ReadOnly" } else { "ReadWrite" }
}
