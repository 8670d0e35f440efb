//! Invitations, which admit whole hosts, and the check that a host runs before it spends one.
//!
//! An invitation is a set of ordinary join tokens that share a secret, and is written like the first of them. The
//! leader chooses the token for each joining process, so the Raft log and older MDMs see only single-use tokens.

use std::time::Duration;

use pflex_common::{
    certificate::ProcessRole,
    clock::wall_ms,
    net::{Dial as _, Endpoint},
};
use pflex_mdm_core::{
    command::{Body, NODES_VERSION, SPARES_VERSION, proto},
    state::{
        JoinApplicant, JoinRejection, State,
        model::{JoinToken, JoinTokenId, TokenHash},
        remote_host,
    },
};
use pflex_proto::{
    auth::bearer::{self, Bearer},
    grpc_error_status::{Reason, status},
    pb,
};
use tonic::Status;

use super::joining::{JoiningService, process_role};
use crate::{
    api::{
        Call,
        auth::users::{created_id, is_past},
        convert,
    },
    daemon_ports,
};

/// The tokens of one host. The server's comes first, so that a wrong domain is refused before any token exists.
const HOST_ROLES: [ProcessRole; 3] = [ProcessRole::Sds, ProcessRole::Sdc, ProcessRole::Mdm];
/// Each token is a Raft command, and all are written within one call.
const MAX_HOSTS: u32 = 32;
const MAX_ADDRESSES: usize = 4;
/// Leaves room for MDMs in other fault sets, if hosts join rack by rack.
const MAX_MDMS_PER_FAULT_SET: usize = 3;
/// Covers one lost SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

impl JoiningService {
    pub(super) async fn create_invitation(
        &self,
        call: &Call,
        request: pb::InviteRequest,
    ) -> Result<pb::CreateJoinTokenReply, Status> {
        if !(1..=MAX_HOSTS).contains(&request.hosts) {
            return Err(status(Reason::Invalid, format!("an invitation is for 1 to {MAX_HOSTS} hosts")));
        }
        // An invited MDM joins as a spare.
        call.read(false, |_| ()).await?;
        self.mdm.members().require_command_version(SPARES_VERSION).await?;
        let secret = bearer::with_lifetime(self.mdm.derive_secret(request.request, "invitation")?, request.valid_ms);
        let hash = bearer::hash(&secret);
        let create = |role| {
            let of_server = |text: &String| if role == ProcessRole::Sds { text.clone() } else { String::new() };
            Body::CreateJoinToken(proto::CreateJoinToken {
                part: convert::kind(role).into(),
                name: String::new(),
                domain: of_server(&request.domain),
                fault_set: of_server(&request.fault_set),
                hash: hash.to_vec(),
                valid_ms: request.valid_ms,
                project: String::new(),
            })
        };
        let first = created_id(call.propose_once(request.request, create(HOST_ROLES[0])).await?)?;
        for role in HOST_ROLES {
            // A retried call finds the tokens of its earlier attempt, and adds only the missing ones.
            let count = |state: &State| sharing(state, TokenHash(hash)).filter(|token| token.part == role).count();
            for _ in self.mdm.read_local(count)..request.hosts as usize {
                call.propose_once(None, create(role)).await?;
            }
        }
        self.token_reply(Bearer::new(first, secret))
    }

    /// Deletes the unused tokens that share a secret with the token `id`.
    pub(super) async fn revoke_invitation(&self, call: &Call, id: JoinTokenId) -> Result<(), Status> {
        let others = |state: &State| -> Vec<JoinTokenId> {
            let named = state.auth().all_join_tokens().filter(|token| token.id == id);
            let all = named.flat_map(|named| sharing(state, named.hash));
            all.filter(|token| token.id != id && token.used.is_none()).map(|token| token.id).collect()
        };
        for other in call.read(false, others).await?.1 {
            call.propose_once(None, Body::DeleteJoinToken(proto::DeleteJoinToken { id: other.0 })).await?;
        }
        Ok(())
    }

