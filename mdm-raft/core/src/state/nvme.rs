//! Queries on NVMe hosts and gateways. Both are clients, with an additional part in their row.

use std::{collections::BTreeSet, fmt};

use pflex_proto::{
    ids::{SdcId, SdsId, VolumeId},
    pb::HostIdentifiers,
};

use super::{
    feature,
    model::{NvmeGateway, NvmeHost, Sdc},
    rows::config::{ConfigKey, ConfigRow},
};
use crate::command::proto::HostKeys;

impl feature::Nvme {
    /// Returns the NVMe hosts, oldest first.
    pub fn all_hosts(&self) -> impl Iterator<Item = (&Sdc, &NvmeHost)> {
        self.sdcs.values().filter_map(|sdc| Some((sdc, sdc.nvme_host.as_ref()?)))
    }

    /// Returns the NVMe gateways, oldest client first.
    pub fn all_gateways(&self) -> impl Iterator<Item = (&Sdc, &NvmeGateway)> {
        self.sdcs.values().filter_map(|sdc| Some((sdc, sdc.nvme_gateway.as_ref()?)))
    }

    /// Returns the clients that are not NVMe hosts, and so can have a process.
    pub fn all_client_daemons(&self) -> impl Iterator<Item = &Sdc> {
        self.sdcs.values().filter(|sdc| sdc.nvme_host.is_none())
    }

    /// Returns the NVMe host with this client id.
    pub fn host(&self, id: SdcId) -> Option<&NvmeHost> {
        self.sdcs.get(id)?.nvme_host.as_ref()
    }

    /// Returns the NVMe host with this NQN.
    pub fn host_by_nqn(&self, nqn: &str) -> Option<(&Sdc, &NvmeHost)> {
        self.all_hosts().find(|(_, host)| host.nqn == nqn)
    }

    /// Returns the networks of the hosts that operators may create; none while the policy is off.
    pub fn host_policy(&self) -> &[String] {
        match self.config.get(ConfigKey::HostPolicy) {
            Some(ConfigRow::HostPolicy(networks)) => networks,
            _ => &[],
        }
    }

    /// Returns the hosts of the kind that the policy creates whose networks are not the policy's.
    pub fn hosts_differing_from_policy(&self) -> impl Iterator<Item = &Sdc> {
        let differs = |host: &NvmeHost| {
            let is_of_its_kind = host.identifiers() == HostIdentifiers::Powerflex && !host.requires_authentication;
            is_of_its_kind && host.networks != self.host_policy()
        };
        self.all_hosts().filter(move |(_, host)| differs(host)).map(|(sdc, _)| sdc)
    }

    /// Returns a host's secrets. A restore of the MDMs loses them.
    pub fn host_keys(&self, id: SdcId) -> Option<&HostKeys> {
        self.host_secrets.get(id.get().into())?.keys.as_ref()
    }

    /// Returns whether a client may do the IO of hosts.
    pub fn is_approved_gateway(&self, id: SdcId) -> bool {
        self.sdcs.get(id).is_some_and(|sdc| sdc.approved && sdc.nvme_gateway.is_some())
    }

    /// Returns the servers that may be ordering a host's requests: the primaries in its pools, and the in-sync replicas
    /// of PGs without one. Any other server becomes a primary only through a newer map (safety rule S28).
    pub fn possible_primaries(&self, host: &NvmeHost) -> BTreeSet<SdsId> {
        let pool_of = |volume: &u64| Some(self.volume(VolumeId(*volume))?.pool);
        let pools: BTreeSet<_> = host.namespaces.values().filter_map(pool_of).collect();
        let configs = pools.into_iter().flat_map(|pool| self.pgs_of(pool)).map(|pg| &pg.config);
        let members = configs.flat_map(|config| {
            config.in_sync.iter().filter(|member| config.primary.is_none_or(|primary| primary == member.device))
        });
        members.map(|member| member.sds).collect()
    }
}

impl NvmeHost {
    /// Whether the host has done IO, and is not known to have disconnected in order since.
    pub fn may_be_connected(&self) -> bool {
        self.is_connected.unwrap_or(self.claims > 0)
    }

    /// Whether it has networks or identifiers, which a gateway of release 0.4.0 would ignore.
    pub fn has_options(&self) -> bool {
        self.identifiers() != HostIdentifiers::Pflex || !self.networks.is_empty()
    }
}

/// Omits the keys, which must never be logged.
impl fmt::Debug for HostKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("HostKeys { .. }")
    }
}

/// prost derives `Eq` only for messages without maps.
impl Eq for NvmeHost {}
