//! `pflex cluster readdress`: rewrites member addresses in the store of a stopped MDM (`raft::offline`).
//! Also checks at startup that an MDM's configured address matches the one in the Raft membership.

use std::collections::{BTreeMap, BTreeSet};

use pflex_common::net::Endpoint;
use pflex_mdm_raft::{MemberRecord, OfflineStore, RaftGroup, StoreError};
use pflex_proto::ids::MdmId;

use super::MdmConfig;

/// An MDM's new address, as given by the operator.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NewAddress {
    /// The MDM whose address changes.
    pub id: MdmId,
    /// The new address of the MDM's client API.
    pub api: Endpoint,
    /// The MDM's new Raft address. Defaults to its previous Raft port on the host of its new API address.
    pub raft: Option<Endpoint>,
}

/// An MDM's addresses before and after an offline address change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Readdressed {
    /// The MDM whose old and new addresses an offline address change reports.
    pub id: MdmId,
    /// The MDM's API and Raft addresses before the offline address change.
    pub before: MemberRecord,
    /// The MDM's API and Raft addresses after the offline address change.
    pub after: MemberRecord,
}

/// Why an offline change of the MDMs' addresses failed.
#[derive(Debug, thiserror::Error)]
pub enum ReaddressError {
    /// The MDM's store has no Raft members whose addresses could be changed.
    #[error("this MDM's store lists no members: it has never been part of a running cluster")]
    NoMembers,
    /// A new address was given for an MDM id that is not in the Raft membership.
    #[error("MDM {id} is not a member of this cluster; the members are {members}")]
    NotAMember {
        /// The MDM id that the operator gave a new address for, which is not a Raft member.
        id: MdmId,
        /// The ids of the actual Raft members, for the error about an unknown MDM id.
        members: String,
    },
    /// An MDM's new address is a wildcard such as 0.0.0.0, to which peers cannot connect.
    #[error("MDM {id} cannot advertise {address}: it is a wildcard address; use an address that other hosts can reach")]
    Wildcard {
        /// The MDM whose new address was refused as a wildcard.
        id: MdmId,
        /// The wildcard address that the operator gave as an MDM's new address.
        address: String,
    },
    /// After the address change, two API or Raft ports of the MDMs would have this same address.
    #[error("{0} would be used twice; each API and Raft port needs its own address")]
    Shared(String),
    /// The MDM's store cannot be opened, read or written for the offline address change.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Sets the members' addresses to `given`, or to those in the configuration if `given` is empty. With `dry_run` nothing
/// is written. Returns the old and new addresses of all members.
///
/// # Errors
///
/// See [`ReaddressError`]. Nothing was changed, unless writing the store failed.
pub fn readdress(config: &MdmConfig, given: &[NewAddress], dry_run: bool) -> Result<Vec<Readdressed>, ReaddressError> {
    let mut store = OfflineStore::open(&config.dir, config.cluster, config.id)?;
    let before = store.members()?;
    if before.is_empty() {
        return Err(ReaddressError::NoMembers);
    }
    let mut after = before.clone();
    if given.is_empty() {
        apply_configured(config, &mut after);
    } else {
        apply_given(given, &mut after)?;
    }
    check(&before, &after)?;
    if !dry_run {
        store.readdress(&after)?;
    }
    let both = before.into_iter().zip(after.into_values());
    Ok(both.map(|((id, before), after)| Readdressed { id, before, after }).collect())
}

/// Applies the configured addresses of this MDM, and of each initial member that still has its original store.
fn apply_configured(config: &MdmConfig, members: &mut BTreeMap<MdmId, MemberRecord>) {
    for (id, node) in members {
        match config.initial_members.get(id) {
            Some(listed) if listed.store == node.store => *node = listed.clone(),
            Some(_) | None => {}
        }
        if *id == config.id {
            node.api_address.clone_from(&config.addresses.api);
            node.raft_address.clone_from(&config.addresses.raft);
        }
    }
}

fn apply_given(given: &[NewAddress], members: &mut BTreeMap<MdmId, MemberRecord>) -> Result<(), ReaddressError> {
    for new in given {
        let Some(node) = members.get_mut(&new.id) else {
            let members = members.keys().map(ToString::to_string).collect::<Vec<_>>().join(", ");
            return Err(ReaddressError::NotAMember { id: new.id, members });
        };
        let old_port = node.raft_address.rsplit_once(':').map_or("", |(_, port)| port);
        node.raft_address =
            new.raft.as_ref().map_or_else(|| format!("{}:{old_port}", new.api.host()), ToString::to_string);
        node.api_address = new.api.to_string();
    }
    Ok(())
}

/// Checks that no changed MDM address is a wildcard and that all MDM addresses are unique.
fn check(before: &BTreeMap<MdmId, MemberRecord>, after: &BTreeMap<MdmId, MemberRecord>) -> Result<(), ReaddressError> {
    let mut taken = BTreeSet::new();
    for (id, node) in after {
        for address in [&node.api_address, &node.raft_address] {
            let is_new = before.get(id) != Some(node);
            if is_new && address.parse::<Endpoint>().is_ok_and(|endpoint| endpoint.is_wildcard()) {
                return Err(ReaddressError::Wildcard { id: *id, address: address.clone() });
            }
            if !taken.insert(address) {
                return Err(ReaddressError::Shared(address.clone()));
            }
        }
    }
    Ok(())
}

/// Warns if this MDM's address in the Raft membership differs from its configuration, which makes it unreachable for
/// its peers.
pub(super) async fn warn_on_address_mismatch(config: &MdmConfig, group: &RaftGroup) {
    let Some(recorded) = group.member(config.id).await else { return };
    let own = &config.addresses;
    // MDMs that share a host may be recorded under a wildcard address, which then means that host.
    let resolves_to = |recorded: &str, own: &str| {
        recorded.parse::<Endpoint>().is_ok_and(|recorded| recorded.wildcard_to_loopback().to_string() == own)
    };
    if resolves_to(&recorded.api_address, &own.api) && resolves_to(&recorded.raft_address, &own.raft) {
        return;
    }
    tracing::warn!(
        "address mismatch: the cluster has this MDM at {} and {}, but it is configured for {} and {}, so other \
             MDMs cannot reach it; if this host has a new address, run `pflex setup set-address`; if all have, \
             stop each MDM, run `pflex cluster readdress --config FILE` on its host, and start it again",
        recorded.api_address,
        recorded.raft_address,
        own.api,
        own.raft,
    );
}
