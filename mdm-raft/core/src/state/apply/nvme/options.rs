//! The networks and identifiers of hosts, and the policy under which operators create hosts.
//!
//! **Invariant:** only an administrator's command takes a host's networks away. A change of the policy leaves existing
//! hosts alone, and a catalog that says nothing about a host changes nothing.

use std::collections::BTreeSet;

use pflex_base::name::quoted;
use pflex_proto::{
    ids::SdcId,
    network::Network,
    pb::{self, HostIdentifiers},
};

use crate::{
    command::{ErrorCode, HOST_OPTIONS_VERSION, proto, releases::command_version_of},
    state::{
        State,
        apply::{CommandRejection, Effect, done, validate},
        feature,
        limits::{MAX_HOST_NETWORKS, MAX_HOSTS, MAX_NAME_BYTES},
        model::{NvmeHost, RemovedHost, Sdc, Sds},
        rows::config::{ConfigKey, ConfigRow},
    },
};

impl feature::Nvme {
    pub(super) fn set_host_networks(&mut self, set: &proto::SetHostNetworks) -> Effect {
        let id = self.named_host(&set.name)?;
        let object = format!("host {}", set.name);
        let networks = canonical_networks(&object, &set.networks)?;
        if let Some(host) = self.host(id) {
            check_limited(&object, host.identifiers(), host.requires_authentication, &networks)?;
        }
        // A catalog that is yet to arrive would undo the change.
        self.topology().check_not_recovering(&object)?;
        let is_old = |sds: &&Sds| {
            let version = sds.registration.as_ref().and_then(|it| command_version_of(&it.version));
            version.is_some_and(|version| version < HOST_OPTIONS_VERSION)
        };
        if let Some(sds) = self.all_sds().find(is_old).filter(|_| !networks.is_empty()) {
            let what = format!(
                "server {} runs a release whose catalog lacks a host's networks, so a restore of the MDMs would undo \
                 this; upgrade it first",
                sds.name
            );
            return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
        }
        self.update_host(id, |host| host.networks = networks);
        done(id.get())
    }

    pub(super) fn set_host_policy(&mut self, set: &proto::SetHostPolicy) -> Effect {
        let networks = canonical_networks("host policy", &set.networks)?;
        if networks.is_empty() {
            self.remove::<ConfigRow>(ConfigKey::HostPolicy);
        } else {
            self.put(ConfigRow::HostPolicy(networks));
        }
        done(0_u64)
    }

    /// OpenStack names a host after its machine, which may also run a client, or have been reinstalled with a new NQN.
    pub(super) fn free_client_name(&self, wanted: String) -> String {
        let numbered = (2_u32..).map(|number| {
            let suffix = format!("-{number}");
            wanted.chars().take(MAX_NAME_BYTES - suffix.len()).collect::<String>() + &suffix
        });
        let is_free = |name: &String| self.sdc_by_name(name).is_none() && self.sdc_formerly(name).is_none();
        std::iter::once(wanted.clone()).chain(numbered).find(is_free).expect("there are more names than clients")
    }

    /// A host with PowerFlex's identifiers that is created again has the same subsystem, so a machine that was cut off
    /// reconnects and sends its queued writes. Their NSIDs must not belong to other volumes by then.
    pub(super) fn remember_removed_hosts(&mut self) {
        let removed = self.sdcs.changes().filter(|(.., now)| now.is_none());
        let removed = removed.filter_map(|(_, before, _)| before?.nvme_host.as_ref());
        let removed = removed.filter(|host| host.identifiers() == HostIdentifiers::Powerflex);
        let removed: Vec<_> =
            removed.map(|host| RemovedHost { nqn: host.nqn.clone(), last_namespace: host.last_namespace }).collect();
        for host in removed {
            let mut hosts: Vec<_> = self.removed_hosts().iter().filter(|it| it.nqn != host.nqn).cloned().collect();
            hosts.push(host);
            hosts.drain(..hosts.len().saturating_sub(MAX_HOSTS));
            self.put(ConfigRow::RemovedHosts(hosts));
        }
    }

    pub(super) fn last_namespace_of_removed(&self, nqn: &str) -> u32 {
        self.removed_hosts().iter().find(|host| host.nqn == nqn).map_or(0, |host| host.last_namespace)
    }

    /// Takes a host's properties from a server's catalog, and brings back a host that is newer than the backup. After
    /// the recovery, a catalog only limits a host that has no networks.
    pub(in crate::state) fn adopt_host(&mut self, sdc: &pb::Sdc, recovering: bool) -> Result<(), String> {
        let id = SdcId(sdc.id);
        let object = format!("host #{}", sdc.id);
        let (Some(record), Some(row)) = (&sdc.host, self.sdc(id)) else { return Ok(()) };
        // A cluster that has never used the format may have an older MDM, which applies this command too.
        if !self.has_attributes() && record.identifiers() == HostIdentifiers::Pflex && record.networks.is_empty() {
            return Ok(());
        }
        let explain = |rejection: CommandRejection| format!("{object}: {}", rejection.what);
        let networks = canonical_networks(&object, &record.networks).map_err(explain)?;
        let mut host = match &row.nvme_host {
            Some(host) => host.clone(),
            None if !recovering => return Ok(()),
            None => match self.new_host(&object, &record.nqn, record.identifiers, &networks) {
                Ok(host) => {
                    let claims = sdc.nvme.map_or(0, |role| role.claims).saturating_add(State::RESTORE_SKIP_CLAIMS);
                    NvmeHost { claims, ..host }
                }
                // Its NQN was given to another host meanwhile. As a client without a daemon it has no access.
                Err(_) => return Ok(()),
            },
        };
        if recovering || host.networks.is_empty() {
            host.networks = networks;
        }
        host.requires_authentication |= recovering && record.requires_authentication;
        if row.nvme_host.as_ref() != Some(&host) {
            self.update::<Sdc>(id, |row| row.nvme_host = Some(host));
            self.pgs_mut().record_version_of_catalog();
        }
        Ok(())
    }

    fn removed_hosts(&self) -> &[RemovedHost] {
        match self.config.get(ConfigKey::RemovedHosts) {
            Some(ConfigRow::RemovedHosts(hosts)) => hosts,
            _ => &[],
        }
    }
}

/// Hosts with pflex's identifiers are exempt, because release 0.4.0 lets them go without both.
pub(super) fn check_limited(
    object: &str,
    identifiers: HostIdentifiers,
    has_secrets: bool,
    networks: &[String],
) -> Result<(), CommandRejection> {
    if identifiers == HostIdentifiers::Powerflex && !has_secrets && networks.is_empty() {
        return Err(validate::invalid(object, "with PowerFlex's identifiers and no secret, a host needs networks"));
    }
    Ok(())
}

/// Returns the networks in one spelling and order, so that equal sets compare equal.
pub(super) fn canonical_networks(object: &str, networks: &[String]) -> Result<Vec<String>, CommandRejection> {
    if networks.len() > MAX_HOST_NETWORKS {
        return Err(validate::invalid(object, format!("give at most {MAX_HOST_NETWORKS} networks")));
    }
    let parse = |text: &String| {
        text.parse::<Network>().map_err(|why| validate::invalid(object, format!("network {}: {why}", quoted(text))))
    };
    Ok(networks.iter().map(parse).collect::<Result<BTreeSet<_>, _>>()?.iter().map(Network::to_string).collect())
}
