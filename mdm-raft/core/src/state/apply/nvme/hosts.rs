//! Creates hosts, and numbers their namespaces.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::{
    ids::{SdcId, VolumeId},
    nvme::{DISCOVERY_NQN, MAX_NAMESPACES, MAX_NSID},
    pb,
};

use super::options::{canonical_networks, check_limited};
use crate::{
    command::{ErrorCode, proto},
    state::{
        apply::{CommandRejection, Effect, done, validate},
        feature,
        limits::MAX_HOSTS,
        model::{HostSecrets, NvmeHost, Sdc},
    },
};

/// The limit of the NVMe base specification.
const MAX_NQN_BYTES: usize = 223;

impl feature::Nvme {
    pub(super) fn create_host(&mut self, create: &proto::CreateHost) -> Effect {
        let name = validate::name("host", &create.name)?;
        let object = format!("host {name}");
        let (name, keys, identifiers, networks) = match create.by_policy {
            false => (name, create.keys.clone(), create.identifiers, &create.networks[..]),
            true if self.host_policy().is_empty() => {
                let what = "the host policy is off; an administrator turns it on with `pflex host policy --network`";
                return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
            }
            true => (self.free_client_name(name), None, pb::HostIdentifiers::Powerflex.into(), self.host_policy()),
        };
        let host = self.new_host(&object, &create.nqn, identifiers, networks)?;
        check_limited(&object, host.identifiers(), keys.is_some(), &host.networks)?;
        let id = self.topology_mut().add_sdc(name)?;
        // An administrator has named the host or set the policy, which is what an approval would confirm.
        self.update::<Sdc>(id, |sdc| (sdc.approved, sdc.nvme_host) = (true, Some(host)));
        self.store_keys(id, keys)
    }

    /// Validates the row of a further host.
    pub(super) fn new_host(
        &self,
        object: &str,
        nqn: &str,
        identifiers: i32,
        networks: &[String],
    ) -> Result<NvmeHost, CommandRejection> {
        let is_safe = |c: u8| c.is_ascii_alphanumeric() || b".:-_".contains(&c);
        if !nqn.starts_with("nqn.") || nqn.len() > MAX_NQN_BYTES || !nqn.bytes().all(is_safe) {
            let what = format!(
                "an NQN begins with `nqn.` and has up to {MAX_NQN_BYTES} letters, digits, `.`, `:`, `-` or `_`; see \
                 /etc/nvme/hostnqn on the host"
            );
            return Err(validate::invalid(object, what));
        }
        if nqn == DISCOVERY_NQN {
            return Err(validate::invalid(object, "this is the NQN of discovery; see /etc/nvme/hostnqn on the host"));
        }
        if let Some((other, _)) = self.host_by_nqn(nqn) {
            return Err(self.projects().naming(pb::EntityKind::Sdc, other.id.get(), |other| {
                CommandRejection::new(ErrorCode::Precondition, object, format!("host {other} already has this NQN"))
            }));
        }
        if self.all_hosts().count() >= MAX_HOSTS {
            return Err(validate::limit(object, MAX_HOSTS, "NVMe hosts"));
        }
        let last_namespace = match pb::HostIdentifiers::try_from(identifiers) {
            Ok(pb::HostIdentifiers::Pflex) => 0,
            Ok(pb::HostIdentifiers::Powerflex) => self.last_namespace_of_removed(nqn),
            Err(_) => return Err(validate::invalid(object, "this release does not know its kind of identifiers")),
        };
        let networks = canonical_networks(object, networks)?;
        Ok(NvmeHost { nqn: nqn.to_owned(), identifiers, networks, last_namespace, ..NvmeHost::default() })
    }

    pub(super) fn named_host(&self, name: &str) -> Result<SdcId, CommandRejection> {
        let host = self.sdc_by_name(name).filter(|sdc| sdc.nvme_host.is_some());
        Ok(host.ok_or_else(|| validate::not_found("host", name))?.id)
    }

    pub(super) fn set_host_keys(&mut self, set: &proto::SetHostKeys) -> Effect {
        let id = self.named_host(&set.name)?;
        if let Some(host) = self.host(id) {
            check_limited(&format!("host {}", set.name), host.identifiers(), set.keys.is_some(), &host.networks)?;
        }
        self.store_keys(id, set.keys.clone())
    }

