//! The `Recovery` service: SDS reports after a restore (safety rule S19), forced promotion (S12), and devices that
//! their server refuses to open. The wait before a promotion is in `promotion`.

use std::sync::Arc;

use pflex_common::certificate::ProcessRole;
use pflex_mdm_core::{
    command::{Answer, Body, proto},
    state::{State, model::Pg},
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::{DeviceId, PgId, PgIndex, SdsId},
    pb::{
        AdoptDeviceReply, AdoptDeviceRequest, CatalogPart, ComponentKind, ConfirmOffReply, ConfirmOffRequest,
        FreezePgRequest, FrozenPg, Pg as PgMessage, PromotePgReply, PromotePgRequest, RefuseDeviceReply,
        RefuseDeviceRequest, ReportCatalogReply, ReportCatalogRequest, ReportGroupsReply, ReportGroupsRequest,
        ResetDeviceReply, ResetDeviceRequest, UnfreezePgRequest, recovery_server::Recovery,
    },
    rpc::Reply,
};
use tonic::{Request, Response, Status};

use super::promotion::Freezes;
use crate::api::{
    Call, Mdm,
    auth::grace::{Delay, Grace},
    convert, error,
};

/// Serves `Recovery`.
#[derive(Clone)]
pub(crate) struct RecoveryService {
    pub(super) mdm: Mdm,
    pub(super) grace: Grace,
    pub(super) freezes: Arc<Freezes>,
}

#[tonic::async_trait]
impl Recovery for RecoveryService {
    async fn report_groups(&self, request: Request<ReportGroupsRequest>) -> Reply<ReportGroupsReply> {
        let call = &Call::of(&request)?;
        let request = request.into_inner();
        call.check_registration_identity(ComponentKind::Sds, &request.sds)?;
        let body = Body::ReportGroups(proto::ReportGroups {
            sds: request.sds,
            process_id: request.process_id,
            generation: request.cluster_generation,
            device_uuid: request.device_uuid,
            device_id: request.device_id,
            incarnation: request.incarnation,
            groups: request.groups.into_iter().map(report).collect(),
            last: request.last,
            pg_count: request.pg_count,
            sorted_pool_id: request.sorted_pool_id,
            vtrees: request.vtree_ids,
            names_vtrees: request.names_vtrees,
            trees: request.trees.iter().map(prost::Message::encode_to_vec).collect(),
            followed_former_mdms: self.mdm.followed_former_mdms(request.followed_ms_ago),
        });
        call.propose(request.request, body).await?;
        Ok(Response::new(ReportGroupsReply {}))
    }

    async fn report_catalog(&self, request: Request<ReportCatalogRequest>) -> Reply<ReportCatalogReply> {
        let call = &Call::of(&request)?;
        let ReportCatalogRequest { sds, process_id, part } = request.into_inner();
        call.check_registration_identity(ComponentKind::Sds, &sds)?;
        let known = |state: &State| {
            let cluster = state.cluster().filter(|cluster| cluster.catalogs.is_some());
            cluster.map_or((0, 0), |cluster| (cluster.generation.get(), cluster.revision_of_backup.get()))
        };
        let (_, (cluster_generation, known_revision)) = call.read(false, known).await?;
        // Propose the server's catalog (its copy of the metadata) only if the cluster is recovering from catalogs: the
        // command would otherwise needlessly prevent a downgrade to 0.3.0.
        if let Some(part) = part.filter(|part| cluster_generation != 0 && part.revision > known_revision) {
            let CatalogPart { cluster_generation: generation, revision, index, last, bytes } = part;
            let part = proto::ReportCatalog { sds, process_id, generation, revision, index, last, bytes };
            call.propose(None, Body::ReportCatalog(part)).await?;
        }
        Ok(Response::new(ReportCatalogReply { cluster_generation, known_revision }))
    }

    async fn confirm_off(&self, request: Request<ConfirmOffRequest>) -> Reply<ConfirmOffReply> {
        let call = &Call::of(&request)?;
        self.grace.confirm_off(call, request.into_inner()).await?;
        Ok(Response::new(ConfirmOffReply {}))
    }

