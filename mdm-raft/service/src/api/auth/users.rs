//! The `Users` service: logins, users and API keys (`proto/pflex/users.proto`).

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard},
    time::Instant,
};

use pflex_common::{clock::wall_ms, net::Peer};
use pflex_mdm_core::{
    command::{Answer, Body, proto},
    state::{
        AuthenticatedCaller, BearerRejection, State,
        limits::{ACCESS_TOKEN_MS, LOGIN_CODE_MS, LOGIN_IDLE_MS},
        model::{Credential, CredentialId, CredentialKind, TokenHash, User, UserId},
    },
};
use pflex_proto::{
    auth::{
        bearer::{self, Bearer},
        roles::Role,
    },
    grpc_error_status::{self, Reason},
    ids::{LogTime, Revision},
    pb::{self, RequestId, users_server::Users},
    rpc::Reply,
};
use ring::hmac;
use tonic::{Request, Response, Status};

use super::{
    access_control::credential_error_text,
    caller::{Caller, CallerIdentity},
    login_throttle::LoginThrottle,
    password_hashing,
};
use crate::api::{Call, Mdm, error, shares::Holder};

/// Serves `Users`.
#[derive(Clone)]
pub(crate) struct UsersService {
    mdm: Mdm,
    throttle: Arc<Mutex<LoginThrottle>>,
}

#[tonic::async_trait]
impl Users for UsersService {
    async fn login(&self, request: Request<pb::LoginRequest>) -> Reply<pb::LoginReply> {
        let call = &Call::of(&request)?;
        let peer = request.extensions().get::<Peer>().cloned();
        let pb::LoginRequest { user, password, code, address } = request.into_inner();
        let claimed = address.parse().ok().filter(|_| peer.as_ref().is_some_and(Peer::may_be_a_console));
        let address: Option<IpAddr> = claimed.or_else(|| peer.as_ref().and_then(Peer::address));
        let from = address.map_or_else(|| "nowhere".to_owned(), |address| address.to_string());
        // Only the leader has the login throttling state and can create a login.
        self.mdm.require_caught_up_leader()?;
        let (authenticated, code_id) = if code.is_empty() {
            self.check_login_throttle(&user, address)?;
            let found = self.mdm.read_local(|state| {
                let user = state.auth().user_by_name(&user)?;
                Some((user.clone(), state.auth().password_of(user.id)?.to_owned()))
            });
            let (found, stored) = found.unzip();
            let is_match = self.verify_password(Some(Holder::address(&from)), password, stored).await?;
            // Check the login throttle again: concurrent attempts all passed the first check.
            self.check_login_throttle(&user, address)?;
            let Some(found) = found.filter(|found| is_match && !found.disabled) else {
                self.login_throttle().record_failure(&user, address, Instant::now());
                let who = format!("{} from {from}", pflex_common::registration::quoted(&user));
                return Err(self
                    .mdm
                    .audit_denial(&who, grpc_error_status::status(Reason::NotLoggedIn, "wrong user or password")));
            };
            self.login_throttle().record_success(&user, address);
            ((found.name, found.role, Some(found.id), found.project), 0)
        } else {
            let issuer = self.authenticate_secret(call, &code, |state, id, hash, now| {
                state.auth().authenticate_login_code(id, hash, now)
            })?;
            let code_id = issuer.credential.0;
            ((issuer.name, issuer.role, issuer.user, issuer.project), code_id)
        };
        let access = bearer::with_lifetime(rand::random(), ACCESS_TOKEN_MS);
        let refresh = rand::random::<[u8; 32]>();
        let (name, role, user, project) = authenticated;
        let body = Body::OpenLogin(proto::OpenLogin {
            user_id: user_id_or_zero(user),
            access_hash: bearer::hash(&access).to_vec(),
            refresh_hash: bearer::hash(&refresh).to_vec(),
            code_id,
            from,
        });
        let id = created_id(call.propose(None, body).await?)?;
        Ok(Response::new(pb::LoginReply {
            access_token: Bearer::new(id, access).to_string(),
            access_ms: ACCESS_TOKEN_MS,
            refresh_token: Bearer::new(id, refresh).to_string(),
            session_ms: LOGIN_IDLE_MS,
            user: name,
            project,
            role: role.to_message().into(),
        }))
    }

