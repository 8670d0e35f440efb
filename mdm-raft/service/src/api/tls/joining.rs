//! The `Joining` service (`proto/pflex/joining.proto`): processes join the cluster and obtain and renew their
//! certificates.

use std::{
    net::IpAddr,
    sync::{Arc, Mutex},
};

use pflex_common::{
    certificate::{ProcessIdentity, ProcessRole, fingerprint},
    clock::wall_ms,
    net::Peer,
};
use pflex_mdm_core::{
    command::{Answer, Body, SNAPSHOTS_VERSION, proto, releases::command_version_of},
    state::{
        State,
        model::{JoinTokenId, Registration, Sdc},
    },
};
use pflex_proto::{
    auth::{
        bearer::{self, Bearer},
        join_token::JoinToken,
    },
    grpc_error_status::{self, Reason},
    pb::{self, ComponentKind, joining_server::Joining},
    rpc::Reply,
};
use time::OffsetDateTime;
use tonic::{Request, Response, Status};

use super::migration_state::TlsMigration;
use crate::{
    api::{
        Call, Mdm, View,
        auth::users::{created_id, remaining_ms_by_both_clocks},
        convert, error,
    },
    certificate_authority::{CERTIFICATE_VALIDITY, PublicKey, Signer, verify_ignoring_time},
};

/// Serves `Joining`.
#[derive(Clone)]
pub(crate) struct JoiningService {
    pub(super) mdm: Mdm,
    pub(super) migration: Arc<Mutex<TlsMigration>>,
}

#[tonic::async_trait]
impl Joining for JoiningService {
    async fn create_token(&self, request: Request<pb::CreateJoinTokenRequest>) -> Reply<pb::CreateJoinTokenReply> {
        let call = &Call::of(&request)?;
        let request = request.into_inner();
        if request.kind() == ComponentKind::Mgmt {
            call.inspect(false, check_console_support).await?.1?;
        }
        let project = call.inspect(false, |state| project_of_token(state, call.project(), &request)).await?.1?;
        let secret = bearer::with_lifetime(self.mdm.derive_secret(request.request, "join token")?, request.valid_ms);
        // The API's and the Raft command's component kinds use the same numbers; the state machine rejects a kind that
        // cannot join.
        let body = Body::CreateJoinToken(proto::CreateJoinToken {
            part: request.kind,
            name: request.name,
            domain: request.domain,
            fault_set: request.fault_set,
            hash: bearer::hash(&secret).to_vec(),
            valid_ms: request.valid_ms,
            project,
        });
        let id = created_id(call.propose_once(request.request, body).await?)?;
        self.token_reply(Bearer::new(id, secret)).map(Response::new)
    }

    async fn invite(&self, request: Request<pb::InviteRequest>) -> Reply<pb::CreateJoinTokenReply> {
        let call = &Call::of(&request)?;
        self.create_invitation(call, request.into_inner()).await.map(Response::new)
    }

    async fn check_join(&self, request: Request<pb::CheckJoinRequest>) -> Reply<pb::CheckJoinReply> {
        let call = &Call::of(&request)?;
        self.check_applicant(call, request.into_inner()).await.map(Response::new)
    }

