//! The user's credentials for each cluster: `PFLEX_TOKEN` if set, else the login that `pflex login` saved in
//! `~/.config/pflex/logins.toml`, which only its owner can read.
//!
//! A login is matched to a cluster by any shared MDM address. Its access token lasts minutes and is renewed here before
//! it expires.
//!
//! MDMs recognise the OS user who runs them without a login, but the console always needs a token. That user's console
//! tokens are stored apart from the logins, so that no other command uses them.

use std::{env, path::PathBuf};

use pflex_admin::mdm_read;
use pflex_common::{
    clock::wall_ms,
    durable_file,
    mdm::{CallTimeouts, MdmClient},
    net::Endpoint,
};
use pflex_proto::{
    auth::bearer::Bearer,
    grpc_error_status::Reason,
    pb::{CreateLoginCodeRequest, LoginReply, LoginRequest, RefreshRequest},
    rpc,
};
use serde::{Deserialize, Serialize};

use crate::{
    base::error::{Exit, Failure},
    connection::{
        contexts,
        session::{Freshness, Session},
        sudo_user,
    },
};

/// A login's access token with less lifetime left is renewed, because it might expire in flight.
const RENEW_MARGIN_MS: u64 = 30_000;
const TOKEN_VARIABLE: &str = "PFLEX_TOKEN";

#[derive(Serialize, Deserialize, Default)]
struct LoginsFile {
    #[serde(default)]
    logins: Vec<Login>,
    /// The saved logins that the command line uses only for calls to the web console.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    console: Vec<Login>,
}

/// The outcome of renewing the access token of a login that the command line has saved.
enum RenewOutcome {
    /// The login's access token needs no renewal yet.
    StillValid,
    Renewed(Login),
    Expired,
    /// Renewing the access token failed without showing whether the saved login is still valid.
    Unknown,
}

/// A user's login to one cluster, saved on disk for later `pflex` commands.
#[derive(Serialize, Deserialize, Clone)]
pub(crate) struct Login {
    pub(crate) user: String,
    mdm: Vec<Endpoint>,
    access_token: String,
    access_until_ms: u64,
    pub(crate) refresh_token: String,
}

impl Login {
    /// Builds a saved login from the MDMs' reply to a login request.
    pub(crate) fn new(reply: &LoginReply, mdm: Vec<Endpoint>) -> Self {
        let LoginReply { user, access_token, access_ms, refresh_token, .. } = reply.clone();
        Self { user, mdm, access_token, access_until_ms: wall_ms().saturating_add(access_ms), refresh_token }
    }

    fn matches_cluster(&self, mdm: &[Endpoint]) -> bool {
        self.mdm.iter().any(|member| mdm.contains(member))
    }
}

/// Returns the API key, or the reference to its file, that the environment gives.
pub(crate) fn given_key() -> Option<String> {
    env::var(TOKEN_VARIABLE).ok().filter(|key| !key.is_empty())
}

/// Returns the bearer token for these MDMs, renewed if needed; `None` without a key or login.
pub(crate) async fn token(mdm: &MdmClient, timeouts: CallTimeouts) -> Result<Option<Bearer>, Failure> {
    if let Some(key) = given_key() {
        let key = crate::base::text_file::secret(&key)?
            .parse()
            .map_err(|error| Failure::new(Exit::Usage, format!("{TOKEN_VARIABLE}: {error}")))?;
        return Ok(Some(key));
    }
    // Without a home directory there is no saved login, and the command may not need one.
    let Ok(members) = path().map(|_| mdm.members()) else { return Ok(None) };
    let Some(login) = find(&members)? else { return Ok(None) };
    match renew(mdm, timeouts, &login).await {
        RenewOutcome::Renewed(newer) => {
            let access = newer.access_token.parse().ok();
            if !sudo_user::owns_config_dir() {
                store(newer)?;
            }
            Ok(access)
        }
        // Continue without a login token; if one is needed, the command's error says how to log in.
        RenewOutcome::Expired => {
            if !sudo_user::owns_config_dir() {
                forget(&members)?;
            }
            eprintln!("the login of {} has expired or was revoked", login.user);
            Ok(None)
        }
        // Use the current access token. If its renewal failed, the command's own request will report the cause.
        RenewOutcome::StillValid | RenewOutcome::Unknown => Ok(login.access_token.parse().ok()),
    }
}

async fn renew(mdm: &MdmClient, timeouts: CallTimeouts, login: &Login) -> RenewOutcome {
    if login.access_until_ms > wall_ms().saturating_add(RENEW_MARGIN_MS) {
        return RenewOutcome::StillValid;
    }
    let request = RefreshRequest { refresh_token: login.refresh_token.clone() };
    let refreshed = mdm.call(timeouts, rpc::Users::refresh, &request);
    match refreshed.await {
        Ok(reply) => {
            let refresh_token = login.refresh_token.clone();
            RenewOutcome::Renewed(Login { refresh_token, ..Login::new(&reply, login.mdm.clone()) })
        }
        Err(error) if error.reason() == Some(Reason::NotLoggedIn) => RenewOutcome::Expired,
        Err(_) => RenewOutcome::Unknown,
    }
}

