//! Reports this server's PG configurations to the MDM after a restore from backup, before it registers (safety rule
//! S19).
//!
//! Each device reports the newest configuration that it acted in for each PG, in parts of [`PGS_PER_PART`]. The report
//! counts once its last part has arrived. If a reply is missing, the report starts over; the MDM uses the newest.

use std::time::Duration;

use pflex_common::mdm::{CallTimeouts, MdmClient, MdmError};
use pflex_proto::{
    ids::{ClusterGeneration, DeviceId, PgId, ProcessId},
    pb::{ErasureScheme, GroupReport, KnownTree, ReportGroupsRequest, recovery_client::RecoveryClient},
};

use crate::{daemon::devices::OpenDevice, store::PersistedConfig};

/// PG configurations per message to a restored MDM: 100 KiB. A device with 65,536 PGs sends 64 messages.
const PGS_PER_PART: usize = 1_024;
/// Volume tree ids per message to a restored MDM: typically 50 KiB.
const TREE_IDS_PER_PART: usize = 16_384;
/// Bytes of snapshot layer trees per message to a restored MDM, about the size of the largest tree.
const TREE_BYTES: usize = 512 << 10;
/// Timeout for sending one part of a device's PG configurations to a restored MDM.
const PART_TIMEOUT: CallTimeouts = CallTimeouts::within(Duration::from_secs(10));

/// The server that reports its PG configurations after a restore from backup, and the cluster generation that it
/// reports to.
pub(crate) struct Reporter<'a> {
    pub(crate) client: &'a MdmClient,
    pub(crate) name: &'a str,
    pub(crate) process: ProcessId,
    pub(crate) generation: ClusterGeneration,
}

impl Reporter<'_> {
    /// Reports a device's PG configurations and snapshot layer trees to the restored MDM.
    ///
    /// # Errors
    /// If a call to the MDM fails; the caller then starts over.
    pub(crate) async fn report(&self, OpenDevice { store, opened, .. }: &OpenDevice) -> Result<(), MdmError> {
        let superblock = &opened.superblock;
        let trees: Vec<u64> = store.vtrees().into_iter().map(|tree| tree.0).collect();
        let layered = split_into_parts(&opened.trees);
        // A reinitialised device has no PG configurations to report to the restored MDM, and sends one empty part.
        let parts = opened
            .configs
            .len()
            .div_ceil(PGS_PER_PART)
            .max(trees.len().div_ceil(TREE_IDS_PER_PART))
            .max(layered.len())
            .max(1);
        for number in 0..parts {
            let configs = opened.configs.chunks(PGS_PER_PART).nth(number).unwrap_or_default();
            let trees = trees.chunks(TREE_IDS_PER_PART).nth(number).unwrap_or_default();
            let call = |connection, id| {
                let request = ReportGroupsRequest {
                    request: Some(id),
                    sds: self.name.to_owned(),
                    process_id: self.process.as_bytes().to_vec(),
                    cluster_generation: self.generation.0,
                    device_uuid: superblock.uuid.as_bytes().to_vec(),
                    device_id: superblock.device.0,
                    incarnation: superblock.incarnation.0,
                    groups: configs.iter().map(pg_report).collect(),
                    last: number + 1 == parts,
                    pg_count: opened.pg_count.map_or(0, |count| count.pg_count),
                    sorted_pool_id: opened.pg_count.map_or(0, |count| count.pool.0),
                    vtree_ids: trees.to_vec(),
                    names_vtrees: true,
                    trees: layered.get(number).cloned().unwrap_or_default(),
                    followed_ms_ago: self.client.since_generation_before(self.generation),
                };
                async move { RecoveryClient::new(connection).report_groups(request).await }
            };
            self.client.write(PART_TIMEOUT, call).await?;
        }
        Ok(())
    }
}

/// Splits the snapshot layer trees (layer rule L13) into parts that each fit into a message to the MDM.
fn split_into_parts(trees: &[KnownTree]) -> Vec<Vec<KnownTree>> {
    let mut parts: Vec<Vec<KnownTree>> = Vec::new();
    let mut budget: usize = 0;
    for tree in trees {
        let bytes = prost::Message::encoded_len(tree);
        match parts.last_mut() {
            Some(part) if bytes <= budget => part.push(tree.clone()),
            Some(_) | None => {
                parts.push(vec![tree.clone()]);
                budget = TREE_BYTES;
            }
        }
        budget = budget.saturating_sub(bytes);
    }
    parts
}

fn pg_report((pg, known): &(PgId, PersistedConfig)) -> GroupReport {
    GroupReport {
        pg: Some((*pg).into()),
        cluster_generation: known.generation.0,
        epoch: known.epoch.0,
        primary_device_id: known.primary.map_or(0, |device: DeviceId| device.0),
        in_sync: known.in_sync.iter().copied().map(Into::into).collect(),
        replica_device_ids: known.replicas.iter().map(|device| device.0).collect(),
        volatility: known.volatility.0,
        served: known.served,
        erasure: known.coding.map(|it| ErasureScheme { data_shards: it.data_shards, parity_shards: it.parity_shards }),
        leaving_device_id: known.coding.and_then(|coding| coding.leaving).map_or(0, |device| device.0),
    }
}
