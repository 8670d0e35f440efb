//! `pflex sdc`: manages storage clients; with `--config` and no verb, runs the client daemon.

use std::time::Instant;

use clap::Subcommand;
use pflex_admin::{Admin, mdm_read};
use pflex_proto::pb::{
    ApproveSdcRequest, ComponentKind, CreateSdcRequest, DeleteRequest, EntityKind, ListRequest, RenameKind, SdcRow,
};

use super::sdc_stats;
use crate::{
    base::error::Failure,
    cli::{
        Target,
        env::CommandEnv,
        health::component_columns,
        help::name_completion::NameKind,
        nvme,
        shared::{
            label_selector::ListArgs,
            verbs::{self, ObjectKind},
            view::ViewArgs,
        },
        volume::wait_for_revocation,
    },
    connection::{
        lists::freshness,
        session::{Freshness, Session},
    },
    daemon::SdcArgs,
    output::{Record, Value},
    terminal::confirm::ConfirmArgs,
};

#[derive(clap::Args, Debug)]
#[command(arg_required_else_help = true, after_help = "Example:\n  pflex sdc --config /etc/pflex/sdc.toml")]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) target: Target,
    #[command(flatten)]
    pub(crate) daemon: SdcArgs,
    #[command(subcommand)]
    pub(crate) verb: Option<Verb>,
}

#[derive(Subcommand, Debug)]
pub(crate) enum Verb {
    /// List the storage clients.
    #[command(after_help = "Example:\n  pflex sdc list")]
    List {
        #[command(flatten)]
        view: ListArgs,
    },
    /// Show a storage client.
    #[command(after_help = "Example:\n  pflex sdc show sdc1")]
    Show {
        #[arg(add = NameKind::Clients.candidates())]
        name: String,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Show live IO statistics and throttling of mapped volumes, as reported by their clients.
    #[command(
        after_help = "Rates cover the last ten seconds; all other figures are since the client started. Latencies\n\
                      are in microseconds, as seen by the application, including time spent throttled.\n\n\
                      Example:\n  pflex sdc stats sdc1 -o wide --watch"
    )]
    Stats {
        /// Only this client.
        #[arg(add = NameKind::Clients.candidates())]
        name: Option<String>,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Add a storage client by name. Its process registers when it starts.
    #[command(after_help = "Example:\n  pflex sdc add sdc2")]
    Add {
        name: String,
        /// Succeed if the client already exists.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Allow a client to use its mapped volumes. New clients need approval if the setting `sdc.approval` is 1.
    #[command(after_help = "Example:\n  pflex sdc approve sdc2")]
    Approve {
        #[arg(add = NameKind::Clients.candidates())]
        name: String,
    },
    /// Revoke a client's approval. Its IO on all volumes stops before this returns; its mappings are kept.
    ///
    /// As with `volume unmap`, waiting longer than --timeout for unreachable servers requires --wait.
    #[command(after_help = "Example:\n  pflex sdc revoke sdc2")]
    Revoke {
        #[arg(add = NameKind::Clients.candidates())]
        name: String,
        /// Wait until the revocation is complete, regardless of --timeout.
        #[arg(long)]
        wait: bool,
    },
    /// Rename a storage client. The old name stays valid until its process registers under the new one.
    #[command(after_help = "Example:\n  pflex sdc rename sdc2 web1")]
    Rename {
        #[arg(add = NameKind::Clients.candidates())]
        name: String,
        new_name: String,
    },
    /// Remove a storage client that has no mapped volumes.
    #[command(after_help = "Example:\n  pflex sdc remove sdc2 --yes")]
    Remove {
        #[arg(add = NameKind::Clients.candidates())]
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

pub(crate) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    match verb {
        Verb::List { view } => verbs::list::<Clients>(env, &session, &view).await,
        Verb::Show { name, view } => verbs::show::<Clients>(env, &session, &name, &view).await,
        Verb::Stats { name, view } => sdc_stats::show(env, &session, name, &view).await,
        Verb::Add { name, if_not_exists } => {
            let what = format!("add client {name}");
            let request = CreateSdcRequest { request: None, name: name.clone(), if_not_exists };
            session.change(&what, Admin::create_client, request).await?;
            verbs::print::<Clients>(env, &session, &name).await
        }
        Verb::Approve { name } => {
            let request = ApproveSdcRequest { request: None, name: name.clone(), approved: true };
            session.change(&format!("approve client {name}"), Admin::approve_client, request).await?;
            verbs::print::<Clients>(env, &session, &name).await
        }
        Verb::Revoke { name, wait } => {
            let started = Instant::now();
            let what = format!("revoke client {name}");
            let request = ApproveSdcRequest { request: None, name: name.clone(), approved: false };
            let reply = session.change(&what, Admin::approve_client, request).await?;
            wait_for_revocation(&session, &what, ("revoked", "its IO"), started, &reply, wait).await?;
            verbs::print::<Clients>(env, &session, &name).await
        }
        Verb::Rename { name, new_name } => {
            verbs::rename::<Clients>(env, &session, RenameKind::Sdc, &name, &new_name).await
        }
        Verb::Remove { name, confirm } => {
            nvme::paths::warn_about_hosts_of(&session, &name).await?;
            verbs::remove::<Clients>(&session, &name, confirm).await
        }
    }
}

struct Clients;

impl ObjectKind for Clients {
    const ENTITY: EntityKind = EntityKind::Sdc;
    const NOUN: &'static str = "client";
    const PLURAL: &'static str = "clients";
    const COMMAND: &'static str = "sdc";
    const REMOVE: (&'static str, &'static str) = ("remove", "removed");

    async fn records(session: &Session, what: &str, request: ListRequest) -> Result<Vec<Record>, Failure> {
        let fresh = freshness(&request);
        let reply = mdm_read!(session, what, fresh, Admin.list_sdcs(request))?;
        Ok(reply.sdcs.iter().map(record).collect())
    }

    async fn add_details(session: &Session, name: &str, fresh: Freshness, record: Record) -> Result<Record, Failure> {
        let starts = component_columns::fetch_registrations(session, ComponentKind::Sdc, name, fresh).await?;
        Ok(component_columns::with_registrations(record, &starts))
    }

    async fn remove(session: &Session, what: &str, request: DeleteRequest) -> Result<(), Failure> {
        session.change(what, Admin::delete_client, request).await.map(drop)
    }
}

fn record(row: &SdcRow) -> Record {
    let sdc = row.sdc.clone().unwrap_or_default();
    let addresses = sdc.addresses.unwrap_or_default();
    let record = Record::named(&sdc.name)
        .column("name", "NAME", &sdc.name)
        .wide("id", "ID", sdc.id)
        .column("status", "STATUS", Value::state(&row.status))
        .column("approved", "APPROVED", sdc.approved)
        .column("nbd_address", "NBD", addresses.nbd)
        .wide("control_address", "CONTROL", addresses.control)
        .wide("management_address", "MANAGEMENT", addresses.management)
        .column("volumes", "VOLUMES", row.volumes);
    component_columns::columns(record, &row.component.clone().unwrap_or_default()).project(&sdc.project)
}