    async fn list_tokens(&self, request: Request<pb::ListJoinTokensRequest>) -> Reply<pb::ListJoinTokensReply> {
        let call = &Call::of(&request)?;
        let now = self.mdm.log_time();
        let list = |view: View<'_>| {
            let state = view.state();
            let rows = view.join_tokens().map(|token| pb::JoinTokenRow {
                project: token.project.clone(),
                id: token.id.0,
                kind: convert::kind(token.part).into(),
                name: token.name.clone(),
                domain: token.domain.clone(),
                fault_set: token.fault_set.clone(),
                valid_ms: remaining_ms_by_both_clocks(
                    token.until,
                    now,
                    state.auth().join_token_wall_expiry(token, None),
                ),
                created_at_ms: token.created_at_ms,
                used_by: token
                    .used
                    .as_ref()
                    .map_or_else(String::new, |used| state.auth().process_label(token.part, used.id)),
            });
            rows.collect()
        };
        let (_, tokens) = call.view(request.into_inner().stale, list).await?;
        Ok(Response::new(pb::ListJoinTokensReply { tokens }))
    }

    async fn delete_token(&self, request: Request<pb::DeleteJoinTokenRequest>) -> Reply<pb::DeleteJoinTokenReply> {
        let call = &Call::of(&request)?;
        let pb::DeleteJoinTokenRequest { request, id } = request.into_inner();
        if call.project().is_empty() {
            self.revoke_invitation(call, JoinTokenId(id)).await?;
        }
        call.propose_once(request, Body::DeleteJoinToken(proto::DeleteJoinToken { id })).await?;
        Ok(Response::new(pb::DeleteJoinTokenReply {}))
    }

    async fn join(&self, request: Request<pb::JoinRequest>) -> Reply<pb::JoinReply> {
        let call = &Call::of(&request)?;
        let address = request.extensions().get::<Peer>().and_then(Peer::address);
        let request = request.into_inner();
        // Only a caught-up leader is sure to know every join token.
        self.mdm.require_caught_up_leader()?;
        let from = call.caller().address.clone();
        let invalid = |what: &str| grpc_error_status::status(Reason::Invalid, what);
        let role = process_role(request.kind())
            .ok_or_else(|| invalid("the role of a joining process must be mdm, sds, sdc or mgmt"))?;
        let key = PublicKey::from_bytes(&request.public_key)
            .ok_or_else(|| invalid("cannot join the cluster: the public key is not a valid P-256 key"))?;
        let secret = self.parse_join_secret(call, &request.token)?;
        let token = self.admitting_token(call, &secret, role, &request.public_key)?;
        // A token for a client that was active already was made with `replace`.
        let since = self.mdm.read_local(|state| state.nodes().active_client_since(&token.name));
        if role == ProcessRole::Sdc && token.used.is_none() && since.is_some_and(|since| since.get() > token.id.0) {
            return Err(name_is_held(&token.name));
        }
        let hosts: Vec<_> = request.hosts.iter().map(String::as_str).collect();
        let takes_over = self.takes_over(&token, &request.name, &hosts).await?;
        // Load the CA first: nothing may fail once the join token is consumed.
        let signer = self.mdm.signer()?;
        let mut join = proto::Join {
            token: token.id.0,
            hash: secret.hash().to_vec(),
            part: convert::kind(role).into(),
            name: request.name,
            public_key: request.public_key,
            mdm: (role == ProcessRole::Mdm).then(|| proto::MdmStore { id: self.unused_mdm_id(), store: request.store }),
            from: from.clone(),
            takes_over,
        };
        let answer = loop {
            match call.propose(None, Body::Join(join.clone())).await {
                Ok((_, answer)) => break answer,
                Err(refusal) => match &mut join.mdm {
                    // A concurrently joining MDM took this id. Each round admits one MDM, so the loop terminates.
                    Some(mdm)
                        if grpc_error_status::reason(&refusal) == Some(Reason::StaleEpoch)
                            && mdm.id != self.unused_mdm_id() =>
                    {
                        mdm.id = self.unused_mdm_id();
                    }
                    // Likewise if another host took this token of an invitation.
                    _ if grpc_error_status::reason(&refusal) == Some(Reason::Precondition) => {
                        let next = self.admitting_token(call, &secret, role, &join.public_key)?.id.0;
                        if std::mem::replace(&mut join.token, next) == next {
                            return Err(refusal);
                        }
                    }
                    _ => return Err(refusal),
                },
            }
        };
        let Answer::Created(joined) = answer else { return Err(error::unexpected_result()) };
        let member = ProcessIdentity { cluster: self.mdm.cluster(), role, id: joined.id };
        let (name, waits_for_approval) = self
            .mdm
            .read_local(|state| (state.auth().process_name(role, joined.id), state.auth().awaits_approval(&member)));
        let removed = || {
            grpc_error_status::status(
                Reason::NotFound,
                format!("{role} #{} was removed from the cluster after it joined", joined.id),
            )
        };
        Ok(Response::new(pb::JoinReply {
            certificates: Some(self.issue_certificates(&signer, &key, member, request.hosts, address)?),
            cluster_id: self.mdm.cluster().as_bytes().to_vec(),
            id: joined.id,
            name: name.ok_or_else(removed)?,
            mdm: self.member_addresses(),
            waits_for_approval,
        }))
    }

    async fn renew(&self, request: Request<pb::RenewRequest>) -> Reply<pb::Certificates> {
        let call = &Call::of(&request)?;
        let address = request.extensions().get::<Peer>().and_then(Peer::address);
        let member = request.extensions().get::<Peer>().and_then(Peer::identity).copied();
        let unnamed = || {
            let what = "certificate renewal requires a certificate issued by the cluster CA";
            self.mdm.audit_denial(&call.caller().address, grpc_error_status::status(Reason::NotAllowed, what))
        };
        let member = member.ok_or_else(unnamed)?;
        // Linearizable, so that a deposed leader signs nothing for a process that its successor has removed (safety
        // rule S27).
        call.inspect(false, |_| ()).await?;
        if self.mdm.read_local(|state| state.auth().process_name(member.role, member.id)).is_none() {
            let what = format!(
                "cannot renew the certificate of {} #{}: it was removed from the cluster",
                member.role, member.id
            );
            return Err(self
                .mdm
                .audit_denial(&call.caller().address, grpc_error_status::status(Reason::NotAllowed, what)));
        }
        let invalid = || {
            grpc_error_status::status(
                Reason::Invalid,
                "cannot renew the certificate: the public key is not a valid P-256 key",
            )
        };
        let request = request.into_inner();
        let key = PublicKey::from_bytes(&request.public_key).ok_or_else(invalid)?;
        self.issue_certificates(&self.mdm.signer()?, &key, member, request.hosts, address).map(Response::new)
    }

    async fn reissue(&self, request: Request<pb::ReissueRequest>) -> Reply<pb::Certificates> {
        let call = &Call::of(&request)?;
        let address = request.extensions().get::<Peer>().and_then(Peer::address);
        let pb::ReissueRequest { certificate, hosts } = request.into_inner();
        // Linearizable, so that the removal of a process or of a CA takes effect from the moment that it was
        // acknowledged.
        call.inspect(false, |_| ()).await?;
        let refused = |why: String| {
            let what = format!("the certificate cannot be reissued: {why}");
            self.mdm.audit_denial(&call.caller().address, grpc_error_status::status(Reason::NotAllowed, what))
        };
        let certify = "get a new one with `pflex cluster certify`";
        let verified = verify_ignoring_time(&certificate, &self.mdm.trusted_cas()).and_then(|leaf| {
            let member = leaf.identity.filter(|member| member.cluster == self.mdm.cluster())?;
            Some((member, PublicKey::from_bytes(&leaf.public_key)?, leaf.public_key))
        });
        let untrusted = || refused(format!("it is not from a CA that the cluster trusts; {certify}"));
        let (member, key, raw_key) = verified.ok_or_else(untrusted)?;
        // After a restore, a server that the backup lacks needs a valid certificate to send its copy of the metadata,
        // its catalog (safety rule S19).
        let name = |state: &State| {
            state.auth().process_name(member.role, member.id).or_else(|| state.recovery().name_of_newer_server(&member))
        };
        let Some(name) = self.mdm.read_local(name) else {
            return Err(refused(removed_message(&member)));
        };
        if self.mdm.read_local(|state| state.auth().is_replaced_key(member, &raw_key)) {
            return Err(refused(format!("{name} has joined with another key since; if this is {name}, {certify}")));
        }
        let certificates = self.issue_certificates(&self.mdm.signer()?, &key, member, hosts, address)?;
        tracing::info!(from = %call.caller().address, "reissued the certificate of {} {name}", member.role);
        Ok(Response::new(certificates))
    }

    async fn authorities(&self, request: Request<pb::AuthoritiesRequest>) -> Reply<pb::AuthoritiesReply> {
        let call = &Call::of(&request)?;
        let list = |view: View<'_>| {
            let state = view.state();
            let signs = state.auth().signing_ca().map(|(newest, _)| newest.generation);
            let rows = state.auth().trusted_cas().map(|ca| pb::AuthorityRow {
                generation: ca.generation.0,
                certificate: ca.certificate.clone(),
                created_at_ms: ca.created_at_ms,
                signs: signs == Some(ca.generation),
            });
            rows.collect()
        };
        let (_, authorities) = call.view(request.into_inner().stale, list).await?;
        Ok(Response::new(pb::AuthoritiesReply { authorities }))
    }

    async fn drop_authority(&self, request: Request<pb::DropAuthorityRequest>) -> Reply<pb::DropAuthorityReply> {
        let call = &Call::of(&request)?;
        let pb::DropAuthorityRequest { request, generation, force } = request.into_inner();
        call.propose_once(request, Body::DropAuthority(proto::DropAuthority { generation, force })).await?;
        Ok(Response::new(pb::DropAuthorityReply {}))
    }

    async fn rotate_authority(&self, request: Request<pb::RotateAuthorityRequest>) -> Reply<pb::RotateAuthorityReply> {
        let call = &Call::of(&request)?;
        let newest =
            self.mdm.read_local(|state| state.auth().trusted_cas().next_back().map_or(0, |newest| newest.generation.0));
        let generation = newest.saturating_add(1);
        // After a restore from a metadata backup there is no old CA key that could cross-sign the new CA.
        let signer = match self.mdm.signer() {
            Ok(signer) => signer.successor(self.mdm.cluster(), generation),
            Err(_) => Signer::self_signed(self.mdm.cluster(), generation),
        };
        let signer = signer.map_err(|error| signing_error(&error))?;
        let certificate = signer.certificate().to_owned();
        let between = signer.cross_certificate().to_owned();
        let body = Body::MakeAuthority(proto::MakeAuthority { certificate, key: signer.key(), generation, between });
        call.propose_once(request.into_inner().request, body).await?;
        Ok(Response::new(pb::RotateAuthorityReply { generation }))
    }

    async fn encrypt(&self, request: Request<pb::EncryptRequest>) -> Reply<pb::EncryptReply> {
        let call = &Call::of(&request)?;
        self.request_migration(call, request).await.map(Response::new)
    }

    async fn follow(&self, request: Request<pb::FollowRequest>) -> Reply<pb::FollowReply> {
        let call = &Call::of(&request)?;
        self.poll_migration(call, request).map(Response::new)
    }
}

