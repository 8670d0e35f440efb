//! Resolves object ids to names, and builds list requests. An id whose object no longer exists is shown as `#7`.

use std::collections::HashMap;

use pflex_admin::mdm_read;
use pflex_proto::pb::{ListRequest, SdsRow};

use crate::{
    error::Failure,
    mdm_client::{Freshness, Session},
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

/// An MDM list request for all objects of one kind, such as all pools.
pub(crate) fn list_all(freshness: Freshness) -> ListRequest {
    ListRequest { stale: freshness.is_stale(), name: String::new(), brief: false }
}

/// A request for one object; the MDM answers NOT_FOUND if the name is unknown.
pub(crate) fn list_named(freshness: Freshness, name: &str) -> ListRequest {
    ListRequest { stale: freshness.is_stale(), name: name.to_owned(), brief: false }
}

/// Whether an MDM list request asks for a linearizable read or accepts a stale one.
pub(crate) fn freshness(request: &ListRequest) -> Freshness {
    if request.stale { Freshness::Stale } else { Freshness::Linearizable }
}

/// Returns the single row that the MDM listed for an object's name, or a "not found" error if there is none.
pub(crate) fn expect_one<T>(rows: Vec<T>, kind: &str, name: &str) -> Result<T, Failure> {
    // For an empty name the MDM lists every object.
    rows.into_iter().next().filter(|_| !name.is_empty()).ok_or_else(|| {
        Failure::new(crate::error::Exit::NotFound, format!("{kind} {name} does not exist"))
            .remedy(format!("see `pflex {kind} list`"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_name_matches_no_object() {
        assert_eq!(expect_one(vec![1], "volume", "db").ok(), Some(1));
        assert!(expect_one(vec![1, 2], "volume", "").is_err());
    }
}
