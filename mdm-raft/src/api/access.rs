//! Who calls, and whether they may: asked before each request, by the table in `pflex_proto::roles`.
//!
//! An open cluster takes whoever reaches it for an administrator. A closed one takes requests from those it knows: by a token
//! in the call's metadata, by a certificate of the cluster's authority, or because the connection comes from the same host and
//! belongs to the user who runs this member.
//! A token counts in an open cluster, too: who shows one may do what its role may.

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
    /// Who sent the running request.
    static CALLER: Caller;
}

/// Who sent a request.
#[derive(Clone, Debug)]
pub(super) struct Caller {
    pub(super) who: Who,
    /// From where, for the audit.
    pub(super) from: String,
}

/// How far a caller is known.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Who {
    /// The cluster is open, and takes everybody for an administrator.
    Anybody,
    /// The user who runs this member, or root, on this host; or a process with a certificate of the cluster's authority.
    Host,
    /// A process with a certificate that names it, which may do what such a process does.
    Process {
        /// Whom the certificate names.
        member: Member,
        /// As the audit calls it.
        name: String,
        /// What it may do besides what such processes do.
        role: Role,
    },
    /// By a token.
    Known(Known),
    /// Only for methods by which one becomes known.
    Stranger,
}

impl Caller {
    /// Who sent the running request; whoever proposes by itself is the member.
    pub(super) fn of_request() -> Self {
        CALLER.try_with(Clone::clone).unwrap_or_else(|_| Self { who: Who::Host, from: String::new() })
    }

    /// Runs a request as this caller's.
    pub(super) async fn scope<T>(self, request: impl Future<Output = T>) -> T {
        CALLER.scope(self, request).await
    }

    /// What the caller may do; none: nothing.
    pub(super) const fn role(&self) -> Option<Role> {
        match &self.who {
            Who::Anybody | Who::Host => Some(Role::Admin),
            Who::Process { role, .. } => Some(*role),
            Who::Known(known) => Some(known.role),
            Who::Stranger => None,
        }
    }

    /// Whether it is a process that such a method is for. Of those that no certificate names is only known that they are of the
    /// cluster, or that it is open.
    fn is_process(&self, need: Need) -> bool {
        match (&self.who, need) {
            (Who::Known(_) | Who::Stranger, _) => false,
            (Who::Process { member, .. }, Need::Server) => member.part == Part::Sds,
            (Who::Process { member, .. }, Need::Client) => member.part == Part::Sdc,
            (Who::Anybody | Who::Host | Who::Process { .. }, _) => true,
        }
    }

    /// The user who logged in; none: nobody had to.
    pub(super) fn user(&self) -> Option<UserId> {
        match &self.who {
            Who::Known(known) => known.user,
            Who::Anybody | Who::Host | Who::Process { .. } | Who::Stranger => None,
        }
    }

    /// For whom the logins and keys that it makes are: a user, or nobody but the owner of the cluster, who may do everything.
    /// So a process that may do less makes none.
    pub(super) fn makes_for(&self) -> Result<Option<UserId>, Status> {
        match self.user() {
            None if self.role() != Some(Role::Admin) => Err(status::status(
                Reason::NotAllowed,
                "a process logs nobody in: that takes a user, or the role admin",
            )),
            user => Ok(user),
        }
    }

    /// By which token it is known, if it is.
    pub(super) const fn credential(&self) -> Option<CredentialId> {
        match &self.who {
            Who::Known(known) => Some(known.credential),
            _ => None,
        }
    }

