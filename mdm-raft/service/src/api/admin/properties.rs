//! Labels, access limits and mappings with conditions (`proto/pflex/properties.proto`).

use pflex_common::compat::labels;
use pflex_mdm_core::{
    command::{Body, proto},
    state::{
        State,
        model::{Entity, Properties},
    },
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    id_in_place_of_name::by_id,
    ids::Revision,
    pb::{self, properties_server},
    rpc::Reply,
};
use tonic::{Request, Response, Status};

use super::revocation::Revocations;
use crate::api::{Call, Mdm, View, auth::grace::Grace, error, snapshot::schedules, volume::mappings::Mappings};

/// Serves `Properties`.
#[derive(Clone)]
pub(crate) struct PropertiesService {
    mdm: Mdm,
    mappings: Mappings,
    revocations: Revocations,
    grace: Grace,
}

impl PropertiesService {
    pub(in crate::api) fn new(mdm: &Mdm, mappings: &Mappings, revocations: &Revocations, grace: &Grace) -> Self {
        Self { mdm: mdm.clone(), mappings: mappings.clone(), revocations: revocations.clone(), grace: grace.clone() }
    }
}

#[tonic::async_trait]
impl properties_server::Properties for PropertiesService {
    async fn list(&self, request: Request<pb::ListPropertiesRequest>) -> Reply<pb::ListPropertiesReply> {
        let call = &Call::of(&request)?;
        let request = request.into_inner();
        let kind = request.kind();
        let name = request.name.as_str();
        let rows = |view: View<'_>| -> Result<_, Status> {
            let state = view.state();
            if name.is_empty() {
                return Ok(view.properties(kind).filter_map(|properties| row(state, properties)).collect());
            }
            let entity = view.entity(kind, name).ok_or_else(|| error::not_found(kind.label(), name))?;
            Ok(state.properties_of(entity).into_iter().filter_map(|properties| row(state, properties)).collect())
        };
        let (_, rows) = call.view_copy(request.stale, rows).await?;
        Ok(Response::new(pb::ListPropertiesReply {
            rows: rows?,
            records_revocations: self.mdm.read_local(State::has_attributes),
        }))
    }

    async fn select_volumes(&self, request: Request<pb::SelectVolumesRequest>) -> Reply<pb::SelectVolumesReply> {
        let call = &Call::of(&request)?;
        let request = request.into_inner();
        let mut reply = call.view_copy(request.stale, |view| select_volumes(view, &request)).await?.1?;
        self.mdm.add_allocations(&mut reply.volumes);
        Ok(Response::new(reply))
    }

    async fn set_labels(&self, request: Request<pb::SetLabelsRequest>) -> Reply<pb::SetLabelsReply> {
        let call = &Call::of(&request)?;
        let pb::SetLabelsRequest { request, kind, name, labels } = request.into_inner();
        if let Some(key) =
            labels.keys().find(|key| kind == pb::EntityKind::Schedule as i32 && labels::is_run_history(key))
        {
            let what = format!("label {key:.64?} is reserved for the scheduler; choose another key");
            return Err(grpc_error_status::status(Reason::Invalid, what));
        }
        let body = Body::SetLabels(proto::SetLabels { kind, name, labels: labels.into_iter().collect() });
        call.propose_once(request, body).await?;
        Ok(Response::new(pb::SetLabelsReply {}))
    }

    async fn set_attributes(&self, request: Request<pb::SetAttributesRequest>) -> Reply<pb::SetLabelsReply> {
        let call = &Call::of(&request)?;
        let pb::SetAttributesRequest { request, kind, name, attributes } = request.into_inner();
        let is_reserved =
            |it: &pb::Attributes| it.run_history.is_some() || !it.temporary_mappings.is_empty() || it.convert.is_some();
        if attributes.as_ref().is_some_and(is_reserved) {
            return Err(grpc_error_status::status(
                Reason::Invalid,
                "only the MDM sets run histories, temporary mappings and conversions",
            ));
        }
        call.propose_once(request, Body::SetAttributes(proto::SetAttributes { kind, name, attributes })).await?;
        Ok(Response::new(pb::SetLabelsReply {}))
    }

    async fn set_access_limit(&self, request: Request<pb::SetAccessLimitRequest>) -> Reply<pb::Volume> {
        let call = &Call::of(&request)?;
        let pb::SetAccessLimitRequest { request, volume, read_only } = request.into_inner();
        let body = Body::SetAccessLimit(proto::SetAccessLimit { volume, read_only });
        call.change_volume(request, body).await.map(Response::new)
    }

    async fn map_volume_if(&self, request: Request<pb::MapVolumeIfRequest>) -> Reply<pb::MappingReply> {
        let call = &Call::of(&request)?;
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
        self.mappings.change_mapping(call, request, name, Body::MapVolumeIf(map)).await.map(Response::new)
    }

    async fn await_revocation(&self, request: Request<pb::AwaitRevocationRequest>) -> Reply<pb::AwaitRevocationReply> {
        let call = &Call::of(&request)?;
        let pb::AwaitRevocationRequest { volume_id, revision, log_time_ms } = request.into_inner();
        let (_, now) = call.inspect(false, State::revision).await?;
        call.refuse_foreign(pb::EntityKind::Volume, &by_id(volume_id))?;
        let revision = if revision == 0 { now } else { Revision(revision) };
        let log_time_ms = if log_time_ms == 0 { self.mdm.log_time().get() } else { log_time_ms };
        let waiting_for = self.revocations.await_fence(call, revision, &[volume_id.into()]).await;
        let delay = |_| self.mdm.read_local(|state| self.grace.delay(state, log_time_ms.into()));
        let grace = waiting_for.first().and_then(delay).map(|delay| delay.why);
        Ok(Response::new(pb::AwaitRevocationReply { revision: revision.get(), waiting_for, log_time_ms, grace }))
    }
}

