//! The service `TemporaryMappings`: mappings that end when the commands that use them stop renewing them.
//!
//! An attribute of the volume marks a mapping as temporary, so the mark survives a change of leader. The holders are
//! soft state (`holders`). The mark is set before the mapping is made and removed after it has ended.
//!
//! **Invariant:** a mapping that an operator made is never removed here. Mapping a volume removes the mark. The mark is
//! the cluster generation, because a restore can combine the attributes of a backup with later mappings.

mod holders;

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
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
use crate::api::{Api, projects::sight};

/// Leaders of this command version and later remove the mark when an operator maps the volume.
const SINCE_VERSION: u32 = 9;
const TICK: Duration = Duration::from_secs(1);

/// The leader's state of temporary volume-to-client mappings.
#[derive(Default)]
pub(crate) struct TemporaryMappings {
    holders: Mutex<Holders>,
    /// Held while a temporary mapping and its mark are changed, which takes two commands.
    changing: tokio::sync::Mutex<()>,
}

#[tonic::async_trait]
impl temporary_mappings_server::TemporaryMappings for Api {
    async fn acquire(&self, request: Request<pb::AcquireMappingRequest>) -> Reply<pb::AcquireMappingReply> {
        let pb::AcquireMappingRequest { request, holder, access } = request.into_inner();
        let (key @ (volume, sdc), holder) = parse(self, holder.unwrap_or_default())?;
        let reply = |acquired| Ok(Response::new(pb::AcquireMappingReply { acquired }));
        self.require_caught_up_leader()?;
        if self.members().require_command_version(SINCE_VERSION).await.is_err() {
            return reply(false);
        }
        let map = Body::MapVolumeIf(proto::MapVolumeIf {
            volume: by_id(volume.get()),
            sdc: by_id(sdc.get()),
            access,
            exists: Some(false),
            ..Default::default()
        });
        self.await_former_writer(request, &map).await?;
        let _changing = self.temporary_mappings().changing.lock().await;
        if self.read(false, |state| state.mapping(volume, sdc).is_some()).await?.1 {
            self.renew_holder(key, holder);
            return reply(true);
        }
        self.holders().create(key, holder, Instant::now());
        match self.set_mark(key, self.group().generation().get()).await {
            Err(full) if grpc_error_status::reason(&full) == Some(Reason::LimitReached) => return reply(false),
            marked => marked?,
        }

        match self.propose_once(request, self.with_mapping_identity(map).await?).await {
            // An operator has mapped the volume permanently meanwhile, so no temporary mapping is needed.
            Err(exists) if grpc_error_status::reason(&exists) == Some(Reason::AlreadyExists) => {
                self.remove_mark(key).await?
            }
            mapped => drop(mapped?),
        }
        reply(true)
    }

    async fn renew(&self, request: Request<pb::MappingHolder>) -> Reply<pb::RenewMappingReply> {
        let (key @ (volume, sdc), holder) = parse(self, request.into_inner())?;
        self.require_caught_up_leader()?;
        if self.read_local(|state| state.mapping(volume, sdc).is_none()) {
            return Err(grpc_error_status::status(
                Reason::NotFound,
                format!("volume {volume} is not mapped to client {sdc}"),
            ));
        }
        self.renew_holder(key, holder);
        Ok(Response::new(pb::RenewMappingReply {}))
    }

    async fn release(&self, request: Request<pb::MappingHolder>) -> Reply<pb::ReleaseMappingReply> {
        let (key, holder) = parse(self, request.into_inner())?;
        self.require_caught_up_leader()?;
        self.holders().release(key, holder);
        self.remove_if_abandoned(key).await?;
        Ok(Response::new(pb::ReleaseMappingReply {}))
    }

    async fn list(&self, request: Request<pb::ListTemporaryMappingsRequest>) -> Reply<pb::ListTemporaryMappingsReply> {
        let volume = VolumeId(request.into_inner().volume_id);
        let clients = |state: &State| state.mappings_of(volume).map(|mapping| mapping.sdc).collect::<Vec<_>>();
        let (_, clients) = self.read(false, clients).await?;
        sight::refuse_foreign(self, EntityKind::Volume, &by_id(volume.get()))?;
        let row = |sdc: SdcId| {
            let idle = self.holders().last_renewal((volume, sdc)).map(|at| at.elapsed()).unwrap_or_default();
            pb::TemporaryMapping { sdc_id: sdc.get(), idle_ms: idle.as_millis() as u64 }
        };
        let mappings = clients.into_iter().filter(|sdc| self.is_temporary((volume, *sdc))).map(row).collect();
        Ok(Response::new(pb::ListTemporaryMappingsReply { mappings }))
    }
}

