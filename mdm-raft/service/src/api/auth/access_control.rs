//! Authenticates and authorizes each request, using the table in `pflex_proto::auth::roles`.
//!
//! An open cluster (one that requires no authentication) treats every caller as an administrator. A closed cluster
//! authenticates a caller by a bearer token in the request metadata, by a certificate from the cluster CA, or as the
//! local user who runs this MDM. A token also applies in an open cluster: the caller is limited to the token's role.

use pflex_common::{
    certificate::{ProcessIdentity, ProcessRole},
    net::Peer,
};
use pflex_mdm_core::{
    planner::sessions::CLOSING_SEQUENCE,
    state::{
        AuthenticatedCaller, BearerRejection, Scope, State,
        model::{CredentialId, Entity, TokenHash, UserId},
    },
};
use pflex_proto::{
    auth::{
        bearer::{AUTHORIZATION, Bearer},
        project_methods,
        roles::{self, RequiredAccess, Role},
    },
    grpc_error_status::{self, Reason},
    ids::MdmId,
    pb::{EntityKind, RequestId},
};
use tonic::{
    Status,
    codegen::http::{Extensions, HeaderMap},
};

use super::users::is_past;
use crate::api::{
    Api,
    recovery::generation::ACROSS_GENERATIONS,
    shares::{Holder, HolderClass},
    tls::joining::removed_message,
};

tokio::task_local! {
    /// The caller of the current request.
    static CALLER: Caller;
}

/// The methods for users that a client calls for its own work.
const NEEDED_BY_CLIENTS: [&str; 3] =
    ["/pflex.v1.Sessions/OpenClient", "/pflex.v1.Discovery/Topology", "/pflex.v1.Map/Watch"];

/// The sender of a request to the MDM's API.
#[derive(Clone, Debug)]
pub(crate) struct Caller {
    pub(crate) identity: CallerIdentity,
    /// The API caller's network address, for the audit log.
    pub(crate) address: String,
}

/// How a caller of the MDM's API was authenticated.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum CallerIdentity {
    /// Any caller of a cluster that requires no authentication; treated as an administrator.
    OpenAccess,
    /// Root or the user who runs this MDM, on this host; or a process with a CA-signed certificate that names no
    /// component.
    Host,
    /// A cluster component identified by its certificate. It may call the methods meant for its kind.
    Process {
        /// The cluster component that the API caller's TLS certificate names.
        member: ProcessIdentity,
        /// The name under which the calling cluster component appears in the audit log.
        name: String,
        /// The user role (such as monitor) that the component has, in addition to the API methods meant for its kind.
        role: Role,
        /// The project that this request of a client is confined to; empty if it is not.
        project: String,
    },
    /// An API caller that is authenticated by the bearer token of a login or an API key.
    Bearer(AuthenticatedCaller),
    /// Unauthenticated; may call only methods that need no authentication, such as login and join.
    Unauthenticated,
}

impl Caller {
    /// Returns the caller of the current request. Outside a request, the caller is this MDM itself.
    pub(crate) fn current() -> Self {
        CALLER
            .try_with(Clone::clone)
            .unwrap_or_else(|_| Self { identity: CallerIdentity::Host, address: String::new() })
    }

    /// Returns the project that the current request is confined to; empty if it is not.
    pub(crate) fn project() -> String {
        CALLER.try_with(|caller| caller.own_project().to_owned()).unwrap_or_default()
    }

    /// Returns what the caller of the current request sees.
    pub(crate) fn sight() -> Scope {
        #[cfg(feature = "planted-bugs")]
        if pflex_mdm_core::planted_bugs::shows_all_projects() {
            return Scope::default();
        }
        Scope(Self::project())
    }

    fn own_project(&self) -> &str {
        match &self.identity {
            CallerIdentity::Bearer(AuthenticatedCaller { project, .. }) | CallerIdentity::Process { project, .. } => {
                project
            }
            CallerIdentity::OpenAccess | CallerIdentity::Host | CallerIdentity::Unauthenticated => "",
        }
    }

    /// Returns who is charged for the current request; `None` outside a request.
    pub(crate) fn current_holder() -> Option<Holder> {
        CALLER.try_with(Self::holder).ok().flatten()
    }

    /// Returns who is charged for this caller's use of bounded tables; `None` if it has no share.
    pub(crate) fn holder(&self) -> Option<Holder> {
        let (name, class) = match &self.identity {
            CallerIdentity::OpenAccess | CallerIdentity::Host => return None,
            CallerIdentity::Unauthenticated => return Some(Holder::address(&self.address)),
            CallerIdentity::Process { name, .. } => (name.clone(), HolderClass::Reserved),
            CallerIdentity::Bearer(AuthenticatedCaller { name, key, role, .. }) => (
                key.as_ref().map_or_else(|| format!("user {name}"), |key| format!("key {key}")),
                if *role == Role::Admin { HolderClass::Reserved } else { HolderClass::Ordinary },
            ),
        };
        Some(Holder { name: name.into(), class })
    }

    /// Runs the API handler `request` with `self` as its task-local caller.
    pub(crate) async fn scope<T>(self, request: impl Future<Output = T>) -> T {
        CALLER.scope(self, request).await
    }