    async fn refresh(&self, request: Request<pb::RefreshRequest>) -> Reply<pb::LoginReply> {
        let call = &Call::of(&request)?;
        self.mdm.require_caught_up_leader()?;
        let token = request.into_inner().refresh_token;
        let authenticated = self.authenticate_secret(call, &token, |state, id, hash, now| {
            state.auth().authenticate_refresh_token(id, hash, now)
        })?;
        // A bearer token's lifetime counts from the creation of its credential, which here is the login.
        let age_ms = wall_ms().saturating_sub(authenticated.created_at_ms);
        let id = authenticated.credential.0;
        let access = bearer::with_lifetime(rand::random(), age_ms + ACCESS_TOKEN_MS);
        let body = proto::RefreshLogin { id, access_hash: bearer::hash(&access).to_vec() };
        call.propose(None, Body::RefreshLogin(body)).await?;
        Ok(Response::new(pb::LoginReply {
            access_token: Bearer::new(id, access).to_string(),
            access_ms: ACCESS_TOKEN_MS,
            refresh_token: String::new(),
            session_ms: LOGIN_IDLE_MS,
            user: authenticated.name,
            project: authenticated.project,
            role: authenticated.role.to_message().into(),
        }))
    }

    async fn logout(&self, request: Request<pb::LogoutRequest>) -> Reply<pb::LogoutReply> {
        let call = &Call::of(&request)?;
        let pb::LogoutRequest { refresh_token, user } = request.into_inner();
        self.mdm.require_caught_up_leader()?;
        let caller = call.caller();
        let end = if !user.is_empty() {
            let target = self.user_named(&user)?;
            if caller.user() != Some(target.id) {
                self.require_admin(caller)?;
            }
            proto::EndLogins { id: 0, user_id: target.id.0 }
        } else if !refresh_token.is_empty() {
            let authenticated = self.authenticate_secret(call, &refresh_token, |state, id, hash, now| {
                state.auth().authenticate_refresh_token(id, hash, now)
            })?;
            proto::EndLogins { id: authenticated.credential.0, user_id: 0 }
        } else if let CallerIdentity::Bearer(authenticated) = &caller.identity {
            proto::EndLogins { id: authenticated.credential.0, user_id: 0 }
        } else {
            return Err(grpc_error_status::status(
                Reason::Invalid,
                "the request names no user and carries no login token",
            ));
        };
        match call.propose(None, Body::EndLogins(end)).await? {
            (_, Answer::Done(done)) => {
                Ok(Response::new(pb::LogoutReply { ended: u32::try_from(done.id).unwrap_or(u32::MAX) }))
            }
            _ => Err(error::unexpected_result()),
        }
    }

    async fn who_am_i(&self, request: Request<pb::WhoAmIRequest>) -> Reply<pb::WhoAmIReply> {
        let call = &Call::of(&request)?;
        // A lagging MDM would report a user who has just logged in as unauthenticated.
        self.mdm.require_caught_up_leader()?;
        let caller = call.caller();
        let now = self.mdm.log_time();
        let open = !self.mdm.read_local(|state| state.auth().requires_authentication());
        let role = caller.role().map_or(pb::UserRole::Unspecified, Role::to_message).into();
        let (name, access_ms) = match caller.identity.clone() {
            CallerIdentity::Bearer(authenticated) => {
                (authenticated.name, authenticated.until.map_or(0, |until| remaining_ms(until, now)))
            }
            CallerIdentity::Host => ("owner of this host's cluster".to_owned(), 0),
            CallerIdentity::Process { name, .. } => (name, 0),
            CallerIdentity::OpenAccess => ("anybody".to_owned(), 0),
            CallerIdentity::Unauthenticated => ("stranger".to_owned(), 0),
        };
        Ok(Response::new(pb::WhoAmIReply { name, role, access_ms, open, project: call.project().to_owned() }))
    }

