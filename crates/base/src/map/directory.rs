//! Lists the daemons that `status` asks about IO when no MDM answers.

use pflex_proto::pb::{Contact, Directory};

use super::{ClusterMap, SdcInfo};
use crate::endpoint::Endpoint;

/// Each server knows whether a majority attests the grace, so a few stand for all.
const MAX_SERVERS: usize = 32;

impl ClusterMap {
    /// Returns the MDMs and some active servers.
    pub fn server_directory(&self, mdms: &[Endpoint]) -> Directory {
        let active = self.sds.values().filter(|sds| sds.alive).take(MAX_SERVERS);
        let servers = active.map(|sds| contact(sds.id.0, &sds.name, sds.management.as_ref())).collect();
        Directory { mdms: mdms.iter().map(ToString::to_string).collect(), servers, clients: Vec::new() }
    }

    /// Returns the clients that may be doing IO. Gateways do that of the NVMe hosts.
    pub fn client_contacts(&self) -> Vec<Contact> {
        let does_io = |sdc: &&SdcInfo| match sdc.nvme {
            Some(role) => role.is_gateway,
            None => self.volumes.mapped_to(sdc.id).next().is_some(),
        };
        self.sdcs.values().filter(does_io).map(|sdc| contact(sdc.id.0, &sdc.name, sdc.management.as_ref())).collect()
    }
}

fn contact(id: u32, name: &str, management: Option<&Endpoint>) -> Contact {
    Contact { id, name: name.to_owned(), management: management.map(ToString::to_string).unwrap_or_default() }
}
