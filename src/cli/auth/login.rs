//! `pflex login`, `logout` and `whoami`.

use pflex_admin::mdm_read;
use pflex_common::mdm::MdmError;
use pflex_proto::{
    pb::{LoginRequest, LogoutRequest, UserRole, WhoAmIReply, WhoAmIRequest},
    rpc,
};

use super::user::role_name;
use crate::{
    base::error::{Exit, Failure},
    cli::{Target, env::CommandEnv},
    connection::{
        logins::{self, Login},
        session::Freshness,
    },
    output::{Document, Record},
    terminal::password::PasswordArgs,
};

#[derive(clap::Args, Debug)]
#[command(
    after_help = "A login expires 12 hours after its last use. It is stored in ~/.config/pflex/logins.toml, which\n\
                  only you can read. Programs use an API key instead (`pflex key create`), in the variable\n\
                  PFLEX_TOKEN.\n\n\
                  Examples:\n  pflex login alice\n  pflex login alice --password-stdin --mdm 10.0.0.1:8001"
)]
pub(crate) struct LoginArgs {
    #[command(flatten)]
    pub(crate) target: Target,
    /// Your user name in the cluster [default: $USER].
    user: Option<String>,
    #[command(flatten)]
    password: PasswordArgs,
}

#[derive(clap::Args, Debug)]
#[command(after_help = "Examples:\n  pflex logout\n  pflex logout --everywhere")]
pub(crate) struct LogoutArgs {
    #[command(flatten)]
    pub(crate) target: Target,
    /// End all your logins, including those on other hosts.
    #[arg(long)]
    everywhere: bool,
}

#[derive(clap::Args, Debug)]
#[command(after_help = "Example:\n  pflex whoami -o json | jq -r .role")]
pub(crate) struct WhoamiArgs {
    #[command(flatten)]
    pub(crate) target: Target,
}

pub(crate) async fn login(args: LoginArgs, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    let here = || std::env::var("USER").ok().filter(|user| !user.is_empty());
    let user = args
        .user
        .or_else(here)
        .ok_or_else(|| Failure::new(Exit::Usage, "no user name given and USER is not set; run `pflex login NAME`"))?;
    let password = args.password.read(&user)?;
    // Bypasses `mdm_read!`, which would send the credentials of the previous login.
    let request = LoginRequest { user: user.clone(), password, ..LoginRequest::default() };
    let reply = session.mdm().call(session.call_timeouts(), rpc::Users::login, &request);
    let reply = reply.await.map_err(|error| failure(&format!("log in as {user}"), error))?;
    logins::store(Login::new(&reply, session.mdm().members()))?;
    eprintln!("logged in as {}, {}", reply.user, role_name(reply.role));
    Ok(())
}

pub(crate) async fn logout(args: LogoutArgs, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    let members = session.mdm().members();
    let Some(login) = logins::find(&members)? else {
        return Err(Failure::new(Exit::NotFound, "you are not logged in to this cluster"));
    };
    let user = if args.everywhere { login.user.clone() } else { String::new() };
    let request = LogoutRequest { refresh_token: login.refresh_token, user };
    let reply = mdm_read!(session, "log out", Freshness::Linearizable, Users.logout(request));
    // Delete the saved login even if the logout request failed.
    logins::forget(&members)?;
    let ended = reply?.ended;
    eprintln!("logged out{}", if ended > 1 { format!(" of {ended} login sessions") } else { String::new() });
    Ok(())
}

pub(crate) async fn whoami(env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    let reply =
        mdm_read!(session, "look up the current user", Freshness::Linearizable, Users.who_am_i(WhoAmIRequest {}))?;
    let WhoAmIReply { name, role, access_ms, open, project } = reply;
    env.print(&Document::One(
        Record::new(&name)
            .column("name", "NAME", &name)
            .column("role", "ROLE", role_name(role))
            .column("cluster_open", "CLUSTER OPEN", open)
            .hidden("access_ms", access_ms)
            .shown_if(!project.is_empty(), |record| {
                record.column("project", "PROJECT", crate::cli::project::cell(&project))
            }),
    ))?;
    // The call needs no credential, so the MDM answers it even for a refused one.
    if role == i32::from(UserRole::Unspecified) && logins::given_key().is_some() {
        let refused = Failure::new(Exit::NotAllowed, "the cluster refuses the API key in PFLEX_TOKEN");
        return Err(refused.remedy("it has expired or was deleted; create another with `pflex key create`"));
    }
    Ok(())
}

fn failure(what: &str, error: MdmError) -> Failure {
    match error {
        MdmError::Refused(status) => Failure::status(what, *status),
        MdmError::NoLeader { .. } | MdmError::Unknown { .. } => {
            Failure::new(Exit::Unreachable, format!("{what}: {error}")).cause(error)
        }
    }
}