    async fn create_login_code(&self, request: Request<pb::CreateLoginCodeRequest>) -> Reply<pb::CreateLoginCodeReply> {
        let call = &Call::of(&request)?;
        let caller = call.caller();
        // An API key may have a lower role than its user, but a login with a code that it creates would get the user's
        // full role.
        if let CallerIdentity::Bearer(authenticated) = &caller.identity
            && self.mdm.read_local(|state| state.auth().is_api_key(authenticated.credential))
        {
            return Err(grpc_error_status::status(
                Reason::NotAllowed,
                "an API key cannot create a login; log in as a user first",
            ));
        }
        let user =
            caller.credential_owner().map_err(|refusal| self.mdm.audit_denial(&caller.name(String::new()), refusal))?;
        self.check_credential_share(caller)?;
        let secret = rand::random::<[u8; 32]>();
        let user_id = user_id_or_zero(user);
        let hash = bearer::hash(&secret).to_vec();
        let body = Body::CreateLoginCode(proto::CreateLoginCode { user_id, hash });
        let id = created_id(call.propose(None, body).await?)?;
        let code = Bearer::new(id, secret).to_string();
        Ok(Response::new(pb::CreateLoginCodeReply { code, valid_ms: LOGIN_CODE_MS }))
    }

    async fn list_users(&self, request: Request<pb::ListUsersRequest>) -> Reply<pb::ListUsersReply> {
        let call = &Call::of(&request)?;
        let now = self.mdm.log_time();
        let (_, users) = call
            .read(request.into_inner().stale, |state| {
                let mut counts: BTreeMap<UserId, [u32; 2]> = BTreeMap::new();
                for credential in unexpired(state, now) {
                    let Some(user) = credential.user else { continue };
                    let [logins, keys] = counts.entry(user).or_default();
                    match credential.kind {
                        CredentialKind::Login { .. } => *logins += 1,
                        CredentialKind::Key { .. } => *keys += 1,
                        CredentialKind::Code => {}
                    }
                }
                state
                    .auth()
                    .all_users()
                    .map(|user| row(user, counts.get(&user.id).copied().unwrap_or_default()))
                    .collect()
            })
            .await?;
        Ok(Response::new(pb::ListUsersReply { users }))
    }

    async fn create_user(&self, request: Request<pb::CreateUserRequest>) -> Reply<pb::UserRow> {
        let call = &Call::of(&request)?;
        let pb::CreateUserRequest { request, name, password, role, project } = request.into_inner();
        let salt = self.mdm.derive_secret(request, "password")?;
        let password_hash = password_hashing::hash(
            password,
            salt[..16].try_into().expect("32 bytes"),
            &self.mdm.read_local(|state| state.settings()),
        )
        .await?;
        call.propose_once(
            request,
            Body::CreateUser(proto::CreateUser { name: name.clone(), role, password_hash, project }),
        )
        .await?;
        self.user_named(&name).map(|user| Response::new(row(&user, [0; 2])))
    }

    async fn change_user(&self, request: Request<pb::ChangeUserRequest>) -> Reply<pb::UserRow> {
        let call = &Call::of(&request)?;
        let address = request.extensions().get::<Peer>().and_then(Peer::address);
        let pb::ChangeUserRequest { request, name, password, role, disabled, old_password, project } =
            request.into_inner();
        let caller = call.caller();
        let user = self.user_named(&name)?;
        if caller.role() != Some(Role::Admin) {
            if caller.user() != Some(user.id) || role.is_some() || disabled.is_some() || project.is_some() {
                self.require_admin(caller)?;
            }
            let stored = self.mdm.read_local(|state| state.auth().password_of(user.id).map(ToOwned::to_owned));
            let is_match = self.verify_password(caller.holder(), old_password, stored).await?;
            // Throttle here too, so that a stolen login cannot be used to brute-force the password.
            self.check_login_throttle(&user.name, address)?;
            if !is_match {
                self.login_throttle().record_failure(&user.name, address, Instant::now());
                return Err(self.mdm.audit_denial(
                    &caller.name(String::new()),
                    grpc_error_status::status(Reason::NotAllowed, "wrong old password"),
                ));
            }
            self.login_throttle().record_success(&user.name, address);
        }
        let password_hash = match password {
            Some(password) => {
                let _share = self.mdm.shares().password_checks.take(caller.holder().as_ref())?;
                let salt = self.mdm.derive_secret(request, "password")?;
                password_hashing::hash(
                    password,
                    salt[..16].try_into().expect("32 bytes"),
                    &self.mdm.read_local(|state| state.settings()),
                )
                .await?
            }
            None => String::new(),
        };
        let change = proto::ChangeUser { name: name.clone(), role, disabled, password_hash, project };
        call.propose_once(request, Body::ChangeUser(change)).await?;
        self.user_named(&name).map(|user| Response::new(row(&user, [0; 2])))
    }