    /// Returns the caller's role, or `None` if the caller is unauthenticated.
    pub(crate) const fn role(&self) -> Option<Role> {
        match &self.identity {
            CallerIdentity::OpenAccess | CallerIdentity::Host => Some(Role::Admin),
            CallerIdentity::Process { role, .. } => Some(*role),
            CallerIdentity::Bearer(authenticated) => Some(authenticated.role),
            CallerIdentity::Unauthenticated => None,
        }
    }

    /// Returns whether the caller is the kind of component that `access` requires. Without an identity in a certificate
    /// the kind is unknown, so a trusted host or any caller of an open cluster passes.
    fn is_process(&self, access: RequiredAccess) -> bool {
        match (&self.identity, access) {
            (CallerIdentity::Bearer(_) | CallerIdentity::Unauthenticated, _) => false,
            (CallerIdentity::Process { member, .. }, RequiredAccess::Server) => member.role == ProcessRole::Sds,
            (CallerIdentity::Process { member, .. }, RequiredAccess::Client) => member.role == ProcessRole::Sdc,
            (CallerIdentity::Process { member, .. }, RequiredAccess::Console) => {
                matches!(member.role, ProcessRole::Mgmt | ProcessRole::Mdm)
            }
            (CallerIdentity::OpenAccess | CallerIdentity::Host | CallerIdentity::Process { .. }, _) => true,
        }
    }

    /// Returns the logged-in user, or `None` if the caller is not authenticated as a user.
    pub(crate) fn user(&self) -> Option<UserId> {
        match &self.identity {
            CallerIdentity::Bearer(authenticated) => authenticated.user,
            CallerIdentity::OpenAccess
            | CallerIdentity::Host
            | CallerIdentity::Process { .. }
            | CallerIdentity::Unauthenticated => None,
        }
    }

    /// Returns the user who will own the logins and API keys that this caller creates. `None` means the cluster owner,
    /// who has full rights, so a caller with neither a user nor the admin role is refused.
    pub(crate) fn credential_owner(&self) -> Result<Option<UserId>, Status> {
        match self.user() {
            None if self.role() != Some(Role::Admin) => Err(grpc_error_status::status(
                Reason::NotAllowed,
                "a process certificate cannot create logins or API keys; log in as a user, or use the admin role",
            )),
            user => Ok(user),
        }
    }

    /// Returns the credential of the caller's bearer token, if one was presented.
    pub(crate) const fn credential(&self) -> Option<CredentialId> {
        match &self.identity {
            CallerIdentity::Bearer(authenticated) => Some(authenticated.credential),
            _ => None,
        }
    }

    /// Returns the caller's name for the audit log. `claimed` is the caller's unverified description of itself.
    pub(crate) fn name(&self, claimed: String) -> String {
        match &self.identity {
            CallerIdentity::Bearer(authenticated) if claimed.is_empty() => {
                format!("{} from {}", authenticated.name, self.address)
            }
            CallerIdentity::Bearer(authenticated) => {
                format!("{} from {} ({claimed})", authenticated.name, self.address)
            }
            CallerIdentity::Process { name, .. } if claimed.is_empty() => format!("{name} from {}", self.address),
            CallerIdentity::OpenAccess
            | CallerIdentity::Host
            | CallerIdentity::Process { .. }
            | CallerIdentity::Unauthenticated => claimed,
        }
    }
}

