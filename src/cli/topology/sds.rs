//! `pflex sds`: manages storage servers; with `--config` and no verb, runs the server daemon.

use clap::Subcommand;
use pflex_admin::{Admin, mdm_read};
use pflex_proto::pb::{
    ComponentKind, ConfirmOffRequest, CreateSdsRequest, DeleteRequest, EntityKind, ListRequest, RenameKind, SdsRow,
};

use super::{drain, maintenance};
use crate::{
    base::error::Failure,
    cli::{
        Target,
        env::CommandEnv,
        health::component_columns,
        help::name_completion::NameKind,
        shared::{
            existing::Differences,
            label_selector::ListArgs,
            lookup::Names,
            verbs::{self, ObjectKind},
            view::ViewArgs,
        },
    },
    connection::{
        lists::freshness,
        session::{Freshness, Session},
    },
    daemon::SdsArgs,
    output::{Record, Value},
    steps::{change::run_confirmed, drain::DrainTarget},
    terminal::confirm::ConfirmArgs,
};

#[derive(clap::Args, Debug)]
#[command(arg_required_else_help = true, after_help = "Example:\n  pflex sds --config /etc/pflex/sds.toml")]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) target: Target,
    #[command(flatten)]
    pub(crate) daemon: SdsArgs,
    #[command(subcommand)]
    pub(crate) verb: Option<Verb>,
}

