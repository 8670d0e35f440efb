//! Authenticates and authorizes each request, using the table in `pflex_proto::roles`.
//!
//! An open cluster treats every caller as an administrator. A closed cluster authenticates a caller by a token in the
//! request metadata, by a certificate from the cluster CA, or as the local user who runs this MDM. A token also applies
//! in an open cluster: the caller is limited to the token's role.

use pflex_common::{
    certificate::{Member, Part},
    net::Peer,
};
use pflex_proto::{
    bearer::{AUTHORIZATION, Bearer},
    ids::MdmId,
    pb::RequestId,
    roles::{self, Need, Role},
    status::{self, Reason},
};
use tonic::{
    Status,
    codegen::http::{Extensions, HeaderMap},
};

use super::{Api, joining::removed, users::is_past};
use crate::state::{
    BearerFlaw, Known, State,
    model::{CredentialId, TokenHash, UserId},
};

tokio::task_local! {
    /// The caller of the current request.
    static CALLER: Caller;
}

/// The sender of a request.
#[derive(Clone, Debug)]
pub(super) struct Caller {
    pub(super) who: Who,
    /// The caller's address, for the audit log.
    pub(super) from: String,
}

/// How a caller was authenticated.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Who {
    /// Any caller of an open cluster; treated as an administrator.
    Anybody,
    /// Root or the user who runs this MDM, on this host; or a process with a CA-signed certificate that names no
    /// component.
    Host,
    /// A cluster component identified by its certificate. It may call the methods meant for its kind.
    Process {
        /// The identity in the certificate.
        member: Member,
        /// The component's name in the audit log.
        name: String,
        /// The role granted in addition to the component's own methods.
        role: Role,
    },
    /// Authenticated by a bearer token.
    Known(Known),
    /// Unauthenticated; may call only methods that need no authentication, such as login and join.
    Stranger,
}

impl Caller {
    /// Returns the caller of the current request. Outside a request, the caller is this MDM itself.
    pub(super) fn of_request() -> Self {
        CALLER.try_with(Clone::clone).unwrap_or_else(|_| Self { who: Who::Host, from: String::new() })
    }

    /// Runs `request` with `self` as its caller.
    pub(super) async fn scope<T>(self, request: impl Future<Output = T>) -> T {
        CALLER.scope(self, request).await
    }

    /// Returns the caller's role, or `None` if the caller is unauthenticated.
    pub(super) const fn role(&self) -> Option<Role> {
        match &self.who {
            Who::Anybody | Who::Host => Some(Role::Admin),
            Who::Process { role, .. } => Some(*role),
            Who::Known(known) => Some(known.role),
            Who::Stranger => None,
        }
    }

    /// Returns whether the caller is the kind of component that `need` requires. Without an identity in a certificate
    /// the kind is unknown, so a trusted host or any caller of an open cluster passes.
    fn is_process(&self, need: Need) -> bool {
        match (&self.who, need) {
            (Who::Known(_) | Who::Stranger, _) => false,
            (Who::Process { member, .. }, Need::Server) => member.part == Part::Sds,
            (Who::Process { member, .. }, Need::Client) => member.part == Part::Sdc,
            (Who::Anybody | Who::Host | Who::Process { .. }, _) => true,
        }
    }

    /// Returns the logged-in user, or `None` if the caller is not authenticated as a user.
    pub(super) fn user(&self) -> Option<UserId> {
        match &self.who {
            Who::Known(known) => known.user,
            Who::Anybody | Who::Host | Who::Process { .. } | Who::Stranger => None,
        }
    }

    /// Returns the user who will own the logins and API keys that this caller creates. `None` means the cluster owner,
    /// who has full rights, so a caller with neither a user nor the admin role is refused.
    pub(super) fn makes_for(&self) -> Result<Option<UserId>, Status> {
        match self.user() {
            None if self.role() != Some(Role::Admin) => Err(status::status(
                Reason::NotAllowed,
                "a process certificate cannot create logins or API keys; log in as a user, or use the admin role",
            )),
            user => Ok(user),
        }
    }

    /// Returns the credential of the caller's bearer token, if one was presented.
    pub(super) const fn credential(&self) -> Option<CredentialId> {
        match &self.who {
            Who::Known(known) => Some(known.credential),
            _ => None,
        }
    }

