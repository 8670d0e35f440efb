//! Creates the cluster's first pool, once.
//!
//! An attribute of a protection domain records that the cluster has had a pool. Unlike a Kubernetes object, it lasts
//! exactly as long as the cluster.

use std::time::{Duration, Instant};

use pflex_admin::{
    Admin, mdm_list,
    pool::{Scheme, redundancy, scheme_message},
};
use pflex_proto::pb::{Attributes, CreatePoolRequest, EntityKind, ListRequest, SdsRow};

use super::{
    error::{Error, Warnings},
    view::View,
};

/// How long to wait for the remaining servers once there are enough. Later ones cause a rebalance.
const LATE_SERVER_WAIT: Duration = Duration::from_secs(120);

/// The progress towards the first pool.
#[derive(Debug, Default)]
pub(super) struct FirstPool {
    is_done: bool,
    enough_servers_since: Option<Instant>,
}

impl FirstPool {
    pub(super) async fn reconcile(
        &mut self,
        mdm: &Admin,
        view: &View,
        name: &str,
        copies: u32,
        erasure: Option<Scheme>,
    ) -> Result<Warnings, Error> {
        // A restored cluster may not have found its pools yet.
        if self.is_done || view.status.recovering {
            return Ok(Warnings::new());
        }
        let domains = mdm.properties(EntityKind::Domain, "").await?.rows;
        if domains.iter().flat_map(|row| &row.attributes).any(|it| it.first_pool.is_some()) {
            self.is_done = true;
            return Ok(Warnings::new());
        }
        let (needed, copies, parts) = match erasure {
            Some(scheme) => (scheme.total_shards() as u32, 0, "shards"),
            None => (copies, copies, "copies"),
        };
        let pool = match mdm_list!(mdm, pools(ListRequest::default()))?.into_iter().find_map(|row| row.pool) {
            Some(pool) => pool,
            None if view.servers.spec.replicas < needed => {
                return Ok(vec![format!("pool {name} needs {needed} servers for its {parts}; increase sds.replicas")]);
            }
            None => {
                if !self.is_due(view, &mdm_list!(mdm, sds(ListRequest::default()))?, needed, Instant::now()) {
                    return Ok(Warnings::new());
                }
                let request = CreatePoolRequest {
                    name: name.to_owned(),
                    copies,
                    erasure: erasure.map(scheme_message),
                    if_not_exists: true,
                    ..Default::default()
                };
                let pool = mdm.create_pool(request).await?;
                tracing::info!("created pool {name} with {}", redundancy(&pool));
                pool
            }
        };
        let change = Attributes { first_pool: Some(pool.name), ..Attributes::default() };
        mdm.set_attributes(EntityKind::Domain, pool.domain_id.into(), change).await?;
        self.is_done = true;
        Ok(Warnings::new())
    }

    fn is_due(&mut self, view: &View, servers: &[SdsRow], needed: u32, now: Instant) -> bool {
        let with_devices = servers.iter().filter(|row| row.devices.iter().any(|device| device.alive));
        let names: Vec<_> = with_devices.filter_map(|row| Some(&row.sds.as_ref()?.name)).collect();
        if names.len() < needed as usize {
            self.enough_servers_since = None;
            return false;
        }
        let since = *self.enough_servers_since.get_or_insert(now);
        view.servers.pod_names().all(|pod| names.contains(&&pod)) || now.duration_since(since) >= LATE_SERVER_WAIT
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::{Device, Sds};

    use super::{super::testing::healthy, *};

    /// Three servers, of which the first `count` have registered a device.
    fn servers(count: usize) -> [SdsRow; 3] {
        [0, 1, 2].map(|number| SdsRow {
            sds: Some(Sds { name: format!("r-sds-{number}"), ..Sds::default() }),
            devices: vec![Device { alive: true, ..Device::default() }; usize::from(number < count)],
            ..SdsRow::default()
        })
    }

    #[test]
    fn the_pool_waits_for_all_servers_or_for_enough_and_a_while() {
        let view = healthy();
        let start = Instant::now();
        let mut pool = FirstPool::default();
        assert!(FirstPool::default().is_due(&view, &servers(3), 2, start));
        assert!(!pool.is_due(&view, &servers(1), 2, start));
        assert!(!pool.is_due(&view, &servers(1), 2, start + LATE_SERVER_WAIT));
        assert!(!pool.is_due(&view, &servers(2), 2, start + LATE_SERVER_WAIT));
        assert!(pool.is_due(&view, &servers(2), 2, start + 2 * LATE_SERVER_WAIT));
    }
}
