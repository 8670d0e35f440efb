//! Uploads the catalog, this server's copy of the cluster map, to MDMs that were restored with older metadata (safety
//! rule S19).

use std::{io, time::Duration};

use pflex_common::{
    map::ClusterMap,
    mdm::{CallTimeouts, MdmClient, MdmError},
};
use pflex_proto::{
    grpc_error_status::Reason,
    ids::{ClusterGeneration, ClusterId, ProcessId},
    pb::{CatalogPart, ReportCatalogReply, ReportCatalogRequest},
    rpc,
};
use prost::Message as _;

use super::device_copy;
use crate::{daemon::SdsConfig, store::DeviceCatalog};

/// Size of the parts in which the saved cluster map is uploaded to the MDM. Each part is one entry of the Raft log.
const PART_BYTES: usize = 512 << 10;
const CALL_TIMEOUT: CallTimeouts = CallTimeouts::within(Duration::from_secs(10));
/// Delay between attempts while another server is uploading its copy of the cluster map to the MDM.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// Which copies of the catalog there are, beside the file.
pub(in crate::daemon) struct Copies {
    /// A disk from another cluster has that cluster's catalog.
    pub(in crate::daemon) cluster: Option<ClusterId>,
    /// Those of the open devices, or `None` before the devices are opened.
    pub(in crate::daemon) open: Option<Vec<DeviceCatalog>>,
}

/// Uploads the newest copy unless the cluster already has it or a newer one, and returns the cluster's generation.
/// Returns `None` if the cluster was not restored since generation `followed`, or refuses catalogs from this server.
///
/// # Errors
/// If no MDM leader answers.
pub(in crate::daemon) async fn offer(
    config: &SdsConfig,
    copies: Copies,
    client: &MdmClient,
    process: ProcessId,
    followed: ClusterGeneration,
) -> Result<Option<ClusterGeneration>, MdmError> {
    let query = ReportCatalogRequest { sds: config.name.clone(), process_id: process.as_bytes().to_vec(), part: None };
    let mut cluster = match send(client, &query).await {
        Ok(cluster) if cluster.cluster_generation > followed.0 => cluster,
        Ok(_) | Err(MdmError::Refused(_)) => return Ok(None),
        Err(error) => return Err(error),
    };
    let generation = ClusterGeneration(cluster.cluster_generation);
    let Some((revision, bytes)) = load(config, copies).await else { return Ok(Some(generation)) };
    while revision > cluster.known_revision {
        let sent = async {
            let count = bytes.len().div_ceil(PART_BYTES);
            for (index, bytes) in (0..).zip(bytes.chunks(PART_BYTES)) {
                let last = index as usize + 1 == count;
                let part = CatalogPart { cluster_generation: generation.0, revision, index, last, bytes: bytes.into() };
                send(client, &ReportCatalogRequest { part: Some(part), ..query.clone() }).await?;
            }
            Ok::<_, MdmError>(())
        };
        match sent.await {
            Ok(()) => {
                tracing::info!(revision, "sent the catalog (saved cluster map) to the restored cluster");
                break;
            }
            Err(error) if error.reason() == Some(Reason::InUse) => tokio::time::sleep(RETRY_AFTER).await,
            Err(error) => return Err(error),
        }
        cluster = send(client, &query).await?;
    }
    Ok(Some(generation))
}

/// Returns the revision of the newest readable copy, and its map encoded as one message.
async fn load(config: &SdsConfig, copies: Copies) -> Option<(u64, Vec<u8>)> {
    let config = config.clone();
    let reading = tokio::task::spawn_blocking(move || newest(&config, &copies));
    reading.await.ok().flatten().map(|map| (map.revision.0, map.to_full().encode_to_vec()))
}

fn newest(config: &SdsConfig, copies: &Copies) -> Option<ClusterMap> {
    let readable = |place: &dyn std::fmt::Display, read: io::Result<Option<ClusterMap>>| {
        let warn =
            |error: &io::Error| tracing::warn!(%place, %error, "cannot read a copy of the catalog (saved cluster map)");
        read.inspect_err(warn).ok().flatten()
    };
    let file = super::path(&config.data_dir);
    let closed = config.devices.iter().filter(|device| copies.open.is_none() && device.path.exists());
    let closed = closed.filter(|device| !device.leads_to_volume());
    let closed = closed.filter_map(|device| readable(&device.path.display(), device_copy::read(&device.path)));
    let open = copies.open.iter().flatten();
    let open = open.filter_map(|catalog| readable(&"an open device", device_copy::decode_if_any(catalog.read())));
    let all = readable(&file.display(), super::read(&file)).into_iter().chain(closed).chain(open);
    all.filter(|map| Some(map.cluster) == copies.cluster).max_by_key(|map| map.revision)
}

/// Sends one part of the saved cluster map without an MDM session, which a server missing from the backup could not
/// open. Parts are idempotent.
async fn send(client: &MdmClient, request: &ReportCatalogRequest) -> Result<ReportCatalogReply, MdmError> {
    client.call(CALL_TIMEOUT, rpc::Recovery::report_catalog, request).await
}
