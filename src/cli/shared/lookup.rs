//! Resolves object ids to names. An id whose object no longer exists is shown as `#7`.

use std::collections::HashMap;

use pflex_admin::mdm_read;
use pflex_proto::pb::{ListRequest, SdsRow};

use crate::{
    base::error::Failure,
    connection::{
        lists::list_all,
        session::{Freshness, Session},
    },
};

/// Maps the ids of one kind of object, such as pools or servers, to their names.
#[derive(Default, Debug)]
pub(crate) struct Names(HashMap<u32, String>);

impl Names {
    pub(crate) fn name_of(&self, id: u32) -> String {
        self.0.get(&id).cloned().unwrap_or_else(|| format!("#{id}"))
    }

    pub(crate) async fn domains(session: &Session, freshness: Freshness) -> Result<Self, Failure> {
        let reply = mdm_read!(session, "list domains", freshness, Admin.list_domains(list_all(freshness)))?;
        Ok(Self(reply.domains.into_iter().map(|domain| (domain.id, domain.name)).collect()))
    }

    pub(crate) async fn pools(session: &Session, freshness: Freshness) -> Result<Self, Failure> {
        let request = ListRequest { brief: true, ..list_all(freshness) };
        let reply = mdm_read!(session, "list pools", freshness, Admin.list_pools(request))?;
        Ok(Self(reply.pools.into_iter().filter_map(|row| row.pool).map(|pool| (pool.id, pool.name)).collect()))
    }

    pub(crate) async fn fault_sets(session: &Session, freshness: Freshness) -> Result<Self, Failure> {
        let reply = mdm_read!(session, "list fault sets", freshness, Topology.list_fault_sets(list_all(freshness)))?;
        Ok(Self(reply.fault_sets.into_iter().map(|set| (set.id, set.name)).collect()))
    }

    pub(crate) async fn sdcs(session: &Session, freshness: Freshness) -> Result<Self, Failure> {
        let reply = mdm_read!(session, "list clients", freshness, Admin.list_sdcs(list_all(freshness)))?;
        Ok(Self(reply.sdcs.into_iter().filter_map(|row| row.sdc).map(|sdc| (sdc.id, sdc.name)).collect()))
    }

    pub(crate) async fn sds(session: &Session, freshness: Freshness) -> Result<Self, Failure> {
        let reply = mdm_read!(session, "list servers", freshness, Admin.list_sds(list_all(freshness)))?;
        Ok(Self(reply.sds.into_iter().filter_map(|row| row.sds).map(|sds| (sds.id, sds.name)).collect()))
    }

    /// Fetches the devices, and names each `SERVER/ID`.
    pub(crate) async fn devices(session: &Session, freshness: Freshness) -> Result<Self, Failure> {
        let reply = mdm_read!(session, "list servers", freshness, Admin.list_sds(list_all(freshness)))?;
        Ok(Self::of_devices(&reply.sds))
    }

    pub(crate) fn of_devices(servers: &[SdsRow]) -> Self {
        let mut names = HashMap::new();
        for row in servers {
            let server = row.sds.as_ref().map_or("", |sds| &sds.name);
            names.extend(row.devices.iter().map(|device| (device.id, format!("{server}/{}", device.id))));
        }
        Self(names)
    }
}
