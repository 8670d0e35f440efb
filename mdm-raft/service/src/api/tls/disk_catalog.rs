//! Takes the catalog from the disks of a server that has not joined yet, so that the server gets its former id (safety
//! rule S19).
//!
//! The caller has a server's join token, with which it could join and send the same catalog.

use pflex_mdm_core::{
    command::{Body, proto},
    state::State,
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::SdsId,
    pb::{CatalogPart, DiskCatalogOffer, DiskCatalogReply},
};
use tonic::Status;

use super::joining::JoiningService;
use crate::api::Call;

/// The client's retry delay while another catalog is being uploaded.
const UPLOAD_RETRY_MS: u64 = 500;

impl JoiningService {
    /// `name` is the server's name in the catalog.
    pub(super) async fn take_disk_catalog(
        &self,
        call: &Call,
        name: String,
        offer: DiskCatalogOffer,
    ) -> Result<DiskCatalogReply, Status> {
        let DiskCatalogOffer { cluster_id, sds_id, upload_id: process_id, part } = offer;
        if cluster_id != self.mdm.cluster().as_bytes() {
            return Ok(DiskCatalogReply::default());
        }
        let describe = |state: &State| {
            let sds = SdsId(sds_id);
            let cluster = state.cluster().filter(|_| state.recovery().accepts_catalog_of(sds));
            DiskCatalogReply {
                cluster_generation: cluster.map_or(0, |cluster| cluster.generation.get()),
                known_revision: cluster.map_or(0, |cluster| cluster.revision_of_backup.get()),
                server: state.sds(sds).map(|sds| sds.name.clone()).unwrap_or_default(),
            }
        };
        let known = self.mdm.read_local(describe);
        if let Some(part) = part.filter(|part| known.cluster_generation != 0 && part.revision > known.known_revision) {
            let CatalogPart { cluster_generation: generation, revision, index, last, bytes } = part;
            let part = proto::ReportCatalog { sds: name, process_id, generation, revision, index, last, bytes };
            call.propose(None, Body::ReportCatalog(part)).await.map_err(|refusal| {
                match grpc_error_status::reason(&refusal) == Some(Reason::InUse) {
                    true => grpc_error_status::overloaded(refusal.message(), UPLOAD_RETRY_MS),
                    false => refusal,
                }
            })?;
        }
        Ok(self.mdm.read_local(describe))
    }
}
