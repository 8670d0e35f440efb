//! `pflex cluster secure`: from then on the cluster takes requests only of callers that it knows, and its hosts speak TLS with one
//! another.
//!
//! The second comes first, or processes on other hosts would be shut out: see [`Switch`]. A cluster of one host has nothing to do
//! there.

use pflex_common::mdm::Patience;
use pflex_proto::pb::{
    CreateUserRequest, ListUsersRequest, LoginRequest, SetAccessRequest, UserRole, users_client::UsersClient,
};

use super::{Tool, encryption::Switch, found};
use crate::{
    client::{Freshness, Session, ask, change},
    confirm,
    error::{Exit, Failure},
    logins::{self, Login},
    output::{Document, Record},
};

const SECURE: &str = "secure the cluster";
/// Whom the command makes if the cluster has nobody who could log in.
const FIRST_USER: &str = "admin";

pub(super) async fn secure(tool: &Tool, undo: bool, dry_run: bool) -> Result<(), Failure> {
    let session = tool.session()?;
    let Some(mut switch) = Switch::look(&session).await? else {
        // The MDMs are of an older build.
        return set_access(&session, undo, dry_run).await;
    };
    if undo {
        if switch.is_needed() && !switch.is_half_done() && !dry_run {
            switch.stop().await?;
        }
        if switch.is_half_done() {
            switch.go_back(tool, dry_run).await?;
        } else if switch.is_done() {
            eprintln!("hosts go on speaking TLS with one another");
        }
        return set_access(&session, undo, dry_run).await;
    }
    if !switch.is_needed() {
        return set_access(&session, undo, dry_run).await;
    }
    let is_first = !switch.knows_caller() && is_without_users(&session).await?;
    if !switch.knows_caller() && !is_first {
        let what = format!("{SECURE}: this caller would be shut out");
        return Err(Failure::new(Exit::Conflict, what)
            .remedy("log in first with `pflex login`, or ask on the host of an MDM as the user who runs it"));
    }
    if dry_run {
        switch.foretell().await?;
        if is_first {
            eprintln!("the cluster would get its first administrator, {FIRST_USER}, and show the password");
        }
        eprintln!("the cluster would take requests only of callers that it knows");
        return Ok(());
    }
    switch.go_over(tool).await?;
    // Not before: the password would be in plain text on the network.
    if is_first {
        make_first(tool, &session).await?;
    }
    // Another session, which says who calls now.
    set_access(&tool.session()?, undo, dry_run).await
}

async fn set_access(session: &Session, undo: bool, dry_run: bool) -> Result<(), Failure> {
    let what = if undo { "open the cluster" } else { SECURE };
    let request = SetAccessRequest { request: None, open: undo, dry_run };
    let reply = change!(session, what, UsersClient.set_access(request))?;
    for component in &reply.shut_out {
        eprintln!("{component} would be shut out");
    }
    if dry_run {
        let request = SetAccessRequest { dry_run: false, ..request };
        confirm::dry_run(session, async |session| change!(session, what, UsersClient.set_access(request))).await?;
    }
    let now = match (undo, reply.was_open == undo) {
        (true, true) => "the cluster is open already",
        (false, true) => "the cluster takes requests only of callers that it knows already",
        (true, false) if dry_run => "everybody who reaches the cluster would be an administrator",
        (false, false) if dry_run => "the cluster would take requests only of callers that it knows",
        (true, false) => "everybody who reaches the cluster is an administrator now",
        (false, false) => "the cluster takes requests only of callers that it knows now",
    };
    eprintln!("{now}");
    Ok(())
}

async fn is_without_users(session: &Session) -> Result<bool, Failure> {
    let request = ListUsersRequest { stale: false };
    Ok(ask!(session, SECURE, Freshness::Linearizable, UsersClient.list_users(request))?.users.is_empty())
}

/// Makes the first administrator and logs this user in as that one. The password is shown here and nowhere else.
async fn make_first(tool: &Tool, session: &Session) -> Result<(), Failure> {
    let (name, password) = (FIRST_USER.to_owned(), found::password());
    let create = CreateUserRequest {
        request: None,
        name: name.clone(),
        password: password.clone(),
        role: UserRole::Admin.into(),
    };
    change!(session, "make the first administrator", UsersClient.create_user(create))?;
    eprintln!("the password of {name} is shown this once");
    let row = Record::new(&name).column("user", "USER", &name).column("password", "PASSWORD", &password);
    tool.print(&Document::One(row))?;
    let request = LoginRequest { user: name.clone(), password, ..LoginRequest::default() };
    let reply = session.mdm().read(Patience::within(session.timeout()), |connection| {
        let request = request.clone();
        async move { UsersClient::new(connection).login(request).await }
    });
    let reply = reply.await.map_err(|error| {
        let what = format!("{SECURE}: log in as {name}: {error}");
        Failure::new(Exit::Unreachable, what)
            .remedy("log in with `pflex login`, and run the command again")
            .cause(error)
    })?;
    logins::keep(Login::new(&reply, session.mdm().members()))
}
