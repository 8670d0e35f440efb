//! `pflex mgmt`: runs a console, or removes one from the cluster's list.

use pflex_admin::Admin;
use pflex_proto::pb::RemoveConsoleRequest;

use super::{CommandEnv, Target};
use crate::{
    base::error::Failure, connection::session::Session, daemon::MgmtArgs, steps::change::run_confirmed,
    terminal::confirm::ConfirmArgs,
};

#[derive(clap::Args, Debug)]
#[command(after_help = "Example:\n  pflex mgmt --config /etc/pflex/mgmt.toml")]
pub(super) struct Args {
    #[command(flatten)]
    pub(super) target: Target,
    #[command(flatten)]
    pub(super) daemon: MgmtArgs,
    #[command(subcommand)]
    pub(super) verb: Option<Verb>,
}

#[derive(clap::Subcommand, Debug)]
pub(super) enum Verb {
    /// Forget a console that no longer runs. To revoke its certificate, delete its join token.
    #[command(after_help = "Example:\n  pflex mgmt remove mgmt2 --yes")]
    Remove {
        /// The console's name, as in `pflex health`.
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

pub(super) async fn run(Verb::Remove { name, confirm }: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let what = format!("remove console {name}");
    let request = RemoveConsoleRequest { request: None, name: name.clone() };
    let remove = async |session: &Session| session.change(&what, Admin::remove_console, request).await;
    if run_confirmed(&env.session()?, confirm, &what, &name, remove).await?.is_some() {
        eprintln!("console {name} is removed");
    }
    Ok(())
}