    /// Returns the caller's name for the audit log. `claimed` is the caller's unverified description of itself.
    pub(super) fn name(&self, claimed: String) -> String {
        match &self.who {
            Who::Known(known) if claimed.is_empty() => format!("{} from {}", known.name, self.from),
            Who::Known(known) => format!("{} from {} ({claimed})", known.name, self.from),
            Who::Process { name, .. } if claimed.is_empty() => format!("{name} from {}", self.from),
            Who::Anybody | Who::Host | Who::Process { .. } | Who::Stranger => claimed,
        }
    }
}

impl Api {
    /// Authenticates the caller and checks that it may call the method at `path`.
    pub(super) fn admit(&self, path: &str, headers: &HeaderMap, extensions: &Extensions) -> Result<Caller, Status> {
        // An unknown method passes here; its service rejects it with the standard gRPC error.
        let need = roles::need(path).unwrap_or(Need::Nothing);
        let peer = extensions.get::<Peer>();
        let from = address_word(peer);
        if peer.is_some_and(Peer::is_in_the_open) {
            let what = "this cluster requires TLS from other hosts; join a process with a token from `pflex cluster \
                 join-token create`, or for the command line set PFLEX_TLS to a directory with the CA certificate";
            return Err(self.refuse(&from, status::status(Reason::NotAllowed, what)));
        }
        let who = match headers.get(AUTHORIZATION) {
            Some(value) => match self.by_token(value.to_str().unwrap_or_default()) {
                Ok(known) => Who::Known(known),
                // A caller with an expired token must still be able to log in again.
                Err(_) if need == Need::Nothing => Who::Stranger,
                Err(refusal) => return Err(self.refuse(&from, refusal)),
            },
            // Even an open cluster does not automatically readmit an MDM that an administrator removed.
            None if self.look(|state| !state.is_closed() && !was_removed(state, peer)) => Who::Anybody,
            None => match peer.and_then(Peer::member) {
                Some(member) => match self.process(member, path) {
                    Some(process) => process,
                    // This MDM's state may lag, and the process may have only just joined.
                    None if self.leading_and_caught_up().is_err() => return Err(self.not_leader()),
                    None => Who::Stranger,
                },
                None if peer.is_some_and(Peer::is_of_the_cluster) => Who::Host,
                None => Who::Stranger,
            },
        };
        let caller = Caller { who, from };
        match (need, caller.role()) {
            (Need::Nothing, _) => Ok(caller),
            (Need::Component | Need::Server | Need::Client, Some(_)) if caller.is_process(need) => Ok(caller),
            (Need::Role(needed), Some(role)) if role >= needed => Ok(caller),
            // A retryable error, because a final one would stop the process, and a catalog may still restore its
            // registration.
            (_, None) if peer.and_then(Peer::member).is_some() && self.look(State::is_recovering) => {
                let what = "the restored cluster does not know this certificate yet; it is waiting for its servers";
                Err(status::status(Reason::Precondition, what))
            }
            (_, None) => {
                let what = "authentication required: log in with `pflex login`, set PFLEX_TOKEN to an API key, or run \
                     the command on an MDM's host as the user who runs that MDM";
                let what = match peer.and_then(Peer::member) {
                    Some(member) => format!("the certificate is revoked: {}", removed(member)),
                    None => what.to_owned(),
                };
                Err(self.refuse(&caller.from, status::status(Reason::NotLoggedIn, what)))
            }
            (need, Some(role)) => {
                let needed = match need {
                    Need::Role(needed) => format!("the {} role", needed.word()),
                    Need::Component | Need::Nothing => "a cluster process".to_owned(),
                    Need::Server => "a server (SDS) of the cluster".to_owned(),
                    Need::Client => "a client (SDC) of the cluster".to_owned(),
                };
                let method = path.rsplit("pflex.v1.").next().unwrap_or_default().replace('/', ".");
                let who = caller.name(String::new());
                let what = match &caller.who {
                    Who::Process { name, .. } => {
                        format!("{method} requires {needed}; the certificate belongs to {name}")
                    }
                    _ => format!("{method} requires {needed}; {who} has the {} role", role.word()),
                };
                Err(self.refuse(&who, status::status(Reason::NotAllowed, what)))
            }
        }
    }

