//! Takes over a disk that was moved here from another server of the cluster (safety rule S37).
//!
//! Such a device is refused at first, and nothing is written to it. The server keeps asking the MDM for it, and opens
//! it like any other once the MDM lists it as this server's.

use std::{sync::Arc, time::Duration};

use pflex_common::mdm::{CallTimeouts, MdmError};
use pflex_proto::{
    ids::Incarnation,
    pb::{AdoptDeviceRequest, KnownDevice, recovery_client::RecoveryClient},
};

use super::OpenContext;
use crate::{
    daemon::{DeviceFile, SdsError, Server},
    device::FileConfig,
    store::{MetaStore, OpenError, Store, StoreConfig, Superblock},
};

const REQUEST_TIMEOUT: CallTimeouts = CallTimeouts::within(Duration::from_secs(10));

/// Refuses a self-contained device of this cluster that the MDM would have to hand over first.
pub(super) fn check_owner(context: &OpenContext, device: &Superblock) -> Result<(), OpenError> {
    let is_unlisted = device.cluster == context.cluster && !context.mdm_records.contains_key(&device.uuid);
    let is_from_elsewhere = device.sds != context.sds || context.other_devices.contains(&device.device);
    if device.self_contained && is_unlisted && is_from_elsewhere {
        let what = format!("device {} belongs to another server; asking the MDM to move it here", device.device);
        return Err(OpenError::Foreign { superblock: Box::new(*device), what });
    }
    Ok(())
}

/// Makes a device that [`check_owner`] has refused this server's, unless it is stale or still in use.
pub(super) async fn adopt(
    server: &Server,
    file: &DeviceFile,
    superblock: Superblock,
    meta: Arc<dyn MetaStore>,
) -> Result<(), SdsError> {
    let refused = |source| SdsError::Device { path: file.path.clone(), source };
    let not_yet = |error: MdmError| {
        let what = match error.code() {
            Some(tonic::Code::Unimplemented) => "it belongs to another server; upgrade the MDMs to move it".to_owned(),
            _ => error.to_string(),
        };
        refused(OpenError::Foreign { superblock: Box::new(superblock), what })
    };
    let known = ask(server, file, &superblock, true).await.map_err(not_yet)?;
    // A stale copy must not take the device away from its server. Only its journal reveals one of the same incarnation.
    let config = StoreConfig {
        registered: Incarnation(known.incarnation),
        journal_groups: known.journal_groups,
        may_adopt: true,
        memory: server.memory.budget_at_open(server.devices().len() + 1),
        ..StoreConfig::new(superblock.cluster, server.id)
    };
    let files = FileConfig { sparse: file.sparse, ..FileConfig::default_layout(&file.path) };
    let checking = tokio::task::spawn_blocking(move || Store::check_files(&files, &meta, &config));
    checking.await.expect("checking a device does not panic").map_err(refused)?;
    ask(server, file, &superblock, false).await.map_err(not_yet)?;
    tracing::info!(device = %superblock.device, path = %file.path.display(), "took over a device of another server");
    Ok(())
}

async fn ask(
    server: &Server,
    file: &DeviceFile,
    device: &Superblock,
    check_only: bool,
) -> Result<KnownDevice, MdmError> {
    let request = AdoptDeviceRequest {
        request: None,
        sds_id: server.id.0,
        process_id: server.process.as_bytes().to_vec(),
        device_uuid: device.uuid.as_bytes().to_vec(),
        incarnation: device.incarnation.0,
        path: file.path.display().to_string(),
        check_only,
    };
    let call = |connection, id| {
        let request = AdoptDeviceRequest { request: Some(id), ..request.clone() };
        async move { RecoveryClient::new(connection).adopt_device(request).await }
    };
    Ok(server.client.write(REQUEST_TIMEOUT, call).await?.device.unwrap_or_default())
}