impl JoiningService {
    pub(in crate::api) fn new(mdm: &Mdm) -> Self {
        Self { mdm: mdm.clone(), migration: Arc::default() }
    }

    pub(super) fn token_reply(&self, secret: Bearer) -> Result<pb::CreateJoinTokenReply, Status> {
        // The join token must carry the fingerprint of a CA in the chain that the MDMs present, which may be older than
        // the signing CA.
        let presented = self.mdm.group().tls().issuer_fingerprints();
        let ca_fingerprint = self.mdm.read_local(|state| {
            let mut candidate = state.auth().trusted_cas().filter_map(|ca| fingerprint(&ca.certificate));
            candidate
                .find(|candidate| presented.contains(candidate))
                .or_else(|| fingerprint(&state.auth().trusted_cas().next_back()?.certificate))
        });
        let ca_fingerprint = ca_fingerprint.ok_or_else(error::unexpected_result)?;
        let id = secret.id();
        let token = JoinToken { secret, ca_fingerprint }.to_string();
        Ok(pb::CreateJoinTokenReply { token, id, mdm: self.member_addresses() })
    }

    /// Issues a certificate for the requested `hosts`, the process's registered hosts and the caller's `address`.
    pub(in crate::api) fn issue_certificates(
        &self,
        signer: &Signer,
        key: &PublicKey,
        member: ProcessIdentity,
        mut hosts: Vec<String>,
        address: Option<IpAddr>,
    ) -> Result<pb::Certificates, Status> {
        hosts.extend(self.mdm.read_local(|state| state.auth().registered_hosts(member)));
        if member.role == ProcessRole::Mgmt {
            // Add the loopback names to a web console's certificate: it listens there by default, and a reverse proxy
            // reaches it there.
            hosts.extend(["localhost", "127.0.0.1"].map(str::to_owned));
        }
        hosts.extend(address.map(|address| address.to_string()));
        let chain = signer.sign(key, member, &hosts, now()).map_err(|error| signing_error(&error))?;
        let valid_ms = u64::try_from(CERTIFICATE_VALIDITY.whole_milliseconds()).unwrap_or_default();
        Ok(pb::Certificates { chain, authorities: self.mdm.trusted_cas(), valid_ms })
    }

