//! `pflex cluster secure`: makes the cluster require authentication, and TLS between hosts.
//!
//! The migration to TLS ([`TlsMigration`]) comes first, because otherwise processes on other hosts would be locked out.
//! A single-host cluster skips it.

use pflex_admin::{Admin, mdm_read};
use pflex_common::{display::names::without_repeated_kind, mdm::CallTimeouts};
use pflex_proto::{
    pb::{CreateUserRequest, ListUsersRequest, LoginRequest, SetAccessRequest, UserRole},
    rpc,
};

use super::{CommandEnv, secure_init, tls::migration::TlsMigration};
use crate::{
    base::error::{Exit, Failure},
    connection::{
        logins::{self, Login},
        session::{Freshness, Session},
    },
    output::{Document, Record},
    steps::change,
};

const SECURE: &str = "secure the cluster";
/// The administrator that is created if the cluster has no users.
const FIRST_USER: &str = "admin";

pub(super) async fn secure(env: &CommandEnv, undo: bool, dry_run: bool) -> Result<(), Failure> {
    let session = env.session()?;
    let mut migration = TlsMigration::fetch(&session).await?;
    if undo {
        if migration.is_needed() && !migration.is_half_done() && !dry_run {
            migration.cancel().await?;
        }
        if migration.is_half_done() {
            migration.roll_back(env, dry_run).await?;
        } else if migration.is_done() {
            eprintln!("traffic between hosts still uses TLS: --undo does not reverse a finished TLS migration");
        }
        return set_access(&session, undo, dry_run).await;
    }
    if !migration.is_needed() {
        return set_access(&session, undo, dry_run).await;
    }
    let needs_first_admin = !migration.is_caller_authenticated() && has_no_users(&session).await?;
    if !migration.is_caller_authenticated() && !needs_first_admin {
        let what = format!("{SECURE}: you are not authenticated and would be locked out");
        return Err(Failure::new(Exit::Conflict, what)
            .remedy("log in first with `pflex login`, or run this on an MDM's host as the user who runs the MDM"));
    }
    if dry_run {
        migration.print_plan().await?;
        if needs_first_admin {
            eprintln!("the first administrator, {FIRST_USER}, would be created and its password shown");
        }
        eprintln!("the cluster would require authentication");
        return Ok(());
    }
    migration.enable_tls(env).await?;
    // Create the administrator only after the TLS migration, or its password would cross the network in plain text.
    if needs_first_admin {
        create_first_admin(env, &session).await?;
    }
    // Open a new MDM connection, which uses the administrator's login if one was just saved.
    set_access(&env.session()?, undo, dry_run).await
}

async fn set_access(session: &Session, undo: bool, dry_run: bool) -> Result<(), Failure> {
    let what = if undo { "stop requiring authentication" } else { SECURE };
    let request = SetAccessRequest { request: None, open: undo, dry_run };
    let reply = session.change(what, Admin::set_access, request).await?;
    for component in &reply.shut_out {
        eprintln!("{} would be locked out when the cluster requires authentication", without_repeated_kind(component));
    }
    if dry_run {
        let request = SetAccessRequest { dry_run: false, ..request };
        change::dry_run(session, async |session| session.change(what, Admin::set_access, request).await).await?;
    }
    let now = match (undo, reply.was_open == undo) {
        (true, true) => "the cluster already accepts unauthenticated requests",
        (false, true) => "the cluster already requires authentication",
        (true, false) if dry_run => "anyone who can reach the cluster would have administrator rights",
        (false, false) if dry_run => "the cluster would require authentication",
        (true, false) => "anyone who can reach the cluster now has administrator rights",
        (false, false) => "the cluster now requires authentication",
    };
    eprintln!("{now}");
    Ok(())
}

async fn has_no_users(session: &Session) -> Result<bool, Failure> {
    let request = ListUsersRequest { stale: false };
    Ok(mdm_read!(session, SECURE, Freshness::Linearizable, Users.list_users(request))?.users.is_empty())
}

/// Creates the first administrator, prints its password once, and logs in as it.
async fn create_first_admin(env: &CommandEnv, session: &Session) -> Result<(), Failure> {
    let name = FIRST_USER.to_owned();
    let password = secure_init::generate_password();
    let create = CreateUserRequest {
        request: None,
        name: name.clone(),
        password: password.clone(),
        role: UserRole::Admin.into(),
        project: String::new(),
    };
    session.change("create the first administrator", Admin::create_user, create).await?;
    eprintln!("the password of {name} is shown only once");
    let row = Record::new(&name).column("user", "USER", &name).column("password", "PASSWORD", &password);
    env.print(&Document::One(row))?;
    let request = LoginRequest { user: name.clone(), password, ..LoginRequest::default() };
    let reply = session.mdm().call(CallTimeouts::within(session.timeout()), rpc::Users::login, &request);
    let reply = reply.await.map_err(|error| {
        let what = format!("{SECURE}: log in as {name}: {error}");
        Failure::new(Exit::Unreachable, what)
            .remedy("log in with `pflex login`, and run the command again")
            .cause(error)
    })?;
    logins::store(Login::new(&reply, session.mdm().members()))
}