    /// Resolves a certificate's identity to a component. Returns `None` if the component was removed, which revokes the
    /// certificate.
    fn process(&self, member: &Member, path: &str) -> Option<Who> {
        // S19: a server that was added after the backup may only report its catalog.
        let newer_server =
            |state: &State| state.name_of_newer_server(member).filter(|_| path.ends_with("Recovery/ReportCatalog"));
        let name = self.look(|state| state.part_name(member.part, member.id).or_else(|| newer_server(state)))?;
        let is_member = || self.group().status().members.contains_key(&MdmId(member.id));
        let role = match member.part {
            // An MDM that joined with a token has the admin role only for `AddNode` until it is a Raft member.
            Part::Mdm if path.ends_with("Cluster/AddNode") || is_member() => Role::Admin,
            Part::Mdm | Part::Sds | Part::Sdc | Part::Mgmt => Role::Monitor,
        };
        Some(Who::Process { member: *member, name: format!("{} {name}", member.part), role })
    }

    fn by_token(&self, header: &str) -> Result<Known, Status> {
        let wrong = |what: &str| status::status(Reason::NotLoggedIn, what);
        let bearer = Bearer::from_header(header).map_err(|error| wrong(&error.to_string()))?;
        let (id, hash, now) = (CredentialId(bearer.id()), TokenHash(bearer.hash()), self.log_time());
        match self.look(|state| state.known(id, hash, now)) {
            Ok(known) if !self.has_expired_by_wall_clock(&bearer) => Ok(known),
            // Only the leader's wall clock decides expiry, because the leader dated the token.
            Ok(_) if self.leading().is_err() => Err(self.not_leader()),
            Ok(_) => Err(wrong(flaw_words(BearerFlaw::Expired))),
            // This MDM's state may lag.
            Err(BearerFlaw::Unknown) if self.leading_and_caught_up().is_err() => Err(self.not_leader()),
            Err(flaw) => Err(wrong(flaw_words(flaw))),
        }
    }

    /// Returns whether the token has expired by the wall clock. The caller must have verified its hash.
    pub(super) fn has_expired_by_wall_clock(&self, bearer: &Bearer) -> bool {
        is_past(self.look(|state| state.credential_wall_expiry(CredentialId(bearer.id()), bearer.lifetime_ms())))
    }

    /// Records, for the audit log, a connection that was refused before its first request.
    pub(crate) fn refused_connection(&self, peer: &Peer, why: &str) {
        self.refusals().note(&address_word(Some(peer)), why);
    }

    /// Records an authentication or authorization failure for the audit log, and returns `refusal` unchanged.
    pub(super) fn refuse(&self, who: &str, refusal: Status) -> Status {
        if matches!(status::reason(&refusal), Some(Reason::NotLoggedIn | Reason::NotAllowed)) {
            self.refusals().note(who, refusal.message());
        }
        refusal
    }

    /// Refuses a request in another user's session, which would be audited under that user's name.
    pub(super) fn owns_session(&self, request: Option<RequestId>) -> Result<(), Status> {
        let Some(id) = request.filter(|id| id.client_id != 0) else { return Ok(()) };
        let caller = Caller::of_request();
        match self.look(|state| state.session_user(id.client_id.into())) {
            Some(user) if user != caller.user() => {
                let what = format!("session {} belongs to another user", id.client_id);
                Err(self.refuse(&caller.name(String::new()), status::status(Reason::NotAllowed, what)))
            }
            Some(_) | None => Ok(()),
        }
    }
}

/// Whether the caller's certificate is of an MDM that was removed.
fn was_removed(state: &State, peer: Option<&Peer>) -> bool {
    let member = peer.and_then(Peer::member).filter(|member| member.part == Part::Mdm);
    member.is_some_and(|member| state.is_removed_mdm(MdmId(member.id)))
}

fn address_word(peer: Option<&Peer>) -> String {
    peer.and_then(Peer::address).map_or_else(|| "nowhere".to_owned(), |address| address.to_string())
}

pub(super) const fn flaw_words(flaw: BearerFlaw) -> &'static str {
    match flaw {
        BearerFlaw::Unknown => "this token is unknown or was revoked; log in again",
        BearerFlaw::Expired => "this token has expired; log in again",
        BearerFlaw::Disabled => "the token's user is disabled",
    }
}