    /// Returns an id for a joining MDM that no current or removed MDM has had.
    fn unused_mdm_id(&self) -> u64 {
        let recorded = self.mdm.read_local(|state| state.mdm_stores().keys().next_back().copied());
        let member = self.mdm.group().status().members.keys().next_back().copied();
        recorded.max(member).map_or(0, |id| id.get()) + 1
    }

    /// Returns the API addresses of all MDMs, this one first.
    fn member_addresses(&self) -> Vec<String> {
        let group = self.mdm.group().status();
        let mut members: Vec<_> = group.members.iter().collect();
        members.sort_by_key(|(id, _)| (**id != group.id, **id));
        members.into_iter().map(|(_, node)| node.api_address.clone()).collect()
    }
}

impl Mdm {
    pub(crate) fn signer(&self) -> Result<Signer, Status> {
        let signs = |state: &State| {
            let (newest, key) = state.auth().signing_ca()?;
            let older = state
                .auth()
                .trusted_cas()
                .rev()
                .skip(1)
                .flat_map(|ca| [ca.certificate.as_str(), ca.cross_signed.as_str()]);
            Some((newest.clone(), key.key.clone(), older.collect::<String>()))
        };
        let Some((newest, key, older)) = self.read_local(signs) else {
            let what = "the cluster has no CA key to sign certificates with (backups do not include it); create a CA \
                 with `pflex cluster authority rotate`";
            return Err(grpc_error_status::status(Reason::Precondition, what));
        };
        let certificates = [newest.certificate.as_str(), newest.cross_signed.as_str(), older.as_str()];
        Signer::load(self.cluster(), newest.generation.0, certificates, &key).map_err(|error| signing_error(&error))
    }

