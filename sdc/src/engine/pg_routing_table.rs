//! The routing table from placement groups to primaries. Updated from the cluster map and from SDS refusals, and read
//! by every request.
//!
//! A route's epoch never decreases: a refusal can carry a configuration that is newer than the map, and a stale map
//! must not overwrite it.

use std::collections::HashMap;
use std::sync::{Arc, PoisonError, RwLock};

use pflex_common::{
    fast_map::FastMap,
    map,
    net::{Endpoint, TlsContext},
};
use pflex_proto::ids::{DeviceId, Epoch, PgId, SdsId, VolatilityId};
use pflex_proto::pg_config::PgConfig;
use tokio::sync::watch;

/// The primary of a placement group in one epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Route {
    /// The PG's configuration epoch, which each request must name.
    pub epoch: Epoch,
    /// The PG's primary, to which IO is sent; `None` while no in-sync replica is available.
    pub primary: Option<DeviceId>,
    /// Identifies the PG's write cache in a writeback pool; changes when unflushed writes may have been lost (safety
    /// rule S14).
    pub volatility: VolatilityId,
}

#[derive(Debug, Default)]
struct Table {
    pgs: FastMap<PgId, Route>,
    /// The SDS and data-plane address of each device.
    addresses: HashMap<DeviceId, (SdsId, Endpoint)>,
    /// Shared with the cluster map, and needed only to read one server's replicas.
    configs: map::Table<PgId, Arc<PgConfig>>,
}

/// The routing table of this process: the primary of each PG and the address of each device.
#[derive(Debug)]
pub struct Routes {
    table: RwLock<Table>,
    changes: watch::Sender<u64>,
    tls: TlsContext,
}

impl Routes {
    /// Creates an empty table of routes from PGs to their primaries, whose addresses are dialed with `tls`.
    pub fn new(tls: &TlsContext) -> Self {
        Self { table: RwLock::default(), changes: watch::Sender::new(0), tls: tls.clone() }
    }

    pub(super) const fn tls(&self) -> &TlsContext {
        &self.tls
    }

    /// Replaces the table with the PG configurations and device addresses of a cluster map. Keeps routes with a newer
    /// epoch.
    pub fn replace<'a>(
        &self,
        configs: impl IntoIterator<Item = &'a PgConfig>,
        addresses: impl IntoIterator<Item = (DeviceId, (SdsId, Endpoint))>,
    ) {
        let mut table = self.table.write().unwrap_or_else(PoisonError::into_inner);
        let known = std::mem::take(&mut table.pgs);
        table.pgs = configs
            .into_iter()
            .map(|config| {
                let new = route_of(config);
                let newest = known.get(&config.pg).filter(|old| old.epoch > new.epoch);
                (config.pg, newest.copied().unwrap_or(new))
            })
            .collect();
        table.addresses = addresses.into_iter().collect();
        drop(table);
        self.notify();
    }

    /// Applies a PG configuration that an SDS sent with a refusal. Returns whether it was newer than the known route.
    pub fn learn(&self, config: &PgConfig) -> bool {
        let mut table = self.table.write().unwrap_or_else(PoisonError::into_inner);
        let new = route_of(config);
        let is_newer = table.pgs.get_mut(&config.pg).is_some_and(|route| {
            let newer = new.epoch > route.epoch;
            if newer {
                *route = new;
            }
            newer
        });
        drop(table);
        if is_newer {
            self.notify();
        }
        is_newer
    }

    /// Returns the route of a placement group, or `None` if the map has no such PG.
    pub fn route(&self, pg: PgId) -> Option<Route> {
        self.table.read().unwrap_or_else(PoisonError::into_inner).pgs.get(&pg).copied()
    }

    /// Supplies the configurations for [`Self::replica_on`].
    pub fn set_configs(&self, configs: map::Table<PgId, Arc<PgConfig>>) {
        self.table.write().unwrap_or_else(PoisonError::into_inner).configs = configs;
    }

    /// Returns the epoch of a PG, and its in-sync replica on `server` or else its primary.
    pub fn replica_on(&self, pg: PgId, server: SdsId) -> Option<(Epoch, DeviceId)> {
        let table = self.table.read().unwrap_or_else(PoisonError::into_inner);
        let config = table.configs.get(&pg)?;
        let own = config.in_sync.iter().find(|member| member.sds == server).map(|member| member.device);
        Some((config.epoch, own.unwrap_or(config.primary?)))
    }

    /// The server of a device, and its data-plane address.
    pub fn address(&self, device: DeviceId) -> Option<(SdsId, Endpoint)> {
        self.table.read().unwrap_or_else(PoisonError::into_inner).addresses.get(&device).cloned()
    }

    /// Returns a receiver that is notified of every later change to the routing table.
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    fn notify(&self) {
        self.changes.send_modify(|count| *count += 1);
    }
}

fn route_of(config: &PgConfig) -> Route {
    Route { epoch: config.epoch, primary: config.primary, volatility: config.volatility }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(epoch: u64, primary: u32) -> PgConfig {
        let primary = Some(DeviceId(primary));
        let pg = PgId::default();
        let epoch = Epoch(epoch);
        let volatility = VolatilityId(1);
        PgConfig {
            pg,
            epoch,
            primary,
            in_sync: vec![],
            replicas: vec![],
            volatility,
            forced: false,
            to_activate: false,
            coding: None,
        }
    }

    #[test]
    fn an_older_map_does_not_undo_what_an_sds_answered() {
        let routes = Routes::new(&TlsContext::plaintext());
        routes.replace([&config(3, 1)], []);
        let mut changes = routes.subscribe();
        assert!(routes.learn(&config(5, 2)) && changes.has_changed().unwrap());
        changes.mark_unchanged();
        assert!(!routes.learn(&config(5, 1)) && !routes.learn(&config(4, 1)) && !changes.has_changed().unwrap());
        routes.replace([&config(4, 1)], []);
        let route = routes.route(PgId::default()).map(|route| (route.epoch, route.primary));
        assert_eq!(route, Some((Epoch(5), Some(DeviceId(2)))));
        routes.replace([&config(6, 3)], []);
        assert_eq!(routes.route(PgId::default()).and_then(|route| route.primary), Some(DeviceId(3)));
    }

    #[test]
    fn a_pg_that_the_map_dropped_has_no_route() {
        let routes = Routes::new(&TlsContext::plaintext());
        routes.replace([&config(3, 1)], []);
        routes.replace([], []);
        assert!(routes.route(PgId::default()).is_none() && !routes.learn(&config(9, 1)));
    }
}
