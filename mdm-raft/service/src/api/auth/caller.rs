//! Who has sent a request, and what follows from that.

use pflex_common::certificate::{ProcessIdentity, ProcessRole};
use pflex_mdm_core::state::{
    AuthenticatedCaller, Scope,
    model::{CredentialId, UserId},
};
use pflex_proto::{
    auth::{roles::Role, rules::RequiredAccess},
    grpc_error_status::{self, Reason},
};
use tonic::Status;

use crate::api::shares::{Holder, HolderClass};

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
    /// This MDM, in its own work.
    pub(crate) const THIS_MDM: Self = Self { identity: CallerIdentity::Host, address: String::new() };

    /// Returns what the caller sees.
    pub(crate) fn scope(&self) -> Scope {
        #[cfg(feature = "planted-bugs")]
        if pflex_mdm_core::planted_bugs::shows_all_projects() {
            return Scope::Cluster;
        }
        match self.project() {
            "" => Scope::Cluster,
            project => Scope::Project(project.to_owned()),
        }
    }

    /// Returns the project that the caller is confined to; empty if it is not.
    pub(crate) fn project(&self) -> &str {
        match &self.identity {
            CallerIdentity::Bearer(AuthenticatedCaller { project, .. }) | CallerIdentity::Process { project, .. } => {
                project
            }
            CallerIdentity::OpenAccess | CallerIdentity::Host | CallerIdentity::Unauthenticated => "",
        }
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
    pub(super) fn is_process(&self, access: RequiredAccess) -> bool {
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