    async fn delete_user(&self, request: Request<pb::DeleteUserRequest>) -> Reply<pb::DeleteUserReply> {
        let call = &Call::of(&request)?;
        let pb::DeleteUserRequest { request, name } = request.into_inner();
        call.propose_once(request, Body::DeleteUser(proto::DeleteUser { name })).await?;
        Ok(Response::new(pb::DeleteUserReply {}))
    }

    async fn create_key(&self, request: Request<pb::CreateKeyRequest>) -> Reply<pb::CreateKeyReply> {
        let call = &Call::of(&request)?;
        let pb::CreateKeyRequest { request, name, role, valid_ms, shared, project } = request.into_inner();
        let caller = call.caller();
        let user =
            caller.credential_owner().map_err(|refusal| self.mdm.audit_denial(&caller.name(String::new()), refusal))?;
        // The retry of the request that has filled the share must get its key.
        let stored = |id: RequestId| {
            self.mdm
                .read_local(|state| state.sessions().stored_outcome(id.client_id.into(), id.sequence.into()).is_some())
        };
        if !request.is_some_and(stored) {
            self.check_credential_share(caller)?;
        }
        let secret = self.mdm.derive_secret(request, "key")?;
        let secret = if valid_ms == 0 { secret } else { bearer::with_lifetime(secret, valid_ms) };
        // The state machine knows only log time (the Raft log's clock, which stops during an outage). An API key that
        // has expired by the wall clock alone would keep its name reserved.
        let now = self.mdm.log_time();
        if self.mdm.read_local(|state| is_expired_key(state, &name, now)) {
            call.propose(None, Body::DeleteKey(proto::DeleteKey { name: name.clone() })).await?;
        }
        let user_id = user_id_or_zero(user.filter(|_| !shared && project.is_empty()));
        let body = Body::CreateKey(proto::CreateKey {
            name,
            role,
            user_id,
            hash: bearer::hash(&secret).to_vec(),
            valid_ms,
            project,
        });
        let id = created_id(call.propose_once(request, body).await?)?;
        Ok(Response::new(pb::CreateKeyReply { key: Bearer::new(id, secret).to_string() }))
    }

    async fn list_keys(&self, request: Request<pb::ListKeysRequest>) -> Reply<pb::ListKeysReply> {
        let call = &Call::of(&request)?;
        let now = self.mdm.log_time();
        let (_, keys) = call
            .read(request.into_inner().stale, |state| {
                let owner = |key: &Credential| state.auth().all_users().find(|user| Some(user.id) == key.user);
                unexpired(state, now).filter_map(|key| key_row(state, key, owner(key), now)).collect()
            })
            .await?;
        Ok(Response::new(pb::ListKeysReply { keys }))
    }

    async fn delete_key(&self, request: Request<pb::DeleteKeyRequest>) -> Reply<pb::DeleteKeyReply> {
        let call = &Call::of(&request)?;
        let pb::DeleteKeyRequest { request, name } = request.into_inner();
        call.propose_once(request, Body::DeleteKey(proto::DeleteKey { name })).await?;
        Ok(Response::new(pb::DeleteKeyReply {}))
    }