    async fn freeze_pg(&self, request: Request<FreezePgRequest>) -> Reply<FrozenPg> {
        let call = &Call::of(&request)?;
        let FreezePgRequest { request, pool, index, device_id } = request.into_inner();
        let body = Body::FreezePg(proto::FreezePg { pool: pool.clone(), index, device_id });
        call.propose_once(request, body).await?;
        let frozen = self.mdm.read_local(|state| {
            let pg = find_pg(state, &pool, index)?;
            let lost = pg.config.in_sync.iter().map(|member| {
                let sds = state.sds(member.sds).map_or_else(|| member.sds.to_string(), |sds| sds.name.clone());
                format!("device {} of sds {sds}", member.device)
            });
            let volumes = state.user_volumes_in(pg.id.pool);
            Some(FrozenPg {
                pg: Some(convert::pg(pg)),
                lost: lost.collect(),
                volumes: volumes.map(|volume| volume.name.clone()).collect(),
            })
        });
        // Start the wait for old IO tokens to expire here, when the PG's freeze is certain to be in effect.
        self.mdm.read_local(|state| self.freezes.observe(state));
        frozen.map(Response::new).ok_or_else(error::unexpected_result)
    }

    async fn promote_pg(&self, request: Request<PromotePgRequest>) -> Reply<PromotePgReply> {
        let call = &Call::of(&request)?;
        let PromotePgRequest { request, pool, index, device_id } = request.into_inner();
        self.mdm.require_leader()?;
        // Read linearizably: a new leader may not yet have applied the PG's freeze for a forced promotion.
        let (_, safety) = call
            .read(false, |state| {
                self.freezes.observe(state);
                let pg = find_pg(state, &pool, index)?;
                let freeze = state.pgs().freeze_of(pg.id)?;
                let are_dead = state.pgs().old_replicas_are_dead(pg);
                let expiry = self.freezes.check_safe(pg.id, freeze, are_dead);
                let delay = (!are_dead).then(|| self.grace.delay(state, self.freezes.issued_by(pg.id, freeze)));
                let safety = match delay.flatten() {
                    Some(Delay { left, why }) => Err((left.max(expiry.err().unwrap_or_default()), why)),
                    None => expiry.map_err(|left| (left, String::new())),
                };
                Some((freeze, safety))
            })
            .await?;
        let Some((freeze, safety)) = safety else {
            let what =
                format!("pg {index} of pool {pool} is not frozen: the forced promotion was cancelled or never started");
            return Err(grpc_error_status::status(Reason::Precondition, what));
        };
        let why_safe = match safety {
            Ok(why_safe) => why_safe,
            Err((left, why)) => {
                let pg = self.mdm.read_local(|state| find_pg(state, &pool, index).map(convert::pg));
                let wait_ms = u64::try_from(left.as_millis()).unwrap_or(u64::MAX).max(1);
                return Ok(Response::new(PromotePgReply { pg, wait_ms, why }));
            }
        };
        if freeze.device != DeviceId(device_id) {
            let what = format!("pg {index} of pool {pool} is frozen for the promotion of device {}", freeze.device);
            return Err(grpc_error_status::status(Reason::Precondition, what));
        }
        self.track_losses(call).await?;
        let body = Body::PromotePg(proto::PromotePg {
            pool: pool.clone(),
            index,
            device_id,
            frozen_at: freeze.at.get(),
            why_safe,
        });
        call.propose_once(request, body).await?;
        let pg = self.pg_message(&pool, index)?.into_inner();
        Ok(Response::new(PromotePgReply { pg: Some(pg), ..PromotePgReply::default() }))
    }

    async fn unfreeze_pg(&self, request: Request<UnfreezePgRequest>) -> Reply<PgMessage> {
        let call = &Call::of(&request)?;
        let UnfreezePgRequest { request, pool, index } = request.into_inner();
        call.propose_once(request, Body::UnfreezePg(proto::UnfreezePg { pool: pool.clone(), index })).await?;
        self.pg_message(&pool, index)
    }

