//! Gives a restored cluster the catalog from a data disk, before its MDM starts.
//!
//! With TLS, a reinstalled server needs a certificate before it can send its catalog, and that certificate must have
//! the server's former id. Only a catalog knows the id.

use pflex_mdm_core::command::{Body, proto};
use pflex_proto::{ids::ClusterGeneration, pb};
use prost::Message as _;
use uuid::Uuid;

use super::{
    BootstrapError, MdmConfig,
    restored_ca::{apply, open_privately},
};

/// Each part is one entry of the Raft log.
const PART_BYTES: usize = 512 << 10;

/// Adopts `catalog` in a store just made by [`super::restore_from_servers`], as if the server `sds` had sent it. A
/// newer catalog from a server still replaces it.
///
/// # Errors
/// See [`BootstrapError`].
pub async fn adopt_catalog(
    config: &MdmConfig,
    generation: ClusterGeneration,
    sds: &str,
    catalog: &pb::ClusterMap,
) -> Result<(), BootstrapError> {
    let bytes = catalog.encode_to_vec();
    let process = Uuid::new_v4();
    let count = bytes.len().div_ceil(PART_BYTES);
    let part = |(index, bytes): (u32, &[u8])| {
        Body::ReportCatalog(proto::ReportCatalog {
            sds: sds.to_owned(),
            process_id: process.as_bytes().to_vec(),
            generation: generation.get(),
            revision: catalog.revision,
            index,
            last: index as usize + 1 == count,
            bytes: bytes.to_vec(),
        })
    };
    let parts = (0..).zip(bytes.chunks(PART_BYTES)).map(part).collect();
    let group = open_privately(config).await?;
    let applied = apply(&group, parts).await;
    let (_, is_adopted) = group.read_stale(|state| state.sds_by_name(sds).is_some());
    group.shutdown().await;
    applied?;
    is_adopted.then_some(()).ok_or_else(|| BootstrapError::Refused("its catalog is inconsistent".to_owned()))
}