#[derive(Subcommand, Debug)]
pub(crate) enum Verb {
    /// List the storage servers.
    #[command(after_help = "Example:\n  pflex sds list --watch")]
    List {
        #[command(flatten)]
        view: ListArgs,
    },
    /// Show a storage server.
    #[command(after_help = "Example:\n  pflex sds show sds1")]
    Show {
        #[arg(add = NameKind::Servers.candidates())]
        name: String,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Add a storage server by name. Its process registers when it starts.
    #[command(after_help = "Example:\n  pflex sds add sds4 --domain default")]
    Add {
        name: String,
        /// The protection domain it belongs to.
        #[arg(long, add = NameKind::Domains.candidates())]
        domain: String,
        /// Its fault set, shared by servers that fail together [default: none; it fails independently].
        #[arg(long, add = NameKind::FaultSets.candidates())]
        fault_set: Option<String>,
        /// Succeed if the server already exists.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Rename a storage server. The old name stays valid until its process registers under the new one.
    #[command(after_help = "Example:\n  pflex sds rename sds4 rack2-sds1")]
    Rename {
        #[arg(add = NameKind::Servers.candidates())]
        name: String,
        new_name: String,
    },
    /// Enter or exit maintenance mode, for a planned stop of a storage server.
    #[command(
        arg_required_else_help = true,
        after_help = "Example:\n  pflex sds maintenance enter sds1 --wait\n  pflex sds maintenance enter sds1 --protected --wait\n  pflex sds maintenance exit sds1 --wait"
    )]
    Maintenance {
        #[command(subcommand)]
        verb: maintenance::Verb,
    },
    /// Move all replicas off a storage server so that it can be removed.
    #[command(
        after_help = "Refused if the other servers cannot hold its replicas. The drain runs in the background, a\n\
                      few placement groups at a time, and never reduces redundancy. The server gets no new\n\
                      replicas.\n\n\
                      Example:\n  pflex sds drain sds4 --wait\n  pflex sds remove sds4 --yes"
    )]
    Drain {
        #[arg(add = NameKind::Servers.candidates())]
        name: String,
        #[command(flatten)]
        how: drain::Args,
    },
    /// Give your word that servers are switched off, so that fencing does not wait for their grace.
    #[command(
        after_help = "Needed only when `pflex status` says that fencing waits, or to move a disk from a silent\n\
                      server of release 0.6.0. If one of them runs after all, it may still write to that disk, and\n\
                      a fenced client may still write there. The word holds until the server sends a heartbeat, or\n\
                      the MDM leader changes.\n\n\
                      Example:\n  pflex sds confirm-off sds2 sds3 --yes"
    )]
    ConfirmOff {
        #[arg(required = true, add = NameKind::Servers.candidates())]
        names: Vec<String>,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Remove a storage server that has no devices or has been drained.
    #[command(after_help = "Example:\n  pflex sds remove sds4 --yes")]
    Remove {
        #[arg(add = NameKind::Servers.candidates())]
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

pub(crate) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    match verb {
        Verb::List { view } => verbs::list::<Servers>(env, &session, &view).await,
        Verb::Show { name, view } => verbs::show::<Servers>(env, &session, &name, &view).await,
        Verb::Add { name, domain, fault_set, if_not_exists } => {
            let what = format!("add server {name}");
            let request = CreateSdsRequest {
                request: None,
                name: name.clone(),
                domain: domain.clone(),
                fault_set: fault_set.clone().unwrap_or_default(),
                if_not_exists,
            };
            let server = session.change(&what, Admin::create_server, request).await?;
            if if_not_exists && let Ok(sets) = Names::fault_sets(&session, Freshness::Linearizable).await {
                Differences::of_domain(&session, server.domain_id, Some(&domain))
                    .await
                    .of_object("fault-set", server.fault_set_id, &sets, fault_set.as_deref())
                    .warn(&format!("server {name}"));
            }
            verbs::print::<Servers>(env, &session, &name).await
        }
        Verb::Rename { name, new_name } => {
            verbs::rename::<Servers>(env, &session, RenameKind::Sds, &name, &new_name).await
        }
        Verb::Maintenance { verb } => {
            let name = maintenance::run(verb, env, &session).await?;
            verbs::print::<Servers>(env, &session, &name).await
        }
        Verb::Drain { name, how } => {
            drain::run(env, &session, &DrainTarget::Sds(name.clone()), &how).await?;
            verbs::print::<Servers>(env, &session, &name).await
        }
        Verb::ConfirmOff { names, confirm } => {
            let servers = names.join(", ");
            let request = ConfirmOffRequest { request: None, sds: names };
            let what = format!("count {servers} as switched off");
            let change = async |session: &Session| session.change(&what, Admin::confirm_off, request).await;
            if run_confirmed(&session, confirm, &what, "off", change).await?.is_some() {
                eprintln!("fencing no longer waits for the grace of {servers}, only up to 70 s for tokens to expire");
            }
            Ok(())
        }
        Verb::Remove { name, confirm } => verbs::remove::<Servers>(&session, &name, confirm).await,
    }
}

struct Servers;

impl ObjectKind for Servers {
    const ENTITY: EntityKind = EntityKind::Sds;
    const NOUN: &'static str = "server";
    const PLURAL: &'static str = "servers";
    const COMMAND: &'static str = "sds";
    const REMOVE: (&'static str, &'static str) = ("remove", "removed");
    const REMOVED_WITH: &'static str = " and its replicas";

    async fn records(session: &Session, what: &str, request: ListRequest) -> Result<Vec<Record>, Failure> {
        let fresh = freshness(&request);
        let domains = Names::domains(session, fresh).await?;
        let reply = mdm_read!(session, what, fresh, Admin.list_sds(request))?;
        // A project sees no servers, and may not list fault sets.
        let sets = if reply.sds.is_empty() { Names::default() } else { Names::fault_sets(session, fresh).await? };
        Ok(reply.sds.iter().map(|row| record(row, &domains, &sets)).collect())
    }

    async fn add_details(session: &Session, name: &str, fresh: Freshness, record: Record) -> Result<Record, Failure> {
        let starts = component_columns::fetch_registrations(session, ComponentKind::Sds, name, fresh).await?;
        Ok(component_columns::with_registrations(record, &starts))
    }

    async fn remove(session: &Session, what: &str, request: DeleteRequest) -> Result<(), Failure> {
        session.change(what, Admin::delete_server, request).await.map(drop)
    }
}

/// Describes each device that the server refuses to use, with the reason.
fn refused_devices(row: &SdsRow) -> Vec<String> {
    let refused = row.devices.iter().filter(|device| !device.refused.is_empty());
    refused.map(|device| format!("device {} ({}): {}", device.id, device.path, device.refused)).collect()
}

/// Whether all devices of the server are draining.
fn is_draining(row: &SdsRow) -> bool {
    !row.devices.is_empty() && row.devices.iter().all(|device| device.draining_since_ms.is_some())
}

fn record(row: &SdsRow, domains: &Names, sets: &Names) -> Record {
    let sds = row.sds.clone().unwrap_or_default();
    let addresses = sds.addresses.unwrap_or_default();
    let record = Record::named(&sds.name)
        .column("name", "NAME", &sds.name)
        .wide("id", "ID", sds.id)
        .column("status", "STATUS", Value::state(&row.status))
        .column("domain", "DOMAIN", domains.name_of(sds.domain_id))
        .wide("fault_set", "FAULT SET", Some(sds.fault_set_id).filter(|id| *id != 0).map(|id| sets.name_of(id)))
        .hidden("fault_set_id", sds.fault_set_id)
        .hidden("alive", sds.alive)
        .column("maintenance", "MAINTENANCE", sds.maintenance_since_ms.is_some())
        .hidden("protected_since", sds.protected_since_ms.map_or(Value::Null, Value::Time))
        .hidden("maintenance_since", sds.maintenance_since_ms.map_or(Value::Null, Value::Time))
        .column("draining", "DRAINING", is_draining(row))
        .column("data_address", "DATA", addresses.data)
        .wide("control_address", "CONTROL", addresses.control)
        .wide("management_address", "MANAGEMENT", addresses.management)
        .column("devices", "DEVICES", row.devices.len())
        .column(
            "capacity_bytes",
            "CAPACITY",
            Value::Bytes(row.devices.iter().map(|device| device.capacity_bytes).sum()),
        )
        .detail("refused", "REFUSED", Value::sentences(refused_devices(row)))
        .column("pgs_primary", "PRIMARY", row.pgs_primary)
        .column("pgs_in_sync", "IN SYNC", row.pgs_in_sync)
        .column("pgs_joining", "RESYNCING", row.pgs_joining);
    component_columns::columns(record, &row.component.clone().unwrap_or_default())
}