    /// Returns the concatenated certificates of all trusted CAs.
    pub(crate) fn trusted_cas(&self) -> String {
        self.read_local(|state| state.auth().trusted_cas().map(|ca| ca.certificate.as_str()).collect())
    }
}

/// Returns the project that a new join token is for. Refuses the name of an active client, unless that is to be
/// replaced.
fn project_of_token(state: &State, own: &str, request: &pb::CreateJoinTokenRequest) -> Result<String, Status> {
    let holder = state.sdc_by_name(&request.name).filter(|_| request.kind() == ComponentKind::Sdc);
    let replaced = holder.filter(|_| request.replace).map(|holder| holder.project.clone());
    let candidates = [request.project.clone(), own.to_owned(), replaced.unwrap_or_default()];
    let project = candidates.into_iter().find(|project| !project.is_empty()).unwrap_or_default();
    // The state machine refuses a client of another project in any case.
    let is_held = |holder: &Sdc| holder.project == project && state.nodes().active_client_since(&holder.name).is_some();
    if !request.replace && holder.is_some_and(is_held) { Err(name_is_held(&request.name)) } else { Ok(project) }
}

fn name_is_held(name: &str) -> Status {
    let what = format!(
        "client {name} is active, and a host that joins under its name would take its volumes; choose another name, or \
         create the join token with --replace"
    );
    grpc_error_status::status(Reason::AlreadyExists, what)
}

/// Fails if a server runs an older build, which cannot read the role in a web console's certificate and would accept
/// the console as a server. That role came in the same release as snapshot layers.
fn check_console_support(state: &State) -> Result<(), Status> {
    // The support of a server that registered while an MDM was down is not recorded, so its release decides.
    let is_older = |it: &Registration| {
        !it.supports_layers && command_version_of(&it.version).is_some_and(|version| version < SNAPSHOTS_VERSION)
    };
    let older = state.all_sds().find(|sds| sds.registration.as_ref().is_some_and(is_older));
    older.map_or(Ok(()), |sds| {
        let what = format!(
            "server {} runs an older release that does not support console certificates; upgrade it first",
            sds.name
        );
        Err(grpc_error_status::status(Reason::Precondition, what))
    })
}

/// Explains why a removed component's certificate is refused, and the remedy.
pub(crate) fn removed_message(member: &ProcessIdentity) -> String {
    format!(
        "{} #{} was removed from the cluster; to bring it back, use a join token from `pflex cluster \
             join-token create`",
        member.role, member.id
    )
}

fn now() -> OffsetDateTime {
    let seconds = i64::try_from(wall_ms() / 1_000).unwrap_or_default();
    OffsetDateTime::from_unix_timestamp(seconds).unwrap_or(OffsetDateTime::UNIX_EPOCH)
}

/// Converts a certificate signing error to a gRPC status. The message contains no key material.
fn signing_error(error: &rcgen::Error) -> Status {
    grpc_error_status::status(Reason::Internal, format!("the cluster CA cannot sign the certificate: {error}"))
}

pub(crate) const fn process_role(kind: ComponentKind) -> Option<ProcessRole> {
    match kind {
        ComponentKind::Mdm => Some(ProcessRole::Mdm),
        ComponentKind::Sds => Some(ProcessRole::Sds),
        ComponentKind::Sdc => Some(ProcessRole::Sdc),
        ComponentKind::Mgmt => Some(ProcessRole::Mgmt),
        ComponentKind::Unspecified => None,
    }
}
