//! The configuration as written, and as validated.
//!
//! An MDM is either an initial member, whose configuration lists all initial members and their stores, or it joins
//! later. A joining MDM creates its store at its first start and waits for `cluster add-node` or `replace-node`.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use pflex_common::net::Endpoint;
use pflex_mdm_raft::{FatalHook, FaultInjector, MemberRecord};
use pflex_proto::{
    ids::{ClusterId, MdmId, StoreUuid},
    pb::Addresses,
};
use serde::{Deserialize, Serialize};

use crate::api::Limits;

/// The MDM's configuration file, before validation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MdmConfigFile {
    /// The uuid of the cluster that this MDM belongs to.
    pub cluster: ClusterId,
    /// This MDM's id in the Raft group.
    pub id: MdmId,
    /// The directory of this MDM's store: its Raft log and metadata.
    pub data_dir: PathBuf,
    /// The address on which the MDM's API listens, if different from the advertised one.
    #[serde(default)]
    pub listen_api: Option<Endpoint>,
    /// The address on which the MDM listens for Raft peers, if different from the advertised one.
    #[serde(default)]
    pub listen_raft: Option<Endpoint>,
    /// The initial Raft members, including this MDM. Used until the cluster has its own member list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<MemberFile>,
    /// Set instead of `members` in the configuration of an MDM that joins a running cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub join: Option<JoinFile>,
    /// The limits on the requests that this MDM's API serves concurrently.
    #[serde(default)]
    pub limits: Limits,
}

/// The addresses of a joining MDM and of the cluster that it joins.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JoinFile {
    /// The client API address that a joining MDM advertises.
    pub api: Endpoint,
    /// The Raft address that a joining MDM advertises to the other MDMs.
    pub raft: Endpoint,
    /// The client API addresses of existing MDMs, through which a new MDM joins the cluster.
    pub mdm: Vec<Endpoint>,
    /// The uuid of the store to create, if the MDM joined with a join token. The cluster then expects this store, and
    /// the MDM adds itself instead of waiting for `cluster add-node`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store: Option<StoreUuid>,
    /// Whether an MDM that adds itself does so as a spare.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub spare: bool,
}

/// One of the MDMs that the cluster starts with.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberFile {
    /// The id of one of the cluster's initial MDMs, starting at 1.
    pub id: MdmId,
    /// The advertised client API address of one of the cluster's initial MDMs.
    pub api: Endpoint,
    /// The advertised Raft address of one of the cluster's initial MDMs.
    pub raft: Endpoint,
    /// The uuid of the MDM's data directory, generated with the configuration before the directory exists. A recreated
    /// directory gets another uuid, and so cannot vote under this id (safety rule S18).
    pub store: StoreUuid,
}

/// Why an MDM's configuration file is invalid.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The MDM's configuration file lists no MDM, neither under `members` nor under `join`.
    #[error("`members` is empty; list the cluster's initial MDMs, or add a `join` section to join an existing cluster")]
    NoMembers,
    /// The MDM's configuration file has both `members` (start a cluster) and `join` (join a running one).
    #[error(
        "`members` and `join` exclude each other in an MDM's configuration; an MDM that is added later has only \
         `join`"
    )]
    MembersAndJoin,
    /// An MDM id in the configuration is 0 or duplicated.
    #[error("member id {0} is 0 or listed twice in `members`; MDM ids are unique and begin at 1")]
    BadId(MdmId),
    /// Two MDMs in the configuration have the same store uuid.
    #[error("store {0} is listed twice in `members`; each MDM needs its own store uuid")]
    SharedStore(StoreUuid),
    /// This MDM's own id is not among the `members` in its configuration file.
    #[error("`members` has no entry for this MDM, id {0}; add one, or correct the id in its configuration")]
    NotAMember(MdmId),
}