/// Returns a token for the console: the user's key or login, else a login that the cluster grants to the OS user who
/// runs it.
pub(crate) async fn for_console(session: &Session) -> Result<Bearer, Failure> {
    let mdm = session.mdm();
    let timeouts = session.call_timeouts();
    if let Some(token) = token(mdm, timeouts).await? {
        return Ok(token);
    }
    let members = mdm.members();
    let saved = load()?.console.into_iter().find(|login| login.matches_cluster(&members));
    let mut login = match saved {
        Some(login) => match renew(mdm, timeouts, &login).await {
            RenewOutcome::StillValid | RenewOutcome::Unknown => return parse_token(&login),
            RenewOutcome::Renewed(newer) => Some(newer),
            RenewOutcome::Expired => None,
        },
        None => None,
    };
    if login.is_none() {
        login = Some(open_for_console(session, members.clone()).await?);
    }
    let login = login.expect("a missing login was created above");
    forget_for_console(&members)?;
    let mut file = load()?;
    file.console.push(login.clone());
    save(&file)?;
    parse_token(&login)
}

/// Logs in with a one-time code, which the cluster issues to the OS user who runs it, as `pflex up` does for the
/// browser.
async fn open_for_console(session: &Session, members: Vec<Endpoint>) -> Result<Login, Failure> {
    let what = "log in to the console";
    let fresh = Freshness::Linearizable;
    let code = mdm_read!(session, what, fresh, Users.create_login_code(CreateLoginCodeRequest {}))?.code;
    let request = LoginRequest { code, ..LoginRequest::default() };
    let reply = mdm_read!(session, what, fresh, Users.login(request))?;
    Ok(Login::new(&reply, members))
}

/// Drops a login that the console rejected: another cluster may have the same address.
pub(crate) fn forget_for_console(mdm: &[Endpoint]) -> Result<(), Failure> {
    let mut file = load()?;
    file.console.retain(|login| !login.matches_cluster(mdm));
    save(&file)
}

fn parse_token(login: &Login) -> Result<Bearer, Failure> {
    let damaged = |error| Failure::new(Exit::Failed, format!("the saved console login is invalid: {error}"));
    login.access_token.parse().map_err(damaged)
}

/// Returns the saved login for any of these MDMs.
pub(crate) fn find(mdm: &[Endpoint]) -> Result<Option<Login>, Failure> {
    Ok(load()?.logins.into_iter().find(|login| login.matches_cluster(mdm)))
}

/// Saves a login on disk for later commands, replacing the previous one for its cluster.
pub(crate) fn store(login: Login) -> Result<(), Failure> {
    let mut file = load()?;
    file.logins.retain(|other| !other.matches_cluster(&login.mdm));
    file.logins.push(login);
    save(&file)
}

/// Deletes the saved login for the cluster with these MDMs.
pub(crate) fn forget(mdm: &[Endpoint]) -> Result<(), Failure> {
    let mut file = load()?;
    file.logins.retain(|login| !login.matches_cluster(mdm));
    save(&file)
}

/// Drops the login of a previous cluster at these addresses, which the new cluster would reject.
pub(crate) fn forget_stale(mdm: &[Endpoint]) {
    // Ignore errors: if the logins file is damaged or read-only, the next command that needs it says so.
    if find(mdm).is_ok_and(|login| login.is_some()) {
        drop(forget(mdm));
    }
}

fn path() -> Result<PathBuf, Failure> {
    contexts::path().map(|path| path.with_file_name("logins.toml"))
}

fn load() -> Result<LoginsFile, Failure> {
    let path = path()?;
    let bytes = durable_file::read_if_exists(&path)
        .map_err(|error| Failure::io(&error, error.io().kind().into()).cause(error))?
        .unwrap_or_default();
    toml::from_str(&String::from_utf8_lossy(&bytes)).map_err(|error| {
        Failure::new(Exit::Usage, format!("{}: {}", path.display(), error.message()))
            .remedy("remove the logins file, and log in again")
    })
}

fn save(file: &LoginsFile) -> Result<(), Failure> {
    let path = path()?;
    let io = |error: durable_file::DurableError| Failure::io(&error, error.io().kind().into()).cause(error);
    if let Some(parent) = path.parent() {
        durable_file::create_dir(parent).map_err(io)?;
    }
    let text = toml::to_string(file).expect("the logins serialize to TOML");
    durable_file::replace_private(&path, text.as_bytes()).map_err(io)
}
