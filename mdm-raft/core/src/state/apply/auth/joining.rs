//! Commands for join tokens, and for the joins that spend them.

use pflex_base::certificate::ProcessRole;
use pflex_proto::ids::{LogTime, MdmId, StoreUuid};

use crate::{
    command::{Answer, ErrorCode, proto},
    state::{
        apply::{CommandRejection, Context, Effect, audit::AuditEvent, created, done, projects::Shared, validate},
        auth::joining::JoinApplicant,
        feature,
        limits::{MAX_JOIN_TOKEN_MS, MAX_JOIN_TOKENS, MAX_MDM_IDS, MAX_PROJECT_JOIN_TOKENS, MAX_TEXT_BYTES},
        model::{JoinToken, JoinTokenId, JoinUse, Sdc, TokenHash},
        rows::config::ConfigRow,
    },
};

impl feature::Auth {
    pub(in crate::state::apply) fn create_join_token(
        &mut self,
        context: Context,
        create: &proto::CreateJoinToken,
    ) -> Effect {
        let part = part("join token", create.part())?;
        let hash = hash(&create.hash)?;
        let name = match (part, create.name.as_str()) {
            (_, "") => String::new(),
            (ProcessRole::Mdm, name) => {
                self.mdm_named(name).ok_or_else(|| {
                    let what = "no MDM has this name; for a new MDM, create the join token without a name";
                    CommandRejection::new(ErrorCode::NotFound, name, what)
                })?;
                name.to_owned()
            }
            (ProcessRole::Sds | ProcessRole::Sdc | ProcessRole::Mgmt, name) => validate::name(part.as_str(), name)?,
        };
        if part != ProcessRole::Sds && !(create.domain.is_empty() && create.fault_set.is_empty()) {
            return Err(validate::invalid("join token", "only a server (sds) has a protection domain and a fault set"));
        }
        if !create.project.is_empty() {
            self.check_project_token(context, part, &create.project)?;
        }
        self.check_same_project(part, &name, &create.project)?;
        if !create.domain.is_empty() {
            self.domain_or_only(&create.domain)?;
        }
        if !create.fault_set.is_empty() {
            validate::name("fault-set", &create.fault_set)?;
        }
        if create.valid_ms == 0 || create.valid_ms > MAX_JOIN_TOKEN_MS {
            let what = format!("its lifetime must be above 0 and at most {} days", MAX_JOIN_TOKEN_MS / 86_400_000);
            return Err(validate::invalid("join token", what));
        }
        if self.authorities.is_empty() {
            let what = "this cluster has no certificate authority; run `pflex cluster secure` first if it spans \
                        several hosts, or use `pflex up` to grow a local one";
            return Err(CommandRejection::new(ErrorCode::Precondition, "join token", what));
        }
        let is_over = |token: &&JoinToken| token.until <= context.log_time && token.console().is_none();
        let over: Vec<JoinTokenId> = self.join_tokens.values().filter(is_over).map(|token| token.id).collect();
        if self.join_tokens.len() - over.len() >= MAX_JOIN_TOKENS {
            return Err(validate::limit("join token", MAX_JOIN_TOKENS, "join tokens"));
        }
        // Expired join tokens are kept until the table is full, so that a process that presents one gets a precise
        // error.
        let spare = (self.join_tokens.len() + 1).saturating_sub(MAX_JOIN_TOKENS);
        over.into_iter().take(spare).for_each(|id| drop(self.remove::<JoinToken>(id)));
        let id = JoinTokenId(context.revision.get());
        self.put(JoinToken {
            id,
            hash,
            part,
            name,
            domain: create.domain.clone(),
            fault_set: create.fault_set.clone(),
            until: LogTime(context.log_time.get().saturating_add(create.valid_ms)),
            created_at_ms: context.wall_time_ms,
            used: None,
            project: create.project.clone(),
        });
        created(id.0, false)
    }

    fn check_project_token(&self, context: Context, part: ProcessRole, project: &str) -> Result<(), CommandRejection> {
        self.projects().named_or_none(project)?;
        if part != ProcessRole::Sdc {
            return Err(CommandRejection::new(
                ErrorCode::NotAllowed,
                "join token",
                "only a client (sdc) joins a project",
            ));
        }
        let held = self.join_tokens.values().filter(|token| token.project == project && token.until > context.log_time);
        if held.count() >= MAX_PROJECT_JOIN_TOKENS {
            return Err(validate::limit("join token", MAX_PROJECT_JOIN_TOKENS, "unexpired join tokens of one project"));
        }
        Ok(())
    }

