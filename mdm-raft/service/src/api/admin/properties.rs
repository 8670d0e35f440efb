//! Labels, access limits and mappings with conditions (`proto/pflex/properties.proto`).

use pflex_mdm_core::{
    command::{Body, proto},
    planner::schedules::history::is_reserved,
    state::{State, model::Properties},
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::Revision,
    pb::{self, properties_server},
};
use tonic::{Request, Response, Status};

use crate::api::{Api, error};

#[tonic::async_trait]
impl properties_server::Properties for Api {
    async fn list(
        &self,
        request: Request<pb::ListPropertiesRequest>,
    ) -> Result<Response<pb::ListPropertiesReply>, Status> {
        let request = request.into_inner();
        let (kind, name) = (request.kind(), request.name.as_str());
        let rows = |state: &State| -> Result<_, Status> {
            if name.is_empty() {
                return Ok(state.properties_of_kind(kind).filter_map(|properties| row(state, properties)).collect());
            }
            let entity = state.entity(kind, name).ok_or_else(|| error::not_found(kind.label(), name))?;
            Ok(state.properties_of(entity).into_iter().filter_map(|properties| row(state, properties)).collect())
        };
        let (_, rows) = self.read(request.stale, rows).await?;
        Ok(Response::new(pb::ListPropertiesReply { rows: rows? }))
    }

    async fn set_labels(&self, request: Request<pb::SetLabelsRequest>) -> Result<Response<pb::SetLabelsReply>, Status> {
        let pb::SetLabelsRequest { request, kind, name, labels } = request.into_inner();
        if let Some(key) = labels.keys().find(|key| is_reserved(kind.try_into().unwrap_or_default(), key)) {
            let what = format!("label {key:.64?} is reserved for the scheduler; choose another key");
            return Err(grpc_error_status::status(Reason::Invalid, what));
        }
        let body = Body::SetLabels(proto::SetLabels { kind, name, labels: labels.into_iter().collect() });
        self.propose_once(request, body).await?;
        Ok(Response::new(pb::SetLabelsReply {}))
    }

    async fn set_access_limit(
        &self,
        request: Request<pb::SetAccessLimitRequest>,
    ) -> Result<Response<pb::Volume>, Status> {
        let pb::SetAccessLimitRequest { request, volume, read_only } = request.into_inner();
        let body = Body::SetAccessLimit(proto::SetAccessLimit { volume, read_only });
        self.change_volume(request, body).await.map(Response::new)
    }

    async fn map_volume_if(
        &self,
        request: Request<pb::MapVolumeIfRequest>,
    ) -> Result<Response<pb::MappingReply>, Status> {
        let pb::MapVolumeIfRequest { request, volume, sdc, access, iops_limit, bandwidth_limit, exclusive, exists } =
            request.into_inner();
        let name = volume.clone();
        let map = proto::MapVolumeIf {
            volume,
            sdc,
            access,
            iops_limit,
            bandwidth_limit,
            exclusive,
            exists,
            records_identity: false,
        };
        self.change_mapping(request, name, Body::MapVolumeIf(map)).await.map(Response::new)
    }

    async fn await_revocation(
        &self,
        request: Request<pb::AwaitRevocationRequest>,
    ) -> Result<Response<pb::AwaitRevocationReply>, Status> {
        let pb::AwaitRevocationRequest { volume_id, revision } = request.into_inner();
        let (_, now) = self.read(false, State::revision).await?;
        let revision = if revision == 0 { now } else { Revision(revision) };
        let waiting_for = Api::await_revocation(self, revision, volume_id.into()).await;
        Ok(Response::new(pb::AwaitRevocationReply { revision: revision.get(), waiting_for }))
    }
}

/// Converts an object's labels and limits for the API. `None` if it has only the scheduler's reserved labels.
fn row(state: &State, properties: &Properties) -> Option<pb::PropertiesRow> {
    let labels = properties.labels.clone().into_iter();
    let row = pb::PropertiesRow {
        kind: properties.of.kind.into(),
        id: properties.of.id,
        name: state.entity_name(properties.of).unwrap_or_default(),
        labels: labels.filter(|(key, _)| !is_reserved(properties.of.kind, key)).collect(),
        read_only: properties.read_only,
    };
    (row.read_only || !row.labels.is_empty()).then_some(row)
}