    /// Returns the token that admits this process, or has already admitted it.
    pub(super) fn admitting_token(
        &self,
        call: &Call,
        secret: &Bearer,
        role: ProcessRole,
        key: &[u8],
    ) -> Result<JoinToken, Status> {
        let id = JoinTokenId(secret.id());
        let hash = TokenHash(secret.hash());
        let now = self.mdm.log_time();
        let check = |state: &State| {
            let token = (choose(state, (id, hash), role, key), hash);
            let token = state.auth().check_join_token(JoinApplicant { token, part: role, public_key: key }, now)?;
            let expiry = state.auth().join_token_wall_expiry(token, secret.lifetime_ms());
            if is_past(expiry) { Err(JoinRejection::Expired) } else { Ok(token.clone()) }
        };
        self.mdm.read_local(check).map_err(|rejection| {
            let is_invitation = self.mdm.read_local(|state| is_invitation(state, (id, hash)));
            let what = match rejection {
                JoinRejection::Expired if is_invitation => {
                    "this invitation has expired; create a new one with `pflex setup invite`".to_owned()
                }
                JoinRejection::Used { .. } if is_invitation => {
                    "this invitation is used up or revoked; create a new one with `pflex setup invite`".to_owned()
                }
                // These join token errors already include the remedy.
                JoinRejection::Unknown | JoinRejection::Expired => rejection.to_string(),
                JoinRejection::Used { .. } | JoinRejection::WrongComponentType { .. } => {
                    format!("{rejection}; create a new one with `pflex cluster join-token create --role {role}`")
                }
            };
            self.refuse_join(call, what)
        })
    }

    pub(super) fn parse_join_secret(&self, call: &Call, token: &str) -> Result<Bearer, Status> {
        token.parse().map_err(|error: bearer::ParseBearerError| self.refuse_join(call, error.to_string()))
    }

    pub(super) async fn check_applicant(
        &self,
        call: &Call,
        request: pb::CheckJoinRequest,
    ) -> Result<pb::CheckJoinReply, Status> {
        self.mdm.require_caught_up_leader()?;
        let invalid = |what: &str| status(Reason::Invalid, what);
        let role = process_role(request.kind()).ok_or_else(|| invalid("the role must be mdm, sds, sdc or mgmt"))?;
        let token =
            self.admitting_token(call, &self.parse_join_secret(call, &request.token)?, role, &request.public_key)?;
        self.mdm.signer()?;
        if let Some(offer) = request.catalog.filter(|_| role == ProcessRole::Sds) {
            let catalog = Some(self.take_disk_catalog(call, request.name, offer).await?);
            return Ok(pb::CheckJoinReply { catalog, ..pb::CheckJoinReply::default() });
        }
        let endpoints = daemon_endpoints(&request.addresses).ok_or_else(|| {
            invalid(&format!("give up to {MAX_ADDRESSES} addresses as HOST:PORT, with one host and default ports"))
        })?;
        let unreachable = futures::future::join_all(endpoints.iter().map(async |endpoint| {
            let connected = tokio::time::timeout(CONNECT_TIMEOUT, endpoint.connect()).await;
            (!matches!(connected, Ok(Ok(_)))).then(|| endpoint.to_string())
        }));
        let unreachable = unreachable.await.into_iter().flatten().collect();
        let is_taken = self.mdm.read_local(|state| state.auth().is_name_taken(role, &request.name));
        let host = request.addresses.first().and_then(|address| remote_host(address));
        let takes_over = self.takes_over(&token, &request.name, host.as_slice()).await?;
        let has_no_address = |state: &State| matches!(state.nodes().holder_of(role, &request.name), Some((None, _)));
        let of_server = |it: &&JoinToken| it.part == ProcessRole::Sds;
        let fault_set =
            self.mdm.read_local(|state| Some(sharing(state, token.hash).find(of_server)?.fault_set.clone()));
        let fault_set = fault_set.filter(|set| !set.is_empty()).or_else(|| self.fault_set_at(host?));
        let fault_set = fault_set.unwrap_or_default();
        let is_new = matches!(role, ProcessRole::Sds | ProcessRole::Sdc) && !is_taken && token.used.is_none();
        Ok(pb::CheckJoinReply {
            wall_ms: wall_ms(),
            name_taken: is_taken && token.used.is_none() && token.name.is_empty() && !takes_over,
            unreachable,
            admits_spare: self.admits_mdm_at(host, &fault_set),
            cluster_id: self.mdm.cluster().as_bytes().to_vec(),
            takes_over,
            holder_has_no_address: takes_over && self.mdm.read_local(has_no_address),
            fault_set,
            catalog: None,
            name_may_return: is_new && self.mdm.read_local(|state| state.recovery().awaits_catalogs()),
        })
    }