/// A validated MDM configuration.
#[derive(Clone, Debug)]
pub struct MdmConfig {
    pub(super) cluster: ClusterId,
    pub(super) id: MdmId,
    pub(super) dir: PathBuf,
    pub(super) listen_api: Endpoint,
    pub(super) listen_raft: Endpoint,
    pub(super) addresses: Addresses,
    /// The uuid that this MDM's data directory must have, so that a recreated one cannot vote (safety rule S18). `None`
    /// for a joining MDM, which creates its own.
    pub(super) store: Option<StoreUuid>,
    /// The store uuid that the cluster expects from an MDM that joined with a join token.
    pub(super) expected_store: Option<StoreUuid>,
    /// The MDMs that a new cluster starts with; empty for an MDM that joins a running cluster.
    pub(super) initial_members: BTreeMap<MdmId, MemberRecord>,
    pub(super) apis: Vec<Endpoint>,
    pub(super) limits: Limits,
    pub(super) fault_injector: FaultInjector,
    pub(super) fatal: FatalHook,
    pub(super) joins_as_spare: bool,
}

impl TryFrom<MdmConfigFile> for MdmConfig {
    type Error = ConfigError;

    fn try_from(file: MdmConfigFile) -> Result<Self, ConfigError> {
        let mut members = BTreeMap::new();
        let mut stores = BTreeSet::new();
        for member in &file.members {
            let node = MemberRecord {
                raft_address: member.raft.wildcard_to_loopback().to_string(),
                api_address: member.api.wildcard_to_loopback().to_string(),
                store: member.store,
            };
            if member.id == MdmId(0) || members.insert(member.id, node).is_some() {
                return Err(ConfigError::BadId(member.id));
            }
            if !stores.insert(member.store) {
                return Err(ConfigError::SharedStore(member.store));
            }
        }
        let own = Self::own_settings(&file)?;
        if file.id == MdmId(0) {
            return Err(ConfigError::BadId(file.id));
        }
        Ok(Self {
            cluster: file.cluster,
            id: file.id,
            dir: file.data_dir,
            listen_api: file.listen_api.unwrap_or_else(|| own.api.clone()),
            listen_raft: file.listen_raft.unwrap_or_else(|| own.raft.clone()),
            addresses: Addresses {
                api: own.api.wildcard_to_loopback().to_string(),
                raft: own.raft.wildcard_to_loopback().to_string(),
                ..Addresses::default()
            },
            store: own.store,
            expected_store: own.expected_store,
            initial_members: members,
            apis: own.peers.iter().map(Endpoint::wildcard_to_loopback).collect(),
            limits: file.limits,
            fault_injector: FaultInjector::default(),
            fatal: FatalHook::default(),
            joins_as_spare: file.join.is_some_and(|join| join.spare),
        })
    }
}

impl MdmConfig {
    /// Returns the id of the cluster that this MDM is configured for.
    pub const fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Sets the hooks with which tests inject faults into this MDM's Raft traffic.
    #[must_use]
    pub fn with_fault_injector(self, fault_injector: FaultInjector) -> Self {
        Self { fault_injector, ..self }
    }

    /// Replaces the abort after a failure of the store, for tests that run several MDMs in one process.
    #[must_use]
    pub fn with_fatal_hook(self, fatal: FatalHook) -> Self {
        Self { fatal, ..self }
    }

    /// Returns whether this MDM bootstraps the Raft group. Exactly one must: the initial member with the lowest id.
    pub(super) fn bootstraps(&self) -> bool {
        self.initial_members.keys().next() == Some(&self.id)
    }

    fn own_settings(file: &MdmConfigFile) -> Result<OwnSettings, ConfigError> {
        match &file.join {
            Some(_) if !file.members.is_empty() => Err(ConfigError::MembersAndJoin),
            Some(join) if join.mdm.is_empty() => Err(ConfigError::NoMembers),
            Some(join) => {
                let JoinFile { api, raft, mdm, store, spare: _ } = join.clone();
                Ok(OwnSettings { api, raft, store: None, expected_store: store, peers: mdm })
            }
            None if file.members.is_empty() => Err(ConfigError::NoMembers),
            None => {
                let own = file.members.iter().find(|member| member.id == file.id);
                let own = own.ok_or(ConfigError::NotAMember(file.id))?.clone();
                let peers = file.members.iter().map(|member| member.api.clone()).collect();
                Ok(OwnSettings { api: own.api, raft: own.raft, store: Some(own.store), expected_store: None, peers })
            }
        }
    }
}

