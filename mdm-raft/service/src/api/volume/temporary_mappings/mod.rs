//! The service `TemporaryMappings`: mappings that end when the commands that use them stop renewing them.
//!
//! An attribute of the volume marks a mapping as temporary, so the mark survives a change of leader. The holders are
//! soft state (`holders`). The mark is set before the mapping is made and removed after it has ended.
//!
//! **Invariant:** a mapping that an operator made is never removed here. Mapping a volume removes the mark. The mark is
//! the cluster generation, because a restore can combine the attributes of a backup with later mappings.

pub(super) mod holders;

use std::{
    sync::{MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use pflex_mdm_core::{
    command::{Answer, Body, proto},
    state::{State, model::Setting},
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    id_in_place_of_name::by_id,
    ids::{Revision, SdcId, VolumeId},
    pb::{self, EntityKind, temporary_mappings_server},
    rpc::Reply,
};
use tokio::time::MissedTickBehavior;
use tonic::{Request, Response, Status};

use self::holders::{Holders, MappingKey};
use super::mappings::Mappings;
use crate::api::Call;

/// Leaders of this command version and later remove the mark when an operator maps the volume.
const SINCE_VERSION: u32 = 9;
const TICK: Duration = Duration::from_secs(1);

#[tonic::async_trait]
impl temporary_mappings_server::TemporaryMappings for Mappings {
    async fn acquire(&self, request: Request<pb::AcquireMappingRequest>) -> Reply<pb::AcquireMappingReply> {
        let call = &Call::of(&request)?;
        let pb::AcquireMappingRequest { request, holder, access } = request.into_inner();
        let (key @ (volume, sdc), holder) = self.parse_holder(call, holder.unwrap_or_default())?;
        let reply = |acquired| Ok(Response::new(pb::AcquireMappingReply { acquired }));
        self.mdm.require_caught_up_leader()?;
        if self.mdm.members().require_command_version(SINCE_VERSION).await.is_err() {
            return reply(false);
        }
        let map = Body::MapVolumeIf(proto::MapVolumeIf {
            volume: by_id(volume.get()),
            sdc: by_id(sdc.get()),
            access,
            exists: Some(false),
            ..Default::default()
        });
        self.revocations.await_former_writer(call, request, &map).await?;
        let _changing = self.changing.lock().await;
        if call.inspect(false, |state| state.mapping(volume, sdc).is_some()).await?.1 {
            self.renew_holder(key, holder);
            return reply(true);
        }
        self.holders().create(key, holder, Instant::now());
        match self.set_mark(call, key, self.mdm.group().generation().get()).await {
            Err(full) if grpc_error_status::reason(&full) == Some(Reason::LimitReached) => return reply(false),
            marked => marked?,
        }

        match self.propose_map(call, request, map).await {
            // An operator has mapped the volume permanently meanwhile, so no temporary mapping is needed.
            Err(exists) if grpc_error_status::reason(&exists) == Some(Reason::AlreadyExists) => {
                self.remove_mark(call, key).await?
            }
            mapped => drop(mapped?),
        }
        reply(true)
    }

    async fn renew(&self, request: Request<pb::MappingHolder>) -> Reply<pb::RenewMappingReply> {
        let call = &Call::of(&request)?;
        let (key @ (volume, sdc), holder) = self.parse_holder(call, request.into_inner())?;
        self.mdm.require_caught_up_leader()?;
        if self.mdm.read_local(|state| state.mapping(volume, sdc).is_none()) {
            return Err(grpc_error_status::status(
                Reason::NotFound,
                format!("volume {volume} is not mapped to client {sdc}"),
            ));
        }
        self.renew_holder(key, holder);
        Ok(Response::new(pb::RenewMappingReply {}))
    }

    async fn release(&self, request: Request<pb::MappingHolder>) -> Reply<pb::ReleaseMappingReply> {
        let call = &Call::of(&request)?;
        let (key, holder) = self.parse_holder(call, request.into_inner())?;
        self.mdm.require_caught_up_leader()?;
        self.holders().release(key, holder);
        self.remove_if_abandoned(call, key).await?;
        Ok(Response::new(pb::ReleaseMappingReply {}))
    }

    async fn list(&self, request: Request<pb::ListTemporaryMappingsRequest>) -> Reply<pb::ListTemporaryMappingsReply> {
        let call = &Call::of(&request)?;
        let volume = VolumeId(request.into_inner().volume_id);
        let clients = |state: &State| state.mappings_of(volume).map(|mapping| mapping.sdc).collect::<Vec<_>>();
        let (_, clients) = call.inspect(false, clients).await?;
        call.refuse_foreign(EntityKind::Volume, &by_id(volume.get()))?;
        let row = |sdc: SdcId| {
            let idle = self.holders().last_renewal((volume, sdc)).map(|at| at.elapsed()).unwrap_or_default();
            pb::TemporaryMapping { sdc_id: sdc.get(), idle_ms: idle.as_millis() as u64 }
        };
        let mappings = clients.into_iter().filter(|sdc| self.is_temporary((volume, *sdc))).map(row).collect();
        Ok(Response::new(pb::ListTemporaryMappingsReply { mappings }))
    }
}

impl Mappings {
    /// Removes temporary mappings that are no longer renewed, while this MDM is the leader and until it shuts down.
    pub(crate) async fn end_abandoned(self) {
        let call = &self.mdm.own_call();
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut adopted_in = None;
        while self.mdm.shutdown().run_until_cancelled(ticks.tick()).await.is_some() {
            let leader = self.mdm.group().leader().get();
            if !leader.is_leader {
                *self.holders() = Holders::default();
                adopted_in = None;
            }
            // Time counts only in ticks in which holders could have renewed, not while this process is frozen or has no
            // quorum.
            if self.mdm.require_caught_up_leader().is_err() || self.mdm.read_local(State::is_recovering) {
                continue;
            }
            if adopted_in.replace(leader.term) != Some(leader.term) {
                self.mdm
                    .read_local(marked_mappings)
                    .into_iter()
                    .for_each(|key| self.holders().adopt(key, Instant::now()));
            }
            let timeout =
                Duration::from_millis(self.mdm.read_local(|state| state.settings().get(Setting::HealthStale)));
            let abandoned = self.holders().tick(TICK, timeout);
            for key @ (volume, sdc) in abandoned {
                if let Err(error) = self.remove_if_abandoned(call, key).await {
                    tracing::warn!(%volume, %sdc, "cannot remove an abandoned temporary mapping: {}", error.message());
                }
            }
        }
    }

    /// Proposes an operator's change of a mapping. Mapping a volume makes a temporary mapping of it permanent.
    pub(super) async fn propose_mapping(
        &self,
        call: &Call,
        request: Option<pb::RequestId>,
        body: Body,
    ) -> Result<(Revision, Answer), Status> {
        let (Body::MapVolume(proto::MapVolume { volume, sdc, .. })
        | Body::MapVolumeIf(proto::MapVolumeIf { volume, sdc, .. })) = &body
        else {
            return call.propose_once(request, body).await;
        };
        let volume = volume.clone();
        let sdc = sdc.clone();
        let marked = |state: &State| {
            let sdc = u32::try_from(state.entity(EntityKind::Sdc, &sdc)?.id).ok()?;
            let key = (VolumeId(state.entity(EntityKind::Volume, &volume)?.id), SdcId(sdc));
            mark(state, key).map(|_| key)
        };
        let changing = &self.changing;
        let _changing = if self.mdm.read_local(marked).is_some() { Some(changing.lock().await) } else { None };
        let outcome = self.propose_map(call, request, body).await?;
        if let Some(key) = self.mdm.read_local(marked) {
            self.remove_mark(call, key).await?;
        }
        Ok(outcome)
    }

    async fn remove_if_abandoned(&self, call: &Call, key @ (volume, sdc): MappingKey) -> Result<(), Status> {
        let _changing = self.changing.lock().await;
        if !self.holders().is_abandoned(key) {
            return Ok(());
        }
        let (_, is_mapped) = call.inspect(false, |state| state.mapping(volume, sdc).is_some()).await?;
        if is_mapped && self.is_temporary(key) {
            let unmap = proto::UnmapVolume { volume: by_id(volume.get()), sdc: by_id(sdc.get()) };
            call.propose(None, Body::UnmapVolume(unmap)).await?;
        }
        self.remove_mark(call, key).await?;
        self.holders().forget(key);
        Ok(())
    }

    /// Proposes a new or changed mapping, after what its client needs first.
    async fn propose_map(
        &self,
        call: &Call,
        request: Option<pb::RequestId>,
        body: Body,
    ) -> Result<(Revision, Answer), Status> {
        let body = self.with_mapping_identity(call, body).await?;
        if let Some(retire) = self.gateways.stale_namespace(call, &body).await? {
            call.propose(None, retire).await?;
        }
        call.propose_once(request, body).await
    }

    fn renew_holder(&self, key: MappingKey, holder: u64) {
        if self.is_temporary(key) {
            self.holders().renew(key, holder, Instant::now());
        }
    }

    fn is_temporary(&self, key: MappingKey) -> bool {
        let value = self.mdm.group().generation().get();
        self.mdm.read_local(|state| mark(state, key) == Some(value))
    }

    async fn remove_mark(&self, call: &Call, key: MappingKey) -> Result<(), Status> {
        if self.mdm.read_local(|state| mark(state, key).is_none()) {
            return Ok(());
        }
        match self.set_mark(call, key, 0).await {
            // The volume was deleted meanwhile, and with it the mark.
            Err(not_found) if grpc_error_status::reason(&not_found) == Some(Reason::NotFound) => Ok(()),
            removed => removed,
        }
    }

    async fn set_mark(&self, call: &Call, (volume, sdc): MappingKey, generation: u64) -> Result<(), Status> {
        let attributes =
            Some(pb::Attributes { temporary_mappings: [(sdc.get(), generation)].into(), ..Default::default() });
        let set = proto::SetAttributes { kind: EntityKind::Volume.into(), name: by_id(volume.get()), attributes };
        call.propose(None, Body::SetAttributes(set)).await.map(drop)
    }

    fn holders(&self) -> MutexGuard<'_, Holders> {
        self.holders.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn parse_holder(
        &self,
        call: &Call,
        pb::MappingHolder { volume_id, sdc_id, holder }: pb::MappingHolder,
    ) -> Result<(MappingKey, u64), Status> {
        call.refuse_foreign(EntityKind::Volume, &by_id(volume_id))?;
        call.refuse_foreign(EntityKind::Sdc, &by_id(sdc_id))?;
        Ok(((VolumeId(volume_id), SdcId(sdc_id)), holder))
    }
}

fn mark(state: &State, (volume, sdc): MappingKey) -> Option<u64> {
    state.attributes_of(EntityKind::Volume, volume.get()).temporary_mappings.get(&sdc.get()).copied()
}

/// All mappings that are marked as temporary, including marks from before a restore.
fn marked_mappings(state: &State) -> Vec<MappingKey> {
    let mut keys = Vec::new();
    for row in state.properties_with_temporary_mappings().filter(|row| row.of.kind == EntityKind::Volume) {
        keys.extend(row.attributes().temporary_mappings.keys().map(|sdc| (VolumeId(row.of.id), SdcId(*sdc))));
    }
    keys
}