    pub(in crate::state::apply) fn check_namespace_limit(&self, sdc: SdcId) -> Result<(), CommandRejection> {
        match self.sdc(sdc).zip(self.host(sdc)) {
            Some((sdc, host)) if host.namespaces.len() >= MAX_NAMESPACES as usize => {
                Err(validate::limit(format!("host {}", sdc.name), MAX_NAMESPACES as usize, "volumes of one NVMe host"))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn retire_namespace(&mut self, retire: &proto::RetireNamespace) -> Effect {
        self.update_host(SdcId(retire.host_id), |host| host.former_namespaces.retain(|_, it| *it != retire.volume_id));
        done(retire.host_id)
    }

    /// Keeps one namespace for each mapping of a host.
    pub(super) fn assign_namespaces(&mut self) {
        let changed = self.mappings.changes().filter(|(_, before, now)| before.is_some() != now.is_some());
        let mut changed: Vec<_> = changed.map(|((volume, sdc), _, now)| (now.is_some(), sdc, volume)).collect();
        // Removals come first, because they free NSIDs.
        changed.sort_unstable();
        let remembers = self.has_attributes();
        for (is_mapped, sdc, volume) in changed {
            self.update_host(sdc, |host| {
                if !is_mapped {
                    let removed = host.namespaces.extract_if(.., |_, other| *other == volume.get()).next();
                    if let Some((id, _)) = removed.filter(|_| remembers) {
                        remember_namespace(host, id, volume);
                    }
                } else if !host.namespaces.values().any(|other| *other == volume.get()) {
                    add_namespace(host, volume);
                }
            });
        }
    }

    /// Takes the NSIDs of a host's mapped volumes from a server's catalog. The host may have queued IO under them,
    /// which must not reach another volume. After the recovery, the NSIDs that gateways have announced take precedence.
    pub(in crate::state) fn adopt_namespaces(&mut self, sdc: &pb::Sdc, recovering: bool) {
        let id = SdcId(sdc.id);
        let listed = sdc.namespaces.iter().filter(|it| (1..=MAX_NSID).contains(&it.id));
        let listed = listed.filter(|it| self.mapping(VolumeId(it.volume_id), id).is_some());
        let listed: BTreeMap<_, _> = listed.map(|it| (it.id, it.volume_id)).collect();
        self.update_host(id, |host| {
            let known = std::mem::take(&mut host.namespaces);
            let sources = if recovering { [listed, known] } else { [known, listed] };
            host.last_namespace = host.last_namespace.max(sdc.nvme.map_or(0, |it| it.last_namespace.min(MAX_NSID)));
            let mut placed = BTreeSet::new();
            for (nsid, volume) in sources.into_iter().flatten().filter(|(_, volume)| placed.insert(*volume)) {
                if *host.namespaces.entry(nsid).or_insert(volume) != volume {
                    add_namespace(host, VolumeId(volume));
                }
            }
        });
    }

    pub(in crate::state) fn update_host(&mut self, id: SdcId, change: impl FnOnce(&mut NvmeHost)) {
        if self.host(id).is_some() {
            self.update::<Sdc>(id, |sdc| sdc.nvme_host.as_mut().map_or((), change));
        }
    }

    fn store_keys(&mut self, id: SdcId, keys: Option<proto::HostKeys>) -> Effect {
        self.update_host(id, |host| host.requires_authentication = keys.is_some());
        let host_id = u64::from(id.get());
        match keys {
            Some(_) => self.put(HostSecrets { host_id, keys }),
            None => drop(self.remove::<HostSecrets>(host_id)),
        }
        done(host_id)
    }
}

/// A path that is down keeps the namespace in the host's kernel, which refuses the same UUID under another NSID.
fn remember_namespace(host: &mut NvmeHost, id: u32, volume: VolumeId) {
    let former = &mut host.former_namespaces;
    let oldest = former.range(host.last_namespace + 1..).chain(&*former).map(|(id, _)| *id).next();
    if let Some(oldest) = oldest.filter(|_| former.len() >= MAX_NAMESPACES as usize) {
        former.remove(&oldest);
    }
    former.insert(id, volume.get());
}

fn add_namespace(host: &mut NvmeHost, volume: VolumeId) {
    // After a restore of the MDMs a volume may have had several.
    let former = host.former_namespaces.extract_if(.., |_, other| *other == volume.get()).last();
    let mut candidates = (host.last_namespace + 1..=MAX_NSID).chain(1..=host.last_namespace);
    if let Some((id, _)) = former.filter(|(id, _)| !host.namespaces.contains_key(id)) {
        host.namespaces.insert(id, volume.get());
    } else if let Some(id) =
        candidates.find(|id| !host.namespaces.contains_key(id) && !host.former_namespaces.contains_key(id))
    {
        host.namespaces.insert(id, volume.get());
        host.last_namespace = id;
    }
}