    /// A token never hands a client, with its volumes, from one project to another.
    fn check_same_project(&self, part: ProcessRole, name: &str, project: &str) -> Result<(), CommandRejection> {
        let Some(holder) = self.sdc_by_name(name).filter(|_| part == ProcessRole::Sdc) else { return Ok(()) };
        let mut mapped = self.mappings_to(holder.id).filter_map(|mapping| self.volume(mapping.volume));
        let is_shared = !project.is_empty() && mapped.any(|volume| volume.project != project);
        let what = match project {
            _ if holder.project == project && !is_shared => return Ok(()),
            _ if holder.project == project => {
                "volumes outside its project are mapped to it; an administrator must unmap them first".to_owned()
            }
            "" => format!("it belongs to project {0}; give --project {0}, or choose another name", holder.project),
            _ => "a client outside this project has the name; choose another".to_owned(),
        };
        Err(CommandRejection::new(ErrorCode::AlreadyExists, format!("sdc {name}"), what))
    }

    pub(in crate::state::apply) fn create_join_token_event(create: &proto::CreateJoinToken) -> AuditEvent {
        let word = ProcessRole::from_log(create.part()).map_or("process", ProcessRole::as_str);
        let name = if create.name.is_empty() { String::new() } else { format!(" {}", create.name) };
        AuditEvent::new("join-token.create", "cluster", format!("created a join token for {word}{name}"))
    }

    pub(in crate::state::apply) fn delete_join_token(&mut self, delete: &proto::DeleteJoinToken) -> Effect {
        let id = JoinTokenId(delete.id);
        if !self.join_tokens.contains(id) {
            let what = "no join token has this id; see `pflex cluster join-token list`";
            return Err(CommandRejection::new(ErrorCode::NotFound, format!("join token {}", id.0), what));
        }
        self.remove::<JoinToken>(id);
        done(id.0)
    }

    pub(in crate::state::apply) fn delete_join_token_event() -> AuditEvent {
        AuditEvent::new("join-token.delete", "cluster", "deleted a join token")
    }

    /// Admits a process to the cluster in the role that its join token grants. A retry by the same process changes
    /// nothing and gets the same answer.
    pub(in crate::state::apply) fn join(&mut self, context: Context, join: &proto::Join) -> Effect {
        let part = part("join", join.part())?;
        validate::text("join", "address", &join.from)?;
        if join.public_key.is_empty() || join.public_key.len() > MAX_TEXT_BYTES {
            return Err(validate::invalid("join", "the joining process sent no public key"));
        }
        let joiner =
            JoinApplicant { token: (JoinTokenId(join.token), hash(&join.hash)?), part, public_key: &join.public_key };
        let token = self.check_join_token(joiner, context.log_time);
        let mut token =
            token.map_err(|flaw| CommandRejection::new(ErrorCode::Precondition, "join", flaw.to_string()))?.clone();
        if let Some(used) = &token.used {
            return created(used.id, true);
        }
        let id = match part {
            ProcessRole::Mdm if !token.name.is_empty() => {
                self.mdm_named(&token.name).ok_or_else(|| validate::not_found("mdm", &token.name))?
            }
            ProcessRole::Mdm => self.join_as_mdm(join)?,
            ProcessRole::Sds | ProcessRole::Sdc => self.join_as_component(&token, join)?,
            ProcessRole::Mgmt => self.join_as_console(&mut token),
        };
        let used = Some(JoinUse { public_key: join.public_key.clone(), id });
        self.put(JoinToken { used, ..token });
        created(id, false)
    }

    pub(in crate::state::apply) fn join_event(&self, join: &proto::Join) -> AuditEvent {
        let token = self.join_tokens.get(JoinTokenId(join.token));
        let used = token.and_then(|token| Some((token.part, token.used.as_ref()?.id)));
        let who = used.and_then(|(part, id)| Some(format!("{part} {}", self.process_name(part, id)?)));
        let who = who.unwrap_or_else(|| "process".to_owned());
        let how = if join.takes_over { "an invitation, in place of its former process" } else { "a join token" };
        AuditEvent::new("component.join", who.clone(), format!("joined from {} with {how}", join.from)).by(who)
    }

    /// Returns the id for a name such as `mdm1`, or `None` if that MDM is unknown or was removed.
    fn mdm_named(&self, name: &str) -> Option<u64> {
        let id: u64 = name.strip_prefix("mdm")?.parse().ok()?;
        (self.knows_mdm(MdmId(id)) && !self.is_removed_mdm(MdmId(id))).then_some(id)
    }

    /// Binds a new MDM's id to its data store, so that the id cannot vote again from an empty one (safety rule S18).
    /// The MDM becomes a Raft member once it runs.
    fn join_as_mdm(&mut self, join: &proto::Join) -> Result<u64, CommandRejection> {
        let missing = || validate::invalid("join", "a joining MDM must send its MDM id and the UUID of its data store");
        let given = join.mdm.as_ref().filter(|mdm| mdm.id != 0).ok_or_else(missing)?;
        let store = StoreUuid::from_slice(&given.store).map_err(|_| missing())?;
        let mut stores = self.mdm_stores();
        if stores.insert(MdmId(given.id), store).is_some() {
            return Err(CommandRejection::new(
                ErrorCode::Stale,
                format!("mdm {}", given.id),
                "another joining MDM has just taken this id; try the join again",
            ));
        }
        if stores.len() > MAX_MDM_IDS {
            return Err(validate::limit("mdm", MAX_MDM_IDS, "ids"));
        }
        self.put(ConfigRow::MdmStores(stores));
        Ok(given.id)
    }

