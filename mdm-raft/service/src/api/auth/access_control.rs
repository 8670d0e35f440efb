//! Authenticates and authorizes each request, by the rule of its method (`pflex_proto::auth::rules`).
//!
//! An open cluster (one that requires no authentication) treats every caller as an administrator. A closed cluster
//! authenticates a caller by a bearer token in the request metadata, by a certificate from the cluster CA, or as the
//! local user who runs this MDM. A token also applies in an open cluster: the caller is limited to the token's role.

use pflex_common::{
    certificate::{ProcessIdentity, ProcessRole},
    net::Peer,
};
use pflex_mdm_core::state::{
    AuthenticatedCaller, BearerRejection, State,
    model::{CredentialId, Entity, TokenHash},
};
use pflex_proto::{
    auth::{
        bearer::{AUTHORIZATION, Bearer},
        roles::Role,
        rules::{RequiredAccess, Rule},
    },
    grpc_error_status::{self, Reason},
    ids::MdmId,
    pb::EntityKind,
};
use tonic::{
    Status,
    codegen::http::{Extensions, HeaderMap},
};

use super::{
    caller::{Caller, CallerIdentity},
    users::is_past,
};
use crate::api::{Mdm, recovery::rollback_detection::RollbackDetector, tls::joining::removed_message};

/// Decides whether a request reaches its service.
#[derive(Clone)]
pub(crate) struct Admission {
    pub(in crate::api) mdm: Mdm,
    pub(in crate::api) rollback: RollbackDetector,
}

impl Admission {
    pub(in crate::api) fn new(mdm: &Mdm, rollback: &RollbackDetector) -> Self {
        Self { mdm: mdm.clone(), rollback: rollback.clone() }
    }

    /// Authenticates the caller and checks that it may call the method at `path`.
    pub(in crate::api) fn admit(
        &self,
        path: &str,
        headers: &HeaderMap,
        extensions: &Extensions,
    ) -> Result<Caller, Status> {
        // An unknown method passes here; its service rejects it with the standard gRPC error.
        let rule = Rule::of(path);
        let access = rule.access;
        let peer = extensions.get::<Peer>();
        let address = format_peer_address(peer);
        if peer.is_some_and(Peer::is_forbidden_plaintext) {
            let what = "this cluster requires TLS from other hosts; join a process with a token from `pflex cluster \
                 join-token create`, or for the command line set PFLEX_TLS to a directory with the CA certificate";
            return Err(self.mdm.audit_denial(&address, grpc_error_status::status(Reason::NotAllowed, what)));
        }
        let identity = match headers.get(AUTHORIZATION) {
            Some(value) => match self.authenticate_bearer(value.to_str().unwrap_or_default()) {
                Ok(authenticated) => CallerIdentity::Bearer(authenticated),
                // A caller with an expired token must still be able to log in again.
                Err(_) if access == RequiredAccess::Public => CallerIdentity::Unauthenticated,
                Err(refusal) => return Err(self.mdm.audit_denial(&address, refusal)),
            },
            // Even a cluster without authentication does not automatically readmit an MDM that an administrator
            // removed.
            None if self
                .mdm
                .read_local(|state| !state.auth().requires_authentication() && !was_removed(state, peer)) =>
            {
                CallerIdentity::OpenAccess
            }
            None => match peer.and_then(Peer::identity) {
                Some(member) => match self.identify_process(member, path) {
                    Some(process) => process,
                    None if rule.crosses_generations => CallerIdentity::Unauthenticated,
                    // The certificate may belong to a process that has only just joined, so only a caught-up leader may
                    // reject it as unknown.
                    None if self.mdm.require_caught_up_leader().is_err() => return Err(self.mdm.not_leader()),
                    None => CallerIdentity::Unauthenticated,
                },
                None if peer.is_some_and(Peer::is_cluster_process) => CallerIdentity::Host,
                None => CallerIdentity::Unauthenticated,
            },
        };
        let caller = Caller { identity, address };
        let method = || path.rsplit("pflex.v1.").next().unwrap_or_default().replace('/', ".");
        let access = match caller.project() {
            "" => access,
            project => rule.in_project.ok_or_else(|| {
                let identity = caller.name(String::new());
                let what =
                    format!("{} is for the whole cluster; {identity} is confined to project {project}", method());
                self.mdm.audit_denial(&identity, grpc_error_status::status(Reason::NotAllowed, what))
            })?,
        };
        match (access, caller.role()) {
            (RequiredAccess::Public, _) => Ok(caller),
            (
                RequiredAccess::Component | RequiredAccess::Server | RequiredAccess::Client | RequiredAccess::Console,
                Some(_),
            ) if caller.is_process(access) => Ok(caller),
            (RequiredAccess::Role(needed), Some(role)) if role >= needed => Ok(caller),
            // The cluster is being restored and does not know this certificate yet. Return a retryable error: a final
            // one would stop the caller, and a server's copy of the metadata (its catalog) may still restore the
            // registration.
            (_, None) if peer.and_then(Peer::identity).is_some() && self.mdm.read_local(State::is_recovering) => {
                let what = "the restored cluster does not know this certificate yet; it is waiting for its servers";
                Err(grpc_error_status::status(Reason::Precondition, what))
            }
            (_, None) => {
                let what = "authentication required: log in with `pflex login`, set PFLEX_TOKEN to an API key, or run \
                     the command on an MDM's host as the user who runs that MDM";
                let what = match peer.and_then(Peer::identity) {
                    Some(member) => format!("the certificate is revoked: {}", removed_message(member)),
                    None => what.to_owned(),
                };
                Err(self.mdm.audit_denial(&caller.address, grpc_error_status::status(Reason::NotLoggedIn, what)))
            }
            (access, Some(role)) => {
                let needed = match access {
                    RequiredAccess::Role(needed) => format!("the {} role", needed.label()),
                    RequiredAccess::Component | RequiredAccess::Public => "a cluster process".to_owned(),
                    RequiredAccess::Server => "a server (SDS) of the cluster".to_owned(),
                    RequiredAccess::Client => "a client (SDC) of the cluster".to_owned(),
                    RequiredAccess::Console => "a console of the cluster".to_owned(),
                };
                let method = method();
                let identity = caller.name(String::new());
                let what = match &caller.identity {
                    CallerIdentity::Process { name, .. } => {
                        format!("{method} requires {needed}; the certificate belongs to {name}")
                    }
                    _ => format!("{method} requires {needed}; {identity} has the {} role", role.label()),
                };
                Err(self.mdm.audit_denial(&identity, grpc_error_status::status(Reason::NotAllowed, what)))
            }
        }
    }