    /// As the audit calls them: `claimed` is what the caller says of itself.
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
    /// Who calls this method, if they may.
    pub(super) fn admit(&self, path: &str, headers: &HeaderMap, extensions: &Extensions) -> Result<Caller, Status> {
        // A method that does not exist is refused by its service, in gRPC's own words.
        let need = roles::need(path).unwrap_or(Need::Nothing);
        let peer = extensions.get::<Peer>();
        let from = address_word(peer);
        if peer.is_some_and(Peer::is_in_the_open) {
            let what = "this cluster speaks TLS with other hosts, and this caller does not: a process joins with a token \
                        (`pflex cluster join-token create`), and the command line takes the authority's certificate from the \
                        directory in PFLEX_TLS";
            return Err(self.refuse(&from, status::status(Reason::NotAllowed, what)));
        }
        let who = match headers.get(AUTHORIZATION) {
            Some(value) => match self.by_token(value.to_str().unwrap_or_default()) {
                Ok(known) => Who::Known(known),
                // Whose token has ended may well log in again.
                Err(_) if need == Need::Nothing => Who::Stranger,
                Err(refusal) => return Err(self.refuse(&from, refusal)),
            },
            // Even an open cluster does not take back by itself whom an administrator has removed.
            None if self.look(|state| !state.is_closed() && !was_removed(state, peer)) => Who::Anybody,
            None => match peer.and_then(Peer::member) {
                Some(member) => match self.process(member, path) {
                    Some(process) => process,
                    // This member may be behind, and the process may have joined a moment ago.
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
            // Not a final refusal, which would end the process: a catalog may still bring it back.
            (_, None) if peer.and_then(Peer::member).is_some() && self.look(State::is_recovering) => {
                let what = "the restored cluster does not know this certificate yet; it is waiting for its servers";
                Err(status::status(Reason::Precondition, what))
            }
            (_, None) => {
                let what = "this cluster takes requests only of callers that it knows: log in with `pflex login`, set \
                            PFLEX_TOKEN to a key, or call on a member's host as the user who runs it";
                let what = match peer.and_then(Peer::member) {
                    Some(member) => format!("the certificate is revoked: {}", removed(member)),
                    None => what.to_owned(),
                };
                Err(self.refuse(&caller.from, status::status(Reason::NotLoggedIn, what)))
            }
            (need, Some(role)) => {
                let needed = match need {
                    Need::Role(needed) => format!("the role {}", needed.word()),
                    Need::Component | Need::Nothing => "to be a process of the cluster".to_owned(),
                    Need::Server => "to be an sds of the cluster".to_owned(),
                    Need::Client => "to be an sdc of the cluster".to_owned(),
                };
                let method = path.rsplit("pflex.v1.").next().unwrap_or_default().replace('/', ".");
                let who = caller.name(String::new());
                let what = match &caller.who {
                    Who::Process { name, .. } => format!("{method} takes {needed}; the certificate is of {name}"),
                    _ => format!("{method} takes {needed}; {who} has the role {}", role.word()),
                };
                Err(self.refuse(&who, status::status(Reason::NotAllowed, what)))
            }
        }
    }

    /// A process that its certificate names; none: it was removed, and what it has is worth nothing any more.
    fn process(&self, member: &Member, path: &str) -> Option<Who> {
        // S19: a server that was added after the backup introduces itself with its catalog, and can do nothing else.
        let newer_server =
            |state: &State| state.name_of_newer_server(member).filter(|_| path.ends_with("Recovery/ReportCatalog"));
        let name = self.look(|state| state.part_name(member.part, member.id).or_else(|| newer_server(state)))?;
        let is_member = || self.group().status().members.contains_key(&MdmId(member.id));
        let role = match member.part {
            // One that joined with a token asks to be taken in, and until then for nothing else.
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
            // Only the leader's clock counts: it dated the token.
            Ok(_) if self.leading().is_err() => Err(self.not_leader()),
            Ok(_) => Err(wrong(flaw_words(BearerFlaw::Expired))),
            // This member may be behind.
            Err(BearerFlaw::Unknown) if self.leading_and_caught_up().is_err() => Err(self.not_leader()),
            Err(flaw) => Err(wrong(flaw_words(flaw))),
        }
    }

    /// For a token whose hash has matched.
    pub(super) fn has_expired_by_wall_clock(&self, bearer: &Bearer) -> bool {
        is_past(self.look(|state| state.credential_wall_expiry(CredentialId(bearer.id()), bearer.lifetime_ms())))
    }

    /// Notes somebody who did not get as far as a request.
    pub(crate) fn refused_connection(&self, peer: &Peer, why: &str) {
        self.refusals().note(&address_word(Some(peer)), why);
    }

    /// Notes a refusal for the audit, and returns it.
    pub(super) fn refuse(&self, who: &str, refusal: Status) -> Status {
        if matches!(status::reason(&refusal), Some(Reason::NotLoggedIn | Reason::NotAllowed)) {
            self.refusals().note(who, refusal.message());
        }
        refusal
    }

    /// A session belongs to who opened it, or its name in the audit could be borrowed.
    pub(super) fn owns_session(&self, request: Option<RequestId>) -> Result<(), Status> {
        let Some(id) = request.filter(|id| id.client_id != 0) else { return Ok(()) };
        let caller = Caller::of_request();
        match self.look(|state| state.session_user(id.client_id.into())) {
            Some(user) if user != caller.user() => {
                let what = format!("session {} was opened by somebody else", id.client_id);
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
        BearerFlaw::Unknown => "the cluster does not know this token, or no longer: log in again",
        BearerFlaw::Expired => "the time of this token is over: log in again",
        BearerFlaw::Disabled => "the user of this token was disabled",
    }
}