    /// Creates or finds the joining SDS or SDC. A name in the join token may be that of an existing component, which
    /// then gets a new certificate. A name chosen by the process must be new, or any token could impersonate any
    /// component. The leader makes an exception for invitations, which give full control anyway.
    fn join_as_component(&mut self, token: &JoinToken, join: &proto::Join) -> Result<u64, CommandRejection> {
        if join.takes_over && self.nodes().holder_of(token.part, &join.name).is_some_and(|(_, is_active)| is_active) {
            let object = format!("{} {}", token.part, join.name);
            return Err(CommandRejection::new(ErrorCode::AlreadyExists, object, "it is active, and keeps its name"));
        }
        self.check_same_project(token.part, &token.name, &token.project)?;
        let if_not_exists = !token.name.is_empty() || join.takes_over;
        let name = match (token.name.as_str(), join.name.as_str()) {
            ("", "") => self.free_name(token.part),
            ("", requested) => requested.to_owned(),
            (given, _) => given.to_owned(),
        };
        let answer = if token.part == ProcessRole::Sds {
            let domain = token.domain.clone();
            let fault_set = token.fault_set.clone();
            self.topology_mut().create_sds(&proto::CreateSds { name, domain, fault_set, if_not_exists })
        } else {
            self.check_may_join_project(&name, join, &token.project)?;
            let answer = self.topology_mut().create_sdc(&proto::CreateSdc { name, if_not_exists });
            answer.map_err(|refusal| self.projects().refusal_for(&token.project, refusal))
        };
        match answer {
            Ok(Answer::Created(created)) => {
                if let Some(id) = u32::try_from(created.id).ok().filter(|_| !token.project.is_empty()) {
                    self.update::<Sdc>(id.into(), |sdc| sdc.project.clone_from(&token.project));
                }
                Ok(created.id)
            }
            Ok(_) => Err(CommandRejection::new(
                ErrorCode::Invalid,
                "join",
                "no server or client was created for the joining process",
            )),
            Err(refusal) if refusal.code == ErrorCode::AlreadyExists && !if_not_exists => {
                let what = format!("{}; to replace that one, create the join token with `--name`", refusal.what);
                Err(CommandRejection { what, ..refusal })
            }
            Err(refusal) => Err(refusal),
        }
    }

    /// A join is not confined to the project of its token, so `authorize` does not see it.
    fn check_may_join_project(&self, name: &str, join: &proto::Join, project: &str) -> Result<(), CommandRejection> {
        if join.takes_over && !project.is_empty() && self.projects().has_boundary_rules() {
            self.check_same_project(ProcessRole::Sdc, name, project)?;
        }
        self.projects().check_share(project, Shared::Clients, usize::from(self.sdc_by_name(name).is_none()))
    }

    /// Admits a web console. If the join token names an existing console, that one is replaced and its certificate
    /// becomes invalid.
    fn join_as_console(&mut self, token: &mut JoinToken) -> u64 {
        if token.name.is_empty() {
            token.name = self.free_name(ProcessRole::Mgmt);
        } else if let Some(replaced) = self.console_named(&token.name) {
            self.remove::<JoinToken>(replaced);
        }
        token.id.0
    }

    fn console_named(&self, name: &str) -> Option<JoinTokenId> {
        self.join_tokens.values().find(|token| token.console() == Some(name)).map(|token| token.id)
    }

    /// Returns a name such as `sds1` for a joining process: the first that no component has or reserves.
    fn free_name(&self, part: ProcessRole) -> String {
        let names = (1_u64..).map(|n| format!("{part}{n}"));
        names.into_iter().find(|name| !self.is_name_taken(part, name)).expect("the sequence of names is unbounded")
    }

    /// Returns whether a component of this type has or reserves the name.
    pub fn is_name_taken(&self, part: ProcessRole, name: &str) -> bool {
        match part {
            ProcessRole::Mdm => false,
            ProcessRole::Sds => self.sds_by_name(name).is_some() || self.sds_formerly(name).is_some(),
            ProcessRole::Sdc => self.sdc_by_name(name).is_some() || self.sdc_formerly(name).is_some(),
            ProcessRole::Mgmt => self.console_named(name).is_some(),
        }
    }
}

trait FromLog: Sized {
    fn from_log(part: proto::Part) -> Option<Self>;
}

impl FromLog for ProcessRole {
    fn from_log(part: proto::Part) -> Option<Self> {
        u32::try_from(i32::from(part)).ok().and_then(Self::from_code)
    }
}

fn part(object: &str, part: proto::Part) -> Result<ProcessRole, CommandRejection> {
    ProcessRole::from_log(part).ok_or_else(|| validate::invalid(object, "its type must be mdm, sds, sdc or mgmt"))
}

fn hash(bytes: &[u8]) -> Result<TokenHash, CommandRejection> {
    bytes.try_into().map(TokenHash).map_err(|_| validate::invalid("join token", "its hash must have 32 bytes"))
}
