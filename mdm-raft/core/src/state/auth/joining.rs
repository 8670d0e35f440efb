//! Queries on join tokens and the cluster's certificate authorities (CAs).

use pflex_base::{
    certificate::{ProcessIdentity, ProcessRole},
    endpoint::Endpoint,
};
use pflex_proto::ids::{LogTime, MdmId, SdcId, SdsId};

use crate::state::{
    feature,
    model::{CaKey, JoinToken, JoinTokenId, Kind, TokenHash, TrustedCa},
    rows::config::{ConfigKey, ConfigRow},
};

/// Why a join token was rejected. The messages are for the operator who entered the token.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum JoinRejection {
    /// This MDM does not know the join token.
    #[error(
        "the cluster does not know this join token: it was deleted or expired long ago; create a new one with \
             `pflex cluster join-token create`"
    )]
    Unknown,
    /// Another process has used the join token.
    #[error("this join token was already used by {by}; each process needs its own")]
    Used {
        /// The component that used the join token.
        by: String,
    },
    /// The join token is for another component type.
    #[error("this join token is for an {wanted}, not for an {found}")]
    WrongComponentType {
        /// The component type that the join token admits.
        wanted: ProcessRole,
        /// The component type of the process that presented the join token.
        found: ProcessRole,
    },
    /// The join token has expired.
    #[error("this token has expired; create a new join token with `pflex cluster join-token create`")]
    Expired,
}

/// A process that presents a join token.
#[derive(Clone, Copy, Debug)]
pub struct JoinApplicant<'a> {
    /// The join token's id and hash.
    pub token: (JoinTokenId, TokenHash),
    /// The component type of the process that asks to join the cluster.
    pub part: ProcessRole,
    /// The joining process's public key, which identifies a retry by the same process.
    pub public_key: &'a [u8],
}

impl feature::Auth {
    /// Returns the join token if it admits this process, or has already admitted it.
    ///
    /// # Errors
    /// See [`JoinRejection`].
    pub fn check_join_token(&self, joiner: JoinApplicant<'_>, now: LogTime) -> Result<&JoinToken, JoinRejection> {
        let (id, hash) = joiner.token;
        let token = self.join_tokens.get(id).filter(|token| token.hash == hash).ok_or(JoinRejection::Unknown)?;
        match &token.used {
            Some(used) if used.public_key != joiner.public_key => {
                return Err(JoinRejection::Used { by: self.process_label(token.part, used.id) });
            }
            Some(_) | None => {}
        }
        if token.part != joiner.part {
            return Err(JoinRejection::WrongComponentType { wanted: token.part, found: joiner.part });
        }
        if token.until <= now { Err(JoinRejection::Expired) } else { Ok(token) }
    }

    /// When a join token expires by the wall clock; see `Auth::credential_wall_expiry`.
    pub fn join_token_wall_expiry(&self, token: &JoinToken, lifetime_ms: Option<u64>) -> Option<u64> {
        let exact = lifetime_ms.map(|ms| token.created_at_ms.saturating_add(ms));
        exact.or_else(|| self.wall_expiry(token.id.0, token.created_at_ms, token.until))
    }

    /// Returns whether a process last joined the cluster with a key other than `public_key`. Only retained join tokens
    /// are considered.
    pub fn is_replaced_key(&self, member: ProcessIdentity, public_key: &[u8]) -> bool {
        let mut uses =
            self.join_tokens.values().filter(|token| token.part == member.role).flat_map(|token| &token.used);
        uses.rfind(|used| used.id == member.id).is_some_and(|used| used.public_key != public_key)
    }