    async fn set_access(&self, request: Request<pb::SetAccessRequest>) -> Reply<pb::SetAccessReply> {
        let call = &Call::of(&request)?;
        let is_cluster_process = request.extensions().get::<Peer>().is_some_and(Peer::is_cluster_process);
        let pb::SetAccessRequest { request, open, dry_run } = request.into_inner();
        let (_, (was_open, shut_out)) = call
            .read(false, |state| (!state.auth().requires_authentication(), state.auth().remote_components()))
            .await?;
        // When TLS is required, remote processes are authenticated by certificate and none is locked out.
        let shut_out = if open || self.mdm.group().tls().is_required() { Vec::new() } else { shut_out };
        if !dry_run {
            if let Some(first) = shut_out.first() {
                let what = format!(
                    "requiring authentication would lock out {first} and {} more: processes on other hosts \
                         need certificates; run `pflex cluster secure` first",
                    shut_out.len() - 1
                );
                return Err(grpc_error_status::status(Reason::Precondition, what));
            }
            if !open && !is_cluster_process && !matches!(call.caller().identity, CallerIdentity::Bearer(_)) {
                let what = "requiring authentication would lock out this caller; log in first, or run the command \
                     on an MDM's host as the user who runs that MDM";
                return Err(grpc_error_status::status(Reason::Precondition, what));
            }
            call.propose_once(request, Body::CloseAccess(proto::CloseAccess { open })).await?;
        }
        Ok(Response::new(pb::SetAccessReply { was_open, shut_out }))
    }
}

impl UsersService {
    pub(in crate::api) fn new(mdm: &Mdm) -> Self {
        Self { mdm: mdm.clone(), throttle: Arc::default() }
    }

    async fn verify_password(
        &self,
        holder: Option<Holder>,
        password: String,
        stored: Option<String>,
    ) -> Result<bool, Status> {
        let _share = self.mdm.shares().password_checks.take(holder.as_ref())?;
        password_hashing::verify(password, stored).await
    }

    /// Refuses a further login code or API key of a user who has a share of all credentials. Logins need no check: a
    /// user has only a few.
    fn check_credential_share(&self, caller: &Caller) -> Result<(), Status> {
        let (Some(holder), user, now) = (caller.holder(), caller.user(), self.mdm.log_time()) else { return Ok(()) };
        let (held, total) = self.mdm.read_local(|state| {
            let credentials = state.auth().unexpired_credentials(now);
            credentials.fold((0, 0), |(held, total), one| (held + usize::from(one.user == user), total + 1))
        });
        self.mdm.shares().credentials.check_rows(&holder, held, total).map_err(|why| {
            let what = format!("{why}; delete unused API keys, or wait until login codes expire");
            grpc_error_status::status(Reason::LimitReached, what)
        })
    }

    /// Refuses a password attempt while its user or source address is throttled after failed logins.
    fn check_login_throttle(&self, user: &str, address: Option<IpAddr>) -> Result<(), Status> {
        let wait = self.login_throttle().remaining_delay(user, address, Instant::now());
        if wait.is_zero() {
            return Ok(());
        }
        let what = format!("too many wrong passwords; try again in {} s", wait.as_secs() + 1);
        Err(grpc_error_status::overloaded(what, u64::try_from(wait.as_millis()).unwrap_or(u64::MAX)))
    }

    /// Authenticates a bearer token that came in the request body rather than in the metadata.
    fn authenticate_secret(
        &self,
        call: &Call,
        token: &str,
        authenticate: impl FnOnce(&State, CredentialId, TokenHash, LogTime) -> Result<AuthenticatedCaller, BearerRejection>,
    ) -> Result<AuthenticatedCaller, Status> {
        let refused = |what: String| {
            self.mdm.audit_denial(&call.caller().address, grpc_error_status::status(Reason::NotLoggedIn, what))
        };
        let bearer: Bearer = token.parse().map_err(|error: bearer::ParseBearerError| refused(error.to_string()))?;
        let id = CredentialId(bearer.id());
        let hash = TokenHash(bearer.hash());
        let now = self.mdm.log_time();
        let authenticated = match self.mdm.read_local(|state| authenticate(state, id, hash, now)) {
            Ok(_) if self.mdm.has_expired_by_wall_clock(&bearer) => Err(BearerRejection::Expired),
            authenticated => authenticated,
        };
        authenticated.map_err(|rejection| refused(credential_error_text(rejection).to_owned()))
    }

    fn require_admin(&self, caller: &Caller) -> Result<(), Status> {
        if caller.role() == Some(Role::Admin) {
            return Ok(());
        }
        Err(self.mdm.audit_denial(
            &caller.name(String::new()),
            grpc_error_status::status(Reason::NotAllowed, "this requires the admin role"),
        ))
    }

