//! PowerFlex API requests that create, grow and remove volumes, or limit them to read-only access.

use std::collections::BTreeSet;

use pflex_proto::pb::{self};

use crate::{
    formatting,
    powerflex_api::{
        Error, Result,
        context::RequestContext,
        object_id::{Id, Kind},
        params::{Params, missing},
    },
};

const KIB: u64 = 1 << 10;
const GIB: u64 = 1 << 30;
/// PowerFlex rounds volume sizes up to a multiple of this, and Cinder and the CSI driver rely on it.
const GRANULARITY: u64 = 8 * GIB;

impl RequestContext {
    pub(super) async fn create_volume(&self, name: String, params: &Params) -> Result<Id> {
        let size_bytes = match params.get("volumeSizeInKb")? {
            Some(kib) => round_up_size(kib, KIB)?,
            None => round_up_size(params.require("volumeSizeInGb")?, GIB)?,
        };
        let pool = params.id("storagePoolId", Kind::StoragePool)?.reference();
        let request = pb::CreateVolumeRequest { name, pool, size_bytes, ..Default::default() };
        Ok(Kind::Volume.id(self.caller.create_volume(request).await?.id))
    }

    pub(super) async fn resize(&self, id: Id, params: &Params) -> Result<()> {
        let size_bytes = round_up_size(params.require("sizeInGB")?, GIB)?;
        let volume = self.volume(id).await?;
        if volume.frozen && volume.snapshot_of != 0 && size_bytes > volume.size_bytes {
            // Only a writable snapshot can grow, so this one is made writable. The access limit keeps it read-only for
            // clients.
            self.limit_access(id, true).await?;
            self.make_writable(id).await?;
        }
        let request = pb::ResizeVolumeRequest { request: None, name: id.reference(), size_bytes };
        self.caller.grow_volume(request).await?;
        Ok(())
    }

    pub(super) async fn set_access_limit(&self, id: Id, params: &Params) -> Result<()> {
        let read_only = params.read_only("accessModeLimit")?.ok_or_else(|| missing("accessModeLimit"))?;
        if !read_only {
            let volume = self.volume(id).await?;
            if volume.frozen && volume.snapshot_of == 0 {
                return Err(Error::refused("A standby volume is read-only until a switchover or failover"));
            }
            self.release_secure_copy(&volume).await?;
            if volume.frozen {
                self.make_writable(id).await?;
            }
        }
        self.limit_access(id, read_only).await
    }

    pub(super) async fn limit_access(&self, id: Id, read_only: bool) -> Result<()> {
        let request = pb::SetAccessLimitRequest { request: None, volume: id.reference(), read_only };
        self.caller.set_access_limit(request).await?;
        Ok(())
    }

    pub(super) async fn remove_volumes(&self, id: Id, params: &Params) -> Result<()> {
        let modes = ["ONLY_ME", "INCLUDING_DESCENDANTS", "DESCENDANTS_ONLY", "WHOLE_VTREE"];
        let mode = params.one_of("removeMode", &modes)?.unwrap_or("ONLY_ME");
        if mode == "ONLY_ME" {
            self.release_secure_copy(&self.volume(id).await?).await?;
            return self.remove(id).await;
        }
        let (root, mut to_remove, properties) =
            tokio::try_join!(self.volume(id), self.volumes(), self.properties(Kind::Volume, None))?;
        to_remove.retain(|volume| volume.vtree_id == root.vtree_id);
        // Volumes are listed in id order, so an ancestor comes before its snapshots and one pass finds all descendants.
        let mut family = BTreeSet::from([id]);
        for volume in &to_remove {
            if mode == "WHOLE_VTREE" || properties.ancestor(volume).is_some_and(|ancestor| family.contains(&ancestor)) {
                family.insert(Kind::Volume.id(volume.id));
            }
        }
        to_remove.retain(|it| {
            family.contains(&Kind::Volume.id(it.id)) && !(id.has_number(it.id) && mode == "DESCENDANTS_ONLY")
        });
        if let Some(kept) =
            to_remove.iter().find(|it| !it.mappings.is_empty() || it.protected_until_ms > formatting::now_ms())
        {
            return Err(Error::refused(format!(
                "Volume {} is mapped or is a secure snapshot; nothing was removed",
                kept.name
            )));
        }
        // Remove descendants first and the named volume last, so that a call that fails halfway can be repeated.
        to_remove.sort_by_key(|volume| (id.has_number(volume.id), std::cmp::Reverse(volume.id)));
        for volume in to_remove {
            self.remove(Kind::Volume.id(volume.id)).await.or_else(Error::ignore_missing_volume)?;
        }
        Ok(())
    }
}

fn round_up_size(count: u64, unit: u64) -> Result<u64> {
    let bytes = count.checked_mul(unit).and_then(|bytes| bytes.checked_next_multiple_of(GRANULARITY));
    bytes.ok_or_else(|| Error::refused("The size is over the limit of 1 PiB"))
}