    /// Returns the hosts in the addresses that a cluster process registered.
    pub fn registered_hosts(&self, member: ProcessIdentity) -> Vec<String> {
        let registration = || {
            let node = |kind| {
                let name = self.process_name(member.role, member.id)?;
                let daemon = self
                    .control_daemons
                    .values()
                    .find(|daemon| daemon.component.kind == kind && daemon.name == name)?;
                Some(&daemon.registration)
            };
            match member.role {
                ProcessRole::Mdm => node(Kind::Mdm),
                ProcessRole::Mgmt => node(Kind::Mgmt),
                ProcessRole::Sds => self.sds.get(SdsId(member.id.try_into().ok()?))?.registration.as_ref(),
                ProcessRole::Sdc => self.sdcs.get(SdcId(member.id.try_into().ok()?))?.registration.as_ref(),
            }
        };
        let addresses = registration().into_iter().map(|registration| &registration.addresses);
        let addresses = addresses.flat_map(|at| [&at.api, &at.raft, &at.management, &at.control, &at.data]);
        let endpoints = addresses.filter_map(|address| address.parse::<Endpoint>().ok());
        endpoints.map(|endpoint| endpoint.host().to_owned()).collect()
    }

    /// Returns the name of a certificate holder, or `None` if the component does not exist.
    pub fn process_name(&self, part: ProcessRole, id: u64) -> Option<String> {
        let short = u32::try_from(id).ok();
        match part {
            ProcessRole::Mdm => Some(format!("mdm{id}")).filter(|_| !self.is_removed_mdm(MdmId(id))),
            ProcessRole::Sds => self.sds.get(SdsId(short?)).map(|sds| sds.name.clone()),
            ProcessRole::Sdc => self.sdcs.get(SdcId(short?)).map(|sdc| sdc.name.clone()),
            ProcessRole::Mgmt => self.join_tokens.get(JoinTokenId(id))?.console().map(str::to_owned),
        }
    }

    /// Returns whether an MDM was removed. Its certificate is rejected until an administrator adds it again.
    pub fn is_removed_mdm(&self, id: MdmId) -> bool {
        matches!(self.config.get(ConfigKey::RemovedMdms), Some(ConfigRow::RemovedMdms(removed)) if removed.contains(&id))
    }

    /// Returns whether an MDM with this id exists or ever existed.
    pub(in crate::state) fn knows_mdm(&self, id: MdmId) -> bool {
        let name = format!("mdm{id}");
        let registered =
            || self.control_daemons.values().any(|daemon| daemon.component.kind == Kind::Mdm && daemon.name == name);
        self.mdm_stores().contains_key(&id) || registered()
    }

    /// Returns whether an MDM that is not a Raft member could still rejoin with its certificate.
    pub fn may_rejoin(&self, id: MdmId) -> bool {
        !self.authorities.is_empty() && self.knows_mdm(id) && !self.is_removed_mdm(id)
    }

    /// Returns a component's type and name, as error messages and audit events show them.
    pub fn process_label(&self, part: ProcessRole, id: u64) -> String {
        self.process_name(part, id).map_or_else(|| format!("{part} #{id} (removed)"), |name| format!("{part} {name}"))
    }

    /// Returns whether `member` is an SDC that has not been approved yet.
    pub fn awaits_approval(&self, member: &ProcessIdentity) -> bool {
        let sdc = u32::try_from(member.id).ok().filter(|_| member.role == ProcessRole::Sdc);
        sdc.and_then(|id| self.sdcs.get(SdcId(id))).is_some_and(|sdc| !sdc.approved)
    }

    /// Returns the cluster's trusted CAs, oldest first. The last one signs new certificates.
    pub fn trusted_cas(&self) -> impl DoubleEndedIterator<Item = &TrustedCa> {
        self.authorities.values()
    }

    /// Returns the signing CA and its key. `None` means that the cluster has no CA, or was restored from a backup,
    /// which has no keys.
    pub fn signing_ca(&self) -> Option<(&TrustedCa, &CaKey)> {
        let newest = self.authorities.values().next_back()?;
        Some((newest, self.authority_keys.get(newest.generation)?))
    }

    /// Returns all retained join tokens, including used ones.
    pub fn all_join_tokens(&self) -> impl DoubleEndedIterator<Item = &JoinToken> {
        self.join_tokens.values()
    }
}