impl Api {
    /// Authenticates the caller and checks that it may call the method at `path`.
    pub(in crate::api) fn admit(
        &self,
        path: &str,
        headers: &HeaderMap,
        extensions: &Extensions,
    ) -> Result<Caller, Status> {
        // An unknown method passes here; its service rejects it with the standard gRPC error.
        let access = roles::required_access(path).unwrap_or(RequiredAccess::Public);
        let peer = extensions.get::<Peer>();
        let address = format_peer_address(peer);
        if peer.is_some_and(Peer::is_forbidden_plaintext) {
            let what = "this cluster requires TLS from other hosts; join a process with a token from `pflex cluster \
                 join-token create`, or for the command line set PFLEX_TLS to a directory with the CA certificate";
            return Err(self.audit_denial(&address, grpc_error_status::status(Reason::NotAllowed, what)));
        }
        let identity = match headers.get(AUTHORIZATION) {
            Some(value) => match self.authenticate_bearer(value.to_str().unwrap_or_default()) {
                Ok(authenticated) => CallerIdentity::Bearer(authenticated),
                // A caller with an expired token must still be able to log in again.
                Err(_) if access == RequiredAccess::Public => CallerIdentity::Unauthenticated,
                Err(refusal) => return Err(self.audit_denial(&address, refusal)),
            },
            // Even a cluster without authentication does not automatically readmit an MDM that an administrator
            // removed.
            None if self.read_local(|state| !state.auth().requires_authentication() && !was_removed(state, peer)) => {
                CallerIdentity::OpenAccess
            }
            None => match peer.and_then(Peer::identity) {
                Some(member) => match self.identify_process(member, path) {
                    Some(process) => process,
                    None if ACROSS_GENERATIONS.contains(&path) => CallerIdentity::Unauthenticated,
                    // The certificate may belong to a process that has only just joined, so only a caught-up leader may
                    // reject it as unknown.
                    None if self.require_caught_up_leader().is_err() => return Err(self.not_leader()),
                    None => CallerIdentity::Unauthenticated,
                },
                None if peer.is_some_and(Peer::is_cluster_process) => CallerIdentity::Host,
                None => CallerIdentity::Unauthenticated,
            },
        };
        let caller = Caller { identity, address };
        let method = || path.rsplit("pflex.v1.").next().unwrap_or_default().replace('/', ".");
        let access = match caller.own_project() {
            "" => access,
            project => project_methods::required_in_project(path).ok_or_else(|| {
                let identity = caller.name(String::new());
                let what =
                    format!("{} is for the whole cluster; {identity} is confined to project {project}", method());
                self.audit_denial(&identity, grpc_error_status::status(Reason::NotAllowed, what))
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
            (_, None) if peer.and_then(Peer::identity).is_some() && self.read_local(State::is_recovering) => {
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
                Err(self.audit_denial(&caller.address, grpc_error_status::status(Reason::NotLoggedIn, what)))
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
                Err(self.audit_denial(&identity, grpc_error_status::status(Reason::NotAllowed, what)))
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
        let name =
            self.read_local(|state| state.auth().process_name(member.role, member.id).or_else(|| newer_server(state)))?;
        let is_member = || self.group().status().members.contains_key(&MdmId(member.id));
        let role = match member.role {
            // An MDM that joined with a join token has the admin role only for `AddNode` until it is a Raft member.
            ProcessRole::Mdm if path.ends_with("Cluster/AddNode") || is_member() => Role::Admin,
            ProcessRole::Mdm | ProcessRole::Sds | ProcessRole::Sdc | ProcessRole::Mgmt => Role::Monitor,
        };
        // A project's operator can obtain a client's certificate, so that must not open the methods for users.
        let is_confined = member.role == ProcessRole::Sdc
            && matches!(roles::required_access(path), Some(RequiredAccess::Role(_)))
            && !NEEDED_BY_CLIENTS.contains(&path);
        let owner =
            |state: &State| state.projects().owner_of(Entity { kind: EntityKind::Sdc, id: member.id }).to_owned();
        let project = if is_confined { self.read_local(owner) } else { String::new() };
        Some(CallerIdentity::Process { member: *member, name: format!("{} {name}", member.role), role, project })
    }

    fn authenticate_bearer(&self, header: &str) -> Result<AuthenticatedCaller, Status> {
        let unauthenticated = |what: &str| grpc_error_status::status(Reason::NotLoggedIn, what);
        let bearer = Bearer::from_header(header).map_err(|error| unauthenticated(&error.to_string()))?;
        let id = CredentialId(bearer.id());
        let hash = TokenHash(bearer.hash());
        let now = self.log_time();
        match self.read_local(|state| state.auth().authenticate(id, hash, now)) {
            Ok(authenticated) if !self.has_expired_by_wall_clock(&bearer) => Ok(authenticated),
            // Only the leader may reject a bearer token as expired, because the leader's wall clock dated it.
            Ok(_) if self.require_leader().is_err() => Err(self.not_leader()),
            Ok(_) => Err(unauthenticated(credential_error_text(BearerRejection::Expired))),
            // This MDM may not have applied the login yet, so only a caught-up leader may reject a bearer token as
            // unknown.
            Err(BearerRejection::Unknown) if self.require_caught_up_leader().is_err() => Err(self.not_leader()),
            Err(rejection) => Err(unauthenticated(credential_error_text(rejection))),
        }
    }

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
        self.auth().denied_requests.record(&format_peer_address(Some(peer)), why);
    }

    /// Records an authentication or authorization failure for the audit log, and returns `refusal` unchanged.
    pub(in crate::api) fn audit_denial(&self, who: &str, refusal: Status) -> Status {
        if matches!(grpc_error_status::reason(&refusal), Some(Reason::NotLoggedIn | Reason::NotAllowed)) {
            self.auth().denied_requests.record(who, refusal.message());
        }
        refusal
    }

    /// Refuses a request in another user's exactly-once session, which would be audited under that user's name.
    pub(in crate::api) fn check_session_owner(&self, request: Option<RequestId>) -> Result<(), Status> {
        let Some(id) = request.filter(|id| id.client_id != 0) else { return Ok(()) };
        if id.sequence == CLOSING_SEQUENCE.get() {
            return Err(grpc_error_status::status(Reason::Invalid, "the highest request sequence number is reserved"));
        }
        let caller = Caller::current();
        let is_foreign = |state: &State| {
            state.auth().is_session_of_another(id.client_id.into(), caller.user(), caller.own_project())
        };
        if !self.read_local(is_foreign) {
            return Ok(());
        }
        let what = format!(
            "client API session {} belongs to another user; open your own with Sessions.OpenClient",
            id.client_id
        );
        Err(self.audit_denial(&caller.name(String::new()), grpc_error_status::status(Reason::NotAllowed, what)))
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