fn select_volumes(view: View<'_>, request: &pb::SelectVolumesRequest) -> Result<pb::SelectVolumesReply, Status> {
    let state = view.state();
    let kind = request.kind();
    let name = request.name.as_str();
    let limit = if request.limit == 0 { usize::MAX } else { request.limit as usize };
    let resolved = state.resolve(kind, name);
    let not_found = || error::not_found(kind.label(), name);
    let (count, volumes): (_, Vec<_>) = if view.is_partial() {
        let id = view.entity(kind, name).and_then(|it| u32::try_from(it.id).ok()).ok_or_else(not_found)?;
        let mut own = view.volumes();
        own.retain(|volume| match kind == pb::EntityKind::Sdc {
            true => state.mapping(volume.id, id.into()).is_some(),
            false => kind == pb::EntityKind::Pool && volume.pool.get() == id,
        });
        (own.len(), own.into_iter().take(limit).collect())
    } else if kind == pb::EntityKind::Sdc {
        let sdc = state.sdc_by_name(&resolved).ok_or_else(not_found)?.id;
        let mapped = state.mappings_to(sdc).filter_map(|mapping| state.volume(mapping.volume));
        (state.mapped_volume_count(sdc), mapped.filter(|volume| !volume.is_internal()).take(limit).collect())
    } else if kind == pb::EntityKind::Pool {
        let pool = state.pool_by_name(&resolved).ok_or_else(not_found)?.id;
        (state.volumes_in(pool).len(), state.volumes_in(pool).chain(state.snapshots_in(pool)).take(limit).collect())
    } else {
        return Err(grpc_error_status::status(Reason::Invalid, "volumes can be selected by client or by pool"));
    };
    let entities = volumes.iter().map(|volume| Entity { kind: pb::EntityKind::Volume, id: volume.id.get() });
    Ok(pb::SelectVolumesReply {
        volumes: volumes.iter().map(|volume| schedules::listed_volume(state, volume)).collect(),
        properties: entities.filter_map(|entity| row(state, state.properties_of(entity)?)).collect(),
        omitted: count.saturating_sub(limit) as u64,
    })
}

/// Converts an object's properties for the API; `None` if it has none that callers see.
fn row(state: &State, properties: &Properties) -> Option<pb::PropertiesRow> {
    let attributes = pb::Attributes { run_history: None, ..properties.attributes().into_owned() };
    let mut own = properties.labels.clone();
    labels::take_attributes(properties.of.kind, &mut own);
    let row = pb::PropertiesRow {
        kind: properties.of.kind.into(),
        id: properties.of.id,
        name: state.entity_name(properties.of).unwrap_or_default(),
        labels: own.into_iter().chain(labels::from_attributes(&attributes)).collect(),
        attributes: (attributes != pb::Attributes::default()).then_some(attributes),
        read_only: properties.read_only,
    };
    (row.read_only || row.attributes.is_some() || !row.labels.is_empty()).then_some(row)
}
