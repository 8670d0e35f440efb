//! Pools: which one a StorageClass means, its free space, and the condition of its volumes.

use pflex_admin::mdm_list;
use pflex_common::display::size::format_size;
use pflex_proto::pb::{self, ListRequest, PoolFullness, PoolRow};
use tonic::Status;

use super::{connection::Cluster, error::to_status, parameters::Class, size};
use crate::{capability::Capability, pb as csi};

/// The pool of a StorageClass that names none, if there are several.
const DEFAULT_POOL: &str = "default";

pub(super) struct Pool {
    pub(super) id: u32,
    pub(super) name: String,
    row: PoolRow,
}

impl Pool {
    /// Refuses to add to a full pool. The cluster would allow it, because volumes are thin, but writes would fail.
    pub(super) fn check_not_full(&self) -> Result<(), Status> {
        if self.is_full() { Err(Status::resource_exhausted(self.describe_full())) } else { Ok(()) }
    }

    /// Refuses a volume that would exceed the over-commit limit. The cluster itself explains a pool without devices.
    pub(super) fn check_room_for(&self, bytes: u64) -> Result<(), Status> {
        if bytes <= self.unprovisioned_bytes() || self.row.provision_limit_bytes == 0 {
            return Ok(());
        }
        Err(Status::resource_exhausted(format!(
            "pool {} is {} below its over-commit limit, and the volume needs {}; add devices or choose a smaller size",
            self.name,
            format_size(self.unprovisioned_bytes()),
            format_size(bytes)
        )))
    }

    fn unprovisioned_bytes(&self) -> u64 {
        self.row.provision_limit_bytes.saturating_sub(self.row.provisioned_bytes)
    }

    /// Returns the condition of the pool's volumes, each of which is spread over all its placement groups.
    fn condition(&self) -> csi::VolumeCondition {
        let Self { name, row, .. } = self;
        let unavailable = row.pgs_unavailable + row.pgs_unassigned;
        let affected = |count: u32, state: &str| format!("pool {name} has {count} {state}; see `pflex status`");
        let (abnormal, message) = if unavailable > 0 {
            (true, affected(unavailable, "unavailable placement groups, so IO is paused"))
        } else if self.is_full() {
            (true, self.describe_full())
        } else if row.pgs_degraded > 0 {
            (true, affected(row.pgs_degraded, "placement groups that lack a replica"))
        } else if row.fullness() == PoolFullness::NearlyFull {
            (false, format!("pool {name} is nearly full; add devices or delete data"))
        } else {
            (false, format!("pool {name} is healthy"))
        };
        csi::VolumeCondition { abnormal, message }
    }

    fn is_full(&self) -> bool {
        self.row.fullness() == PoolFullness::Full
    }

    fn describe_full(&self) -> String {
        format!("pool {} is full, so writes to new blocks fail; add devices or delete data", self.name)
    }
}

/// All pools of the cluster.
pub(super) struct Pools(Vec<Pool>);

impl Pools {
    pub(super) async fn read(cluster: &Cluster) -> Result<Self, Status> {
        Ok(Self::from_rows(mdm_list!(cluster.mdm, pools(ListRequest::default())).map_err(to_status)?))
    }

    fn from_rows(rows: Vec<PoolRow>) -> Self {
        let pool = |mut row: PoolRow| row.pool.take().map(|pool| Pool { id: pool.id, name: pool.name, row });
        Self(rows.into_iter().filter_map(pool).collect())
    }

    /// Returns the pool for new volumes of a class.
    pub(super) fn for_class(&self, class: &Class) -> Result<&Pool, Status> {
        let name = match (&class.pool, self.0.as_slice()) {
            (_, []) => {
                return Err(Status::failed_precondition("the pflex cluster has no pool yet; see `pflex status`"));
            }
            (None, [only]) => return Ok(only),
            (name, _) => name.as_deref().unwrap_or(DEFAULT_POOL),
        };
        self.0.iter().find(|pool| pool.name == name).ok_or_else(|| {
            let names: Vec<&str> = self.0.iter().map(|pool| pool.name.as_str()).collect();
            Status::invalid_argument(format!(
                "there is no pool {name:?}; set the StorageClass parameter `pool` to one of: {}",
                names.join(", ")
            ))
        })
    }