    /// Resolves a certificate's identity to a component. Returns `None` if the component was removed, which revokes the
    /// certificate.
    fn identify_process(&self, member: &ProcessIdentity, path: &str) -> Option<CallerIdentity> {
        // After a restore, a server that was added after the backup may only send its copy of the metadata, its catalog
        // (safety rule S19).
        let newer_server = |state: &State| {
            state.recovery().name_of_newer_server(member).filter(|_| path.ends_with("Recovery/ReportCatalog"))
        };
        let name = self
            .mdm
            .read_local(|state| state.auth().process_name(member.role, member.id).or_else(|| newer_server(state)))?;
        let is_member = || self.mdm.group().status().members.contains_key(&MdmId(member.id));
        let role = match member.role {
            // An MDM that joined with a join token has the admin role only for `AddNode` until it is a Raft member.
            ProcessRole::Mdm if path.ends_with("Cluster/AddNode") || is_member() => Role::Admin,
            ProcessRole::Mdm | ProcessRole::Sds | ProcessRole::Sdc | ProcessRole::Mgmt => Role::Monitor,
        };
        // A project's operator can obtain a client's certificate, so that must not open the methods for users.
        let rule = Rule::of(path);
        let is_confined =
            member.role == ProcessRole::Sdc && matches!(rule.access, RequiredAccess::Role(_)) && !rule.is_for_clients;
        let owner =
            |state: &State| state.projects().owner_of(Entity { kind: EntityKind::Sdc, id: member.id }).to_owned();
        let project = if is_confined { self.mdm.read_local(owner) } else { String::new() };
        Some(CallerIdentity::Process { member: *member, name: format!("{} {name}", member.role), role, project })
    }

    fn authenticate_bearer(&self, header: &str) -> Result<AuthenticatedCaller, Status> {
        let unauthenticated = |what: &str| grpc_error_status::status(Reason::NotLoggedIn, what);
        let bearer = Bearer::from_header(header).map_err(|error| unauthenticated(&error.to_string()))?;
        let id = CredentialId(bearer.id());
        let hash = TokenHash(bearer.hash());
        let now = self.mdm.log_time();
        match self.mdm.read_local(|state| state.auth().authenticate(id, hash, now)) {
            Ok(authenticated) if !self.mdm.has_expired_by_wall_clock(&bearer) => Ok(authenticated),
            // Only the leader may reject a bearer token as expired, because the leader's wall clock dated it.
            Ok(_) if self.mdm.require_leader().is_err() => Err(self.mdm.not_leader()),
            Ok(_) => Err(unauthenticated(credential_error_text(BearerRejection::Expired))),
            // This MDM may not have applied the login yet, so only a caught-up leader may reject a bearer token as
            // unknown.
            Err(BearerRejection::Unknown) if self.mdm.require_caught_up_leader().is_err() => Err(self.mdm.not_leader()),
            Err(rejection) => Err(unauthenticated(credential_error_text(rejection))),
        }
    }
}

impl Mdm {
    /// Returns whether the bearer token has expired by the wall clock. The caller must have verified its hash.
    pub(in crate::api) fn has_expired_by_wall_clock(&self, bearer: &Bearer) -> bool {
        is_past(
            self.read_local(|state| {
                state.auth().credential_wall_expiry(CredentialId(bearer.id()), bearer.lifetime_ms())
            }),
        )
    }

    /// Records, for the audit log, a connection that was refused before its first request.
    pub(crate) fn audit_denied_connection(&self, peer: &Peer, why: &str) {
        self.denied_requests().record(&format_peer_address(Some(peer)), why);
    }
}

/// Whether the caller's certificate is of an MDM that was removed.
fn was_removed(state: &State, peer: Option<&Peer>) -> bool {
    let member = peer.and_then(Peer::identity).filter(|member| member.role == ProcessRole::Mdm);
    member.is_some_and(|member| state.auth().is_removed_mdm(MdmId(member.id)))
}

fn format_peer_address(peer: Option<&Peer>) -> String {
    peer.and_then(Peer::address).map_or_else(|| "nowhere".to_owned(), |address| address.to_string())
}

pub(crate) const fn credential_error_text(rejection: BearerRejection) -> &'static str {
    match rejection {
        BearerRejection::Unknown => "this token is unknown or was revoked; log in again, or use a valid API key",
        BearerRejection::Expired => "this token has expired; log in again, or use a valid API key",
        BearerRejection::Disabled => {
            "the token's user is disabled; an admin must enable the user before their logins and API keys work again"
        }
    }
}