/// Removes temporary mappings that are no longer renewed, while this MDM is the leader and until it shuts down.
pub(crate) async fn run(api: Api) {
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut adopted_in = None;
    while api.shutdown().run_until_cancelled(ticks.tick()).await.is_some() {
        let leader = api.group().leader().get();
        if !leader.is_leader {
            *api.holders() = Holders::default();
            adopted_in = None;
        }
        // Time counts only in ticks in which holders could have renewed, not while this process is frozen or has no
        // quorum.
        if api.require_caught_up_leader().is_err() || api.read_local(State::is_recovering) {
            continue;
        }
        if adopted_in.replace(leader.term) != Some(leader.term) {
            api.read_local(marked_mappings).into_iter().for_each(|key| api.holders().adopt(key, Instant::now()));
        }
        let timeout = Duration::from_millis(api.read_local(|state| state.settings().get(Setting::HealthStale)));
        let abandoned = api.holders().tick(TICK, timeout);
        for key @ (volume, sdc) in abandoned {
            if let Err(error) = api.remove_if_abandoned(key).await {
                tracing::warn!(%volume, %sdc, "cannot remove an abandoned temporary mapping: {}", error.message());
            }
        }
    }
}

impl Api {
    /// Proposes an operator's change of a mapping. Mapping a volume makes a temporary mapping of it permanent.
    pub(in crate::api) async fn propose_mapping(
        &self,
        request: Option<pb::RequestId>,
        body: Body,
    ) -> Result<(Revision, Answer), Status> {
        let (Body::MapVolume(proto::MapVolume { volume, sdc, .. })
        | Body::MapVolumeIf(proto::MapVolumeIf { volume, sdc, .. })) = &body
        else {
            return self.propose_once(request, body).await;
        };
        let volume = volume.clone();
        let sdc = sdc.clone();
        let marked = |state: &State| {
            let sdc = u32::try_from(state.entity(EntityKind::Sdc, &sdc)?.id).ok()?;
            let key = (VolumeId(state.entity(EntityKind::Volume, &volume)?.id), SdcId(sdc));
            mark(state, key).map(|_| key)
        };
        let changing = &self.temporary_mappings().changing;
        let _changing = if self.read_local(marked).is_some() { Some(changing.lock().await) } else { None };
        let outcome = self.propose_once(request, self.with_mapping_identity(body).await?).await?;
        if let Some(key) = self.read_local(marked) {
            self.remove_mark(key).await?;
        }
        Ok(outcome)
    }

    async fn remove_if_abandoned(&self, key @ (volume, sdc): MappingKey) -> Result<(), Status> {
        let _changing = self.temporary_mappings().changing.lock().await;
        if !self.holders().is_abandoned(key) {
            return Ok(());
        }
        let (_, is_mapped) = self.read(false, |state| state.mapping(volume, sdc).is_some()).await?;
        if is_mapped && self.is_temporary(key) {
            let unmap = proto::UnmapVolume { volume: by_id(volume.get()), sdc: by_id(sdc.get()) };
            self.propose(None, Body::UnmapVolume(unmap)).await?;
        }
        self.remove_mark(key).await?;
        self.holders().forget(key);
        Ok(())
    }

    fn renew_holder(&self, key: MappingKey, holder: u64) {
        if self.is_temporary(key) {
            self.holders().renew(key, holder, Instant::now());
        }
    }

    fn is_temporary(&self, key: MappingKey) -> bool {
        let value = self.group().generation().get();
        self.read_local(|state| mark(state, key) == Some(value))
    }

    async fn remove_mark(&self, key: MappingKey) -> Result<(), Status> {
        if self.read_local(|state| mark(state, key).is_none()) {
            return Ok(());
        }
        match self.set_mark(key, 0).await {
            // The volume was deleted meanwhile, and with it the mark.
            Err(not_found) if grpc_error_status::reason(&not_found) == Some(Reason::NotFound) => Ok(()),
            removed => removed,
        }
    }

    async fn set_mark(&self, (volume, sdc): MappingKey, generation: u64) -> Result<(), Status> {
        let attributes =
            Some(pb::Attributes { temporary_mappings: [(sdc.get(), generation)].into(), ..Default::default() });
        let set = proto::SetAttributes { kind: EntityKind::Volume.into(), name: by_id(volume.get()), attributes };
        self.propose(None, Body::SetAttributes(set)).await.map(drop)
    }

    fn holders(&self) -> MutexGuard<'_, Holders> {
        self.temporary_mappings().holders.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn parse(
    api: &Api,
    pb::MappingHolder { volume_id, sdc_id, holder }: pb::MappingHolder,
) -> Result<(MappingKey, u64), Status> {
    sight::refuse_foreign(api, EntityKind::Volume, &by_id(volume_id))?;
    sight::refuse_foreign(api, EntityKind::Sdc, &by_id(sdc_id))?;
    Ok(((VolumeId(volume_id), SdcId(sdc_id)), holder))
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