    pub(super) fn of(&self, volume: &pb::Volume) -> Result<&Pool, Status> {
        let changed = || Status::aborted(format!("the pool of volume {} has just changed; try again", volume.name));
        self.0.iter().find(|pool| pool.id == volume.pool_id).ok_or_else(changed)
    }

    pub(super) fn condition(&self, volume: &pb::Volume) -> Result<csi::VolumeCondition, Status> {
        self.of(volume).map(Pool::condition)
    }
}

/// Reports the space that can still be written. Volumes are thin, so the largest possible one may exceed it.
pub(super) async fn capacity(
    cluster: Cluster,
    request: csi::GetCapacityRequest,
) -> Result<csi::GetCapacityResponse, Status> {
    let class = Class::parse(&request.parameters, &Default::default())?;
    let pools = Pools::read(&cluster).await?;
    let pool = pools.for_class(&class)?;
    // The provisioner sends a placeholder capability without an access mode, which is ignored.
    let stated = request.volume_capabilities.iter().filter(|one| one.access_mode.is_some_and(|mode| mode.mode != 0));
    let capabilities: Result<Vec<_>, _> = stated.map(|capability| Capability::parse(Some(capability))).collect();
    let unprovisioned = match capabilities.is_ok() && !pool.is_full() {
        true => pool.unprovisioned_bytes(),
        false => 0,
    };
    let writable = pool.row.writable_bytes.unwrap_or(pool.row.capacity_bytes.saturating_sub(pool.row.used_bytes));
    Ok(csi::GetCapacityResponse {
        available_capacity: csi::signed(writable.min(unprovisioned)),
        maximum_volume_size: Some(csi::signed(size::round_down(unprovisioned.min(size::MAX_BYTES)))),
        minimum_volume_size: Some(csi::signed(size::minimum(&capabilities.unwrap_or_default()).0)),
    })
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    fn pools(names: &[&str], row: &PoolRow) -> Pools {
        let pool = |name: &&str| Some(pb::Pool { name: (*name).to_owned(), ..pb::Pool::default() });
        Pools::from_rows(names.iter().map(|name| PoolRow { pool: pool(name), ..row.clone() }).collect())
    }

    #[test]
    fn a_class_without_a_pool_gets_the_only_one_or_the_default() -> Result<(), Status> {
        let class = Class::parse(&Default::default(), &Default::default())?;
        let chosen = |names: &[&str]| {
            let pools = pools(names, &PoolRow::default());
            pools.for_class(&class).map(|pool| pool.name.clone()).map_err(|status| status.code())
        };
        assert_eq!(chosen(&["fast"]), Ok("fast".to_owned()));
        assert_eq!(chosen(&["fast", "default"]), Ok("default".to_owned()));
        assert_eq!(chosen(&["fast", "slow"]), Err(Code::InvalidArgument));
        assert_eq!(chosen(&[]), Err(Code::FailedPrecondition));
        Ok(())
    }

    #[test]
    fn a_full_degraded_or_unavailable_pool_is_abnormal_and_only_a_full_one_refuses_volumes() {
        let state = |row: PoolRow| {
            let pool = &pools(&["p"], &row).0[0];
            (pool.condition().abnormal, pool.check_not_full().err().map(|status| status.code()))
        };
        let filled = |fullness: PoolFullness| PoolRow { fullness: fullness.into(), ..PoolRow::default() };
        assert_eq!(state(filled(PoolFullness::NearlyFull)), (false, None));
        assert_eq!(state(filled(PoolFullness::Full)), (true, Some(Code::ResourceExhausted)));
        assert_eq!(state(PoolRow { pgs_degraded: 1, ..PoolRow::default() }), (true, None));
        assert_eq!(state(PoolRow { pgs_unavailable: 1, ..PoolRow::default() }), (true, None));
    }
}