/// This MDM's own entry in its configuration file, from either `members` or `join`.
struct OwnSettings {
    api: Endpoint,
    raft: Endpoint,
    store: Option<StoreUuid>,
    expected_store: Option<StoreUuid>,
    peers: Vec<Endpoint>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file() -> MdmConfigFile {
        let member = |id: u64| MemberFile {
            id: MdmId(id),
            api: Endpoint::new("127.0.0.1", 8_001),
            raft: Endpoint::new("127.0.0.1", 8_002),
            store: StoreUuid(uuid::Uuid::from_u128(id.into())),
        };
        MdmConfigFile {
            cluster: ClusterId(uuid::Uuid::from_u128(9)),
            id: MdmId(2),
            data_dir: "/tmp/x".into(),
            listen_api: None,
            listen_raft: None,
            members: vec![member(1), member(2)],
            join: None,
            limits: Limits::default(),
        }
    }

    #[test]
    fn a_joining_node_lists_its_peers_and_no_stores() {
        let join = JoinFile {
            spare: false,
            api: Endpoint::new("127.0.0.1", 8_031),
            raft: Endpoint::new("127.0.0.1", 8_032),
            mdm: vec![Endpoint::new("127.0.0.1", 8_001)],
            store: None,
        };
        let joining = MdmConfigFile { id: MdmId(4), members: vec![], join: Some(join.clone()), ..file() };
        let config = MdmConfig::try_from(joining.clone()).unwrap();
        assert_eq!((config.store, config.bootstraps(), config.listen_api.port()), (None, false, 8_031));
        let refused = |file: MdmConfigFile| MdmConfig::try_from(file).unwrap_err();
        assert!(matches!(refused(MdmConfigFile { join: Some(join.clone()), ..file() }), ConfigError::MembersAndJoin));
        let nobody = JoinFile { mdm: vec![], ..join };
        assert!(matches!(refused(MdmConfigFile { join: Some(nobody), ..joining.clone() }), ConfigError::NoMembers));
        assert!(matches!(refused(MdmConfigFile { id: MdmId(0), ..joining }), ConfigError::BadId(_)));
    }

    #[test]
    fn a_valid_file_is_accepted_and_round_trips_through_json() {
        let config = MdmConfig::try_from(file()).unwrap();
        assert!(!config.bootstraps());
        assert_eq!(config.listen_api.port(), 8_001);
        let text = serde_json::to_string(&file()).unwrap();
        assert_eq!(serde_json::from_str::<MdmConfigFile>(&text).unwrap(), file());
        assert!(serde_json::from_str::<MdmConfigFile>(&text.replace("\"id\":2", "\"idd\":2")).is_err());
    }

    #[test]
    fn inconsistent_settings_are_reported() {
        let refused = |change: fn(&mut MdmConfigFile)| {
            let mut file = file();
            change(&mut file);
            MdmConfig::try_from(file).unwrap_err().to_string()
        };
        assert!(refused(|f| f.members.clear()).contains("empty"));
        assert!(refused(|f| f.members[1].id = MdmId(1)).contains("twice"));
        assert!(refused(|f| f.members[1].store = f.members[0].store).contains("its own"));
        assert!(refused(|f| f.id = MdmId(7)).contains("no entry"));
    }

    #[test]
    fn a_member_may_have_a_host_name() {
        let mut file = file();
        file.members[1].raft = Endpoint::new("node2", 8_002);
        assert_eq!(MdmConfig::try_from(file).unwrap().listen_raft.to_string(), "node2:8002");
    }

    #[test]
    fn a_wildcard_listener_advertises_the_loopback_address() {
        let mut file = file();
        file.members.iter_mut().for_each(|member| member.api = Endpoint::new("0.0.0.0", 8_001));
        let config = MdmConfig::try_from(file).unwrap();
        assert_eq!(
            (config.listen_api.to_string(), config.addresses.api),
            ("0.0.0.0:8001".into(), "127.0.0.1:8001".into())
        );
        assert!(config.initial_members.values().all(|node| node.api_address == "127.0.0.1:8001"));
    }
}