    fn user_named(&self, name: &str) -> Result<User, Status> {
        self.mdm
            .read_local(|state| state.auth().user_by_name(name).cloned())
            .ok_or_else(|| error::not_found("user", name))
    }

    fn login_throttle(&self) -> MutexGuard<'_, LoginThrottle> {
        self.throttle.lock().expect("no code panics while it holds this lock")
    }
}

impl Mdm {
    /// Derives a secret of 32 unpredictable bytes that are the same on a retry, so that the reply matches what the
    /// first attempt stored. Another MDM derives different bytes, and the state machine then rejects the request id as
    /// already used. Without a request id, each call gets new bytes.
    pub(in crate::api) fn derive_secret(&self, request: Option<RequestId>, what: &str) -> Result<[u8; 32], Status> {
        let Some(id) = request.filter(|id| id.client_id != 0) else { return Ok(rand::random()) };
        let mut context = hmac::Context::with_key(self.salt());
        context.update(what.as_bytes());
        context.update(&id.client_id.to_be_bytes());
        context.update(&id.sequence.to_be_bytes());
        context.sign().as_ref().try_into().map_err(|_| error::unexpected_result())
    }
}

/// Extracts the id of the object that a command created.
pub(crate) fn created_id((_, answer): (Revision, Answer)) -> Result<u64, Status> {
    match answer {
        Answer::Created(created) => Ok(created.id),
        _ => Err(error::unexpected_result()),
    }
}

fn user_id_or_zero(user: Option<UserId>) -> u64 {
    user.map_or(0, |user| user.0)
}

const fn remaining_ms(until: LogTime, now: LogTime) -> u64 {
    until.get().saturating_sub(now.get())
}

/// Milliseconds until a credential expires: the earlier of its deadlines in log time (the Raft log's clock) and by the
/// wall clock.
pub(crate) fn remaining_ms_by_both_clocks(until: LogTime, now: LogTime, wall_expiry_ms: Option<u64>) -> u64 {
    remaining_ms(until, now).min(wall_expiry_ms.unwrap_or(u64::MAX).saturating_sub(wall_ms()))
}

pub(crate) fn is_past(wall_expiry_ms: Option<u64>) -> bool {
    wall_expiry_ms.is_some_and(|expiry| expiry <= wall_ms())
}

fn unexpired(state: &State, now: LogTime) -> impl Iterator<Item = &Credential> {
    state
        .auth()
        .unexpired_credentials(now)
        .filter(|credential| !is_past(state.auth().credential_wall_expiry(credential.id, None)))
}

/// Whether the API key of this name has expired by the wall clock but not yet by log time (the Raft log's clock).
fn is_expired_key(state: &State, name: &str, now: LogTime) -> bool {
    let is_named =
        |credential: &&Credential| matches!(&credential.kind, CredentialKind::Key { name: key, .. } if key == name);
    state
        .auth()
        .unexpired_credentials(now)
        .find(is_named)
        .is_some_and(|key| is_past(state.auth().credential_wall_expiry(key.id, None)))
}

fn row(user: &User, [sessions, keys]: [u32; 2]) -> pb::UserRow {
    pb::UserRow {
        name: user.name.clone(),
        role: user.role.to_message().into(),
        disabled: user.disabled,
        created_at_ms: user.created_at_ms,
        last_login_at_ms: user.last_login_at_ms,
        sessions,
        keys,
        project: user.project.clone(),
    }
}

fn key_row(state: &State, key: &Credential, user: Option<&User>, now: LogTime) -> Option<pb::KeyRow> {
    let CredentialKind::Key { name, role, project } = &key.kind else { return None };
    Some(pb::KeyRow {
        name: name.clone(),
        role: user.map_or(*role, |user| user.role.min(*role)).to_message().into(),
        user: user.map_or("owner", |user| &user.name).to_owned(),
        project: user.map_or(project, |user| &user.project).clone(),
        shared: user.is_none(),
        created_at_ms: key.created_at_ms,
        valid_ms: key
            .until
            .map(|until| remaining_ms_by_both_clocks(until, now, state.auth().credential_wall_expiry(key.id, None))),
    })
}
