//! `CreateVolume`: an empty volume, or a clone of a snapshot or volume.
//!
//! The steps are: create or clone, grow a clone, set the labels. A volume without the attribute `csi_source` is unfinished.

use pflex_admin::mdm_write;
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
        let (keys, range) = (class.keys(&request.secrets)?, SizeRange::parse(request.capacity_range)?);
        Ok(Self { name, class, keys, range, minimum, source, owner: owner_labels(&request.parameters)? })
    }

    async fn start(&self, cluster: &Cluster) -> Result<pb::Volume, Status> {
        let pools = Pools::read(cluster).await?;
        let pool = pools.for_class(&self.class)?;
        let Some((kind, id)) = &self.source else {
            let size_bytes = self.range.choose(size::DEFAULT_BYTES, self.minimum)?;
            pool.check_not_full()?;
            let key = self.keys.as_ref().and_then(KeyRing::first).map(|key| key.new_volume_key()).transpose();
            let wrapped_key = key.map_err(|error| Status::internal(error.to_string()))?.unwrap_or_default();
            let (name, pool) = (self.name.clone(), by_id(pool.id));
            let request = pb::CreateVolumeRequest { name, pool, size_bytes, wrapped_key, ..Default::default() };
            let volume = mdm_write!(cluster.mdm, Admin.create_volume(request)).map_err(to_status)?;
            return self.finish(cluster, volume).await;
        };
        let source = cluster.get(*kind, id).await?;
        if let Some(why) = self.difference(&source, &pools, Some(pool.name.as_str()))? {
            return Err(Status::invalid_argument(format!(
                "{kind} {} cannot be the source of this volume: {why}; a clone shares the pool and the key of its \
                 source, so use a matching StorageClass",
                source.name
            )));
        }
        self.size_of_clone(&source)?;
        pool.check_not_full()?;
        let request = pb::CloneVolumeRequest { request: None, source: by_id(source.id), name: self.name.clone() };
        let clone = mdm_write!(cluster.mdm.with_timeouts(BARRIER_TIMEOUTS), Snapshots.clone_volume(request));
        self.finish(cluster, clone.map_err(to_status)?).await
    }

    /// Returns a volume that has the wanted name, after completing it if necessary.
    async fn resume(&self, cluster: &Cluster, volume: pb::Volume) -> Result<pb::Volume, Status> {
        let conflict = |why: &str| Status::already_exists(format!("volume {} already exists, but {why}", self.name));
        if volume.snapshot_of != 0 {
            return Err(conflict("it is a snapshot"));
        }
        if let Some(why) = self.difference(&volume, &Pools::read(cluster).await?, self.class.pool.as_deref())? {
            return Err(conflict(&why));
        }
        let recorded = cluster.attributes(volume.id).await?.csi_source;
        // Another controller may have grown and finished the volume meanwhile, so its size is read second.
        let deleted = || Status::aborted(format!("volume {} has just been deleted; try again", self.name));
        let volume = cluster.find_by_name(by_id(volume.id)).await?.ok_or_else(deleted)?;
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

    async fn finish(&self, cluster: &Cluster, mut volume: pb::Volume) -> Result<pb::Volume, Status> {
        if self.source.is_some() {
            volume = self.grow_clone(cluster, volume).await?;
        }
        cluster.set_labels(volume.id, self.owner.clone()).await?;
        let csi_source = Some(self.source_attribute(cluster)?);
        cluster.set_attributes(volume.id, pb::Attributes { csi_source, ..self.class.limits.to_attributes() }).await?;
        Ok(volume)
    }

    /// Deletes the clone if it cannot have the wanted size: Kubernetes never learns its id, and would leave it behind.
    async fn grow_clone(&self, cluster: &Cluster, clone: pb::Volume) -> Result<pb::Volume, Status> {
        let id = clone.id;
        let grown = match self.size_of_clone(&clone) {
            Ok(bytes) => volume::grow(cluster, clone, bytes).await,
            Err(status) => Err(status),
        };
        if grown.as_ref().is_err_and(|status| matches!(status.code(), Code::ResourceExhausted | Code::OutOfRange)) {
            volume::remove(cluster, id).await?;
        }
        grown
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
        Ok(source.is_none_or(|source| source.vtree_id == volume.vtree_id && Kind::of(&source) == *kind))
    }
}