    async fn refuse_device(&self, request: Request<RefuseDeviceRequest>) -> Reply<RefuseDeviceReply> {
        let call = &Call::of(&request)?;
        let RefuseDeviceRequest { request, sds_id, process_id, device_uuid: uuid, path, why, asks, incomplete, closed } =
            request.into_inner();
        call.check_caller_identity(ProcessRole::Sds, sds_id)?;
        // The SDS repeats this call every few seconds while it cannot open the device, so propose only if something
        // changed.
        let (_, known) = call
            .read(false, |state| {
                let Some(device) = state.topology().device_refused_by(SdsId(sds_id), &uuid, &path) else {
                    return Err(grpc_error_status::status(
                        Reason::NotFound,
                        format!("{path} is not a device of this server"),
                    ));
                };
                let recorded = device.refused.as_ref().filter(|refused| refused.why == why && !device.alive);
                let answer = state.topology().answer_for_refused_device(device, asks);
                Ok(recorded.and_then(|recorded| (!answer.empty || recorded.reinit_allowed).then_some(answer)))
            })
            .await?;
        let answer = match known? {
            Some(answer) => answer,
            None => {
                let refuse = proto::RefuseDevice { sds_id, process_id, uuid, path, why, asks, incomplete, closed };
                match call.propose(request, Body::RefuseDevice(refuse)).await? {
                    (_, Answer::DeviceRefused(answer)) => answer,
                    _ => return Err(error::unexpected_result()),
                }
            }
        };
        let proto::DeviceRefused { device_id, empty, why_not, as_it_is } = answer;
        Ok(Response::new(RefuseDeviceReply { device_id, empty, why_not, as_it_is }))
    }

    async fn adopt_device(&self, request: Request<AdoptDeviceRequest>) -> Reply<AdoptDeviceReply> {
        let call = &Call::of(&request)?;
        self.hand_over_device(call, request.into_inner()).await.map(Response::new)
    }

    async fn reset_device(&self, request: Request<ResetDeviceRequest>) -> Reply<ResetDeviceReply> {
        let call = &Call::of(&request)?;
        let ResetDeviceRequest { request, device_id, dry_run, as_it_is } = request.into_inner();
        let (_, found) = call.read_copy(false, |state| reset_impact(state, DeviceId(device_id))).await?;
        if !dry_run {
            if as_it_is && found.as_ref().is_ok_and(|impact| !impact.needed.is_empty()) {
                self.track_losses(call).await?;
            }
            call.propose_once(request, Body::ResetDevice(proto::ResetDevice { device_id, as_it_is })).await?;
        }
        found.map(Response::new)
    }
}

fn reset_impact(state: &State, id: DeviceId) -> Result<ResetDeviceReply, Status> {
    let refuse = |reason, what: &str| Err(grpc_error_status::status(reason, format!("device {id}: {what}")));
    let Some(device) = state.device(id) else { return refuse(Reason::NotFound, "no such device") };
    let refused = match device.check_resettable() {
        Ok(refused) => refused,
        Err(what) => return refuse(Reason::Precondition, what),
    };
    let needed = state.topology().pgs_depending_on(id);
    let is_affected = |volume: &&pflex_mdm_core::state::model::Volume| needed.iter().any(|pg| pg.pool == volume.pool);
    Ok(ResetDeviceReply {
        sds: state.sds(device.sds).map(|sds| sds.name.clone()).unwrap_or_default(),
        path: state.topology().listed_path(device),
        refused: refused.why.clone(),
        volumes: state.user_volumes().filter(is_affected).map(|volume| volume.name.clone()).collect(),
        needed: needed.into_iter().map(Into::into).collect(),
    })
}

impl RecoveryService {
    pub(in crate::api) fn new(mdm: &Mdm, grace: &Grace) -> Self {
        Self { mdm: mdm.clone(), grace: grace.clone(), freezes: Arc::default() }
    }

    fn pg_message(&self, pool: &str, index: u32) -> Reply<PgMessage> {
        let pg = self.mdm.read_local(|state| find_pg(state, pool, index).map(convert::pg));
        pg.map(Response::new).ok_or_else(error::unexpected_result)
    }
}

fn find_pg<'a>(state: &'a State, pool: &str, index: u32) -> Option<&'a Pg> {
    state.pg(PgId { pool: state.pool_by_name(pool)?.id, index: PgIndex(index) })
}

fn report(report: pflex_proto::pb::GroupReport) -> proto::GroupReport {
    let pg = report.pg.unwrap_or_default();
    proto::GroupReport {
        pool_id: pg.pool_id,
        index: pg.index,
        generation: report.cluster_generation,
        epoch: report.epoch,
        primary_device_id: report.primary_device_id,
        in_sync: report.in_sync.into_iter().map(convert::command_member).collect(),
        replica_device_ids: report.replica_device_ids,
        volatility: report.volatility,
        served: report.served,
        erasure: report.erasure,
        leaving_device_id: report.leaving_device_id,
    }
}
