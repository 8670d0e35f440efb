//! `CreateVolume`: an empty volume, or a clone of a snapshot or volume.
//!
//! The steps are: create or clone, move a clone to its class's pool and grow it, set the schedule and the labels. A
//! volume without the attribute `csi_source` is unfinished.

use pflex_admin::mdm_read;
use pflex_common::{display::size::format_size, volume_wrapping_keys::KeyRing};
use pflex_proto::{
    id_in_place_of_name::by_id,
    pb::{self},
};
use tonic::{Code, Status};

use super::{
    connection::Cluster,
    error::to_status,
    labels::Labels,
    lookup::Kind,
    parameters::{Class, owner_labels},
    pool::Pools,
    size::{self, SizeRange},
    snapshot::BARRIER_TIMEOUTS,
    volume,
};
use crate::{capability::Capability, handle::required, names::object_name, pb as csi, pb::volume_content_source::Type};

pub(super) async fn create(
    cluster: Cluster,
    request: csi::CreateVolumeRequest,
) -> Result<csi::CreateVolumeResponse, Status> {
    let wanted = ValidatedRequest::parse(&request)?;
    let volume = match cluster.find_by_name(wanted.name.clone()).await? {
        Some(existing) => wanted.resume(&cluster, existing).await?,
        None => wanted.start(&cluster).await?,
    };
    let content_source = request.volume_content_source;
    Ok(csi::CreateVolumeResponse {
        volume: Some(csi::Volume { content_source, ..volume::describe(&cluster, &volume) }),
    })
}

/// A validated request.
struct ValidatedRequest {
    name: String,
    class: Class,
    keys: Option<KeyRing>,
    range: SizeRange,
    /// The smallest size that the capabilities allow, and its reason for error messages.
    minimum: (u64, &'static str),
    source: Option<(Kind, String)>,
    owner: Labels,
}

impl ValidatedRequest {
    fn parse(request: &csi::CreateVolumeRequest) -> Result<Self, Status> {
        let name = object_name(required("name", &request.name)?);
        let minimum = size::minimum(&Capability::parse_all(&request.volume_capabilities)?);
        let class = Class::parse(&request.parameters, &request.mutable_parameters)?;
        let source = match request.volume_content_source.as_ref().map(|source| &source.r#type) {
            None => None,
            Some(None) => return Err(Status::invalid_argument("the data source is neither a snapshot nor a volume")),
            Some(Some(Type::Snapshot(source))) => Some((Kind::Snapshot, source.snapshot_id.clone())),
            Some(Some(Type::Volume(source))) => Some((Kind::Volume, source.volume_id.clone())),
        };
        let keys = class.keys(&request.secrets)?;
        let range = SizeRange::parse(request.capacity_range)?;
        Ok(Self { name, class, keys, range, minimum, source, owner: owner_labels(&request.parameters)? })
    }

    async fn start(&self, cluster: &Cluster) -> Result<pb::Volume, Status> {
        let pools = Pools::read(cluster).await?;
        let pool = pools.for_class(&self.class)?;
        self.check_backup_schedule(cluster).await?;
        let Some((kind, id)) = &self.source else {
            let size_bytes = self.range.choose(size::DEFAULT_BYTES, self.minimum)?;
            pool.check_not_full()?;
            let key = self.keys.as_ref().and_then(KeyRing::first).map(|key| key.new_volume_key()).transpose();
            let wrapped_key = key.map_err(|error| Status::internal(error.to_string()))?.unwrap_or_default();
            let name = self.name.clone();
            let pool = by_id(pool.id);
            let request = pb::CreateVolumeRequest { name, pool, size_bytes, wrapped_key, ..Default::default() };
            let volume = cluster.mdm.create_volume(request).await.map_err(to_status)?;
            return self.finish(cluster, volume).await;
        };
        let source = cluster.get(*kind, id).await?;
        if let Some(why) = self.difference(&source, &pools, None)? {
            return Err(Status::invalid_argument(format!(
                "{kind} {} cannot be the source of this volume: {why}; a clone shares the key of its source, so \
                 use a matching StorageClass",
                source.name
            )));
        }
        let bytes = self.size_of_clone(&source)?;
        pool.check_not_full()?;
        if source.pool_id != pool.id {
            // Otherwise each retry would copy the data, and only then fail to grow.
            pool.check_room_for(bytes)?;
        }
        let request = pb::CloneVolumeRequest { request: None, source: by_id(source.id), name: self.name.clone() };
        let clone = cluster.mdm.with_timeouts(BARRIER_TIMEOUTS).clone_volume(request).await;
        self.finish(cluster, clone.map_err(to_status)?).await
    }