    fn refuse_join(&self, call: &Call, what: String) -> Status {
        self.mdm.audit_denial(&call.caller().address, status(Reason::NotAllowed, what))
    }

    /// Whether an applicant at one of `hosts` is the reinstalled holder of `name`: it has an invitation, and that
    /// daemon's address if any is known. Fails while that daemon is active, so that a quick reinstallation does not get
    /// another name.
    pub(super) async fn takes_over(&self, token: &JoinToken, name: &str, hosts: &[&str]) -> Result<bool, Status> {
        let is_same = |one: &str, other: &str| one.trim_matches(['[', ']']) == other.trim_matches(['[', ']']);
        let is_active = self.mdm.read_local(|state| {
            let (host, is_active) = state.nodes().holder_of(token.part, name)?;
            let applies = token.used.is_none() && is_invitation(state, (token.id, token.hash));
            (applies && host.is_none_or(|host| hosts.iter().any(|own| is_same(own, host)))).then_some(is_active)
        });
        match is_active {
            None => Ok(false),
            Some(false) => Ok(self.mdm.members().require_command_version(NODES_VERSION).await.is_ok()),
            Some(true) => {
                let what = format!("{} {name} is still active at this address", token.part);
                Err(status(Reason::AlreadyExists, format!("{what}; after a reinstallation, try again in a minute")))
            }
        }
    }

    /// Returns the fault set of the member at `host`, which would be lost when a reinstallation replaces that member.
    fn fault_set_at(&self, host: &str) -> Option<String> {
        let mut members = self.mdm.group().quorum().members.into_iter();
        let set = members.find(|member| remote_host(&member.node.api_address) == Some(host))?.fault_set?;
        self.mdm.read_local(|state| Some(state.fault_set(set)?.name.clone()))
    }

    /// An MDM at the address of a member replaces that member, so there is always room for it.
    fn admits_mdm_at(&self, host: Option<&str>, fault_set: &str) -> bool {
        let members = self.mdm.group().quorum().members;
        let set = self.mdm.read_local(|state| state.fault_set_by_name(fault_set).map(|set| set.id));
        let beside = members.iter().filter(|member| set.is_some() && member.fault_set == set).count();
        members.iter().any(|member| host.is_some() && remote_host(&member.node.api_address) == host)
            || (self.mdm.members().admits_spare() && beside < MAX_MDMS_PER_FAULT_SET)
    }
}

/// A token must not make the leader probe any ports but those that `pflex setup` gives its daemons.
fn daemon_endpoints(addresses: &[String]) -> Option<Vec<Endpoint>> {
    let all: Vec<Endpoint> = addresses.iter().map(|address| address.parse().ok()).collect::<Option<_>>()?;
    let is_allowed = |endpoint: &Endpoint| endpoint.host() == all[0].host() && daemon_ports::contains(endpoint.port());
    (all.len() <= MAX_ADDRESSES && all.iter().all(is_allowed)).then_some(all)
}

fn sharing(state: &State, hash: TokenHash) -> impl Iterator<Item = &JoinToken> {
    state.auth().all_join_tokens().filter(move |token| token.hash == hash)
}

/// Whether the presented token exists, and shares its secret with a token of another role.
fn is_invitation(state: &State, (id, hash): (JoinTokenId, TokenHash)) -> bool {
    let presented = sharing(state, hash).find(|token| token.id == id);
    presented.is_some_and(|presented| sharing(state, hash).any(|token| token.part != presented.part))
}

/// Chooses among an invitation's tokens: the one that this key has used, else an unused one, else one that is refused.
fn choose(state: &State, presented: (JoinTokenId, TokenHash), role: ProcessRole, key: &[u8]) -> JoinTokenId {
    if !is_invitation(state, presented) {
        return presented.0;
    }
    let rank = |token: &&JoinToken| token.used.as_ref().map_or(1, |used| if used.public_key == key { 0 } else { 2 });
    let best = sharing(state, presented.1).filter(|token| token.part == role).min_by_key(rank);
    best.map_or(presented.0, |token| token.id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_default_ports_of_one_host_are_probed() {
        let accepts = |list: &str| daemon_endpoints(&list.split(' ').map(Into::into).collect::<Vec<_>>()).is_some();
        assert!(accepts("a:8001 a:8002"));
        assert!(!accepts("a:22") && !accepts("a:8001 b:8002") && !accepts("a"));
    }
}