    /// Returns a volume that has the wanted name, after completing it if necessary.
    async fn resume(&self, cluster: &Cluster, volume: pb::Volume) -> Result<pb::Volume, Status> {
        let conflict = |why: &str| Status::already_exists(format!("volume {} already exists, but {why}", self.name));
        if volume.snapshot_of != 0 {
            return Err(conflict("it is a snapshot"));
        }
        let recorded = cluster.attributes(volume.id).await?.csi_source;
        // Another controller may have grown and finished the volume meanwhile, so its size is read second.
        let deleted = || Status::aborted(format!("volume {} has just been deleted; try again", self.name));
        let volume = cluster.find_by_name(by_id(volume.id)).await?.ok_or_else(deleted)?;
        let may_move = recorded.is_none() && self.source.is_some();
        let pool = self.class.pool.as_deref().filter(|_| !may_move);
        if let Some(why) = self.difference(&volume, &Pools::read(cluster).await?, pool)? {
            return Err(conflict(&why));
        }
        let has_same_source = match &recorded {
            Some(recorded) => *recorded == self.source_attribute(cluster)?,
            None if !volume.mappings.is_empty() => return Err(conflict("the driver did not create it")),
            None => self.may_be_origin_of(cluster, &volume).await?,
        };
        if !has_same_source {
            return Err(conflict("it has another data source"));
        }
        let fits = match (&recorded, &self.source) {
            (None, Some(_)) => self.size_of_clone(&volume).is_ok(),
            _ => self.range.contains(volume.size_bytes) && volume.size_bytes >= self.minimum.0,
        };
        if !fits {
            return Err(conflict(&format!("its size is {}", format_size(volume.size_bytes))));
        }
        if recorded.is_some() { Ok(volume) } else { self.finish(cluster, volume).await }
    }

    /// Deletes a volume that cannot be completed: Kubernetes never learns its id, and would leave it behind.
    async fn finish(&self, cluster: &Cluster, volume: pb::Volume) -> Result<pb::Volume, Status> {
        let id = volume.id;
        let volume = match self.apply_class(cluster, volume).await {
            Err(status) if matches!(status.code(), Code::ResourceExhausted | Code::OutOfRange) => {
                volume::remove(cluster, id).await?;
                return Err(status);
            }
            applied => applied?,
        };
        cluster.set_labels(volume.id, self.owner.clone()).await?;
        let csi_source = Some(self.source_attribute(cluster)?);
        cluster.set_attributes(volume.id, pb::Attributes { csi_source, ..self.class.limits.to_attributes() }).await?;
        Ok(volume)
    }

    async fn apply_class(&self, cluster: &Cluster, mut volume: pb::Volume) -> Result<pb::Volume, Status> {
        if self.source.is_some() {
            let bytes = self.size_of_clone(&volume)?;
            // In this order, the source's pool needs no room for the final size.
            volume::move_to(cluster, &volume, Pools::read(cluster).await?.for_class(&self.class)?.id).await?;
            volume = volume::grow(cluster, volume, bytes).await?;
        }
        if let Some(schedule) = self.class.backup_schedule.clone() {
            let request = pb::AssignScheduleRequest { request: None, volume: by_id(volume.id), schedule };
            cluster.mdm.assign_schedule(request).await.map_err(to_status)?;
        }
        Ok(volume)
    }

    /// A class that promises backups must not give a volume without them.
    async fn check_backup_schedule(&self, cluster: &Cluster) -> Result<(), Status> {
        let Some(name) = &self.class.backup_schedule else { return Ok(()) };
        let reply = mdm_read!(cluster.mdm, Backups.list_schedules(pb::ListRequest::default())).map_err(to_status)?;
        if reply.schedules.iter().any(|it| it.schedule == *name) {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "there is no backup schedule {name:?}; run `pflex schedule create` and `pflex backup schedule set`"
        )))
    }

    fn size_of_clone(&self, source: &pb::Volume) -> Result<u64, Status> {
        self.range.choose(source.size_bytes, self.minimum.max((source.size_bytes, "the content of the source")))
    }

    /// Describes how a volume differs from one of this class in `pool`.
    fn difference(&self, volume: &pb::Volume, pools: &Pools, pool: Option<&str>) -> Result<Option<String>, Status> {
        if let Some(why) = volume::class_difference(volume, pools, pool, self.keys.is_some())? {
            return Ok(Some(why));
        }
        let is_locked = self.keys.as_ref().is_some_and(|keys| keys.unwrap(&volume.wrapped_key).is_err());
        Ok(is_locked.then(|| "the key in the StorageClass's Secret does not open it".to_owned()))
    }

    /// Returns the value of the attribute `csi_source`.
    fn source_attribute(&self, cluster: &Cluster) -> Result<String, Status> {
        let Some((kind, id)) = &self.source else { return Ok("none".to_owned()) };
        Ok(match kind.handle(id)?.filter(|handle| handle.cluster == cluster.id) {
            Some(handle) => format!("{kind}:{}", handle.volume.0),
            None => format!("{kind}:unknown"),
        })
    }

    /// Whether this request may have created an unfinished volume. The cluster records only a clone's volume tree, and
    /// the source may have been deleted since.
    async fn may_be_origin_of(&self, cluster: &Cluster, volume: &pb::Volume) -> Result<bool, Status> {
        let is_clone = volume.layer_id != 0;
        let Some((kind, id)) = &self.source else { return Ok(!is_clone) };
        let handle = kind.handle(id)?.filter(|handle| handle.cluster == cluster.id && handle.volume.0 < volume.id);
        let Some(handle) = handle.filter(|_| is_clone) else { return Ok(false) };
        let source = cluster.find_by_name(handle.reference()).await?;
        // A move gives either one a tree that is newer than the clone.
        let may_share = |tree: u64| tree == volume.vtree_id || tree.max(volume.vtree_id) > volume.id;
        Ok(source.is_none_or(|source| may_share(source.vtree_id) && Kind::of(&source) == *kind))
    }
}
