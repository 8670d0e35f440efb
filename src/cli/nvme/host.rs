//! `pflex host`: manages the hosts that attach volumes over NVMe/TCP.

use clap::Subcommand;
use pflex_admin::{mdm_read, mdm_write};
use pflex_common::display::safety_warnings;
use pflex_proto::pb::{
    CreateHostRequest, DeleteRequest, EntityKind, GetHostConnectionRequest, HostConnection, HostNamespace, ListRequest,
    NvmeHost, RenameKind, SetHostAuthenticationRequest,
};

use crate::{
    cli::{
        CommandEnv, Target,
        help::name_completion::NameKind,
        shared::{
            generic_subcommands::{self, ObjectKind},
            id_to_name_lookup::{freshness, list_named},
            label_selector::ListArgs,
            transfer_fields as fields,
            watch_and_stale_flags::ViewArgs,
        },
    },
    confirm::ConfirmArgs,
    error::Failure,
    mdm_client::{Freshness, Session},
    output::{Document, Format, Record, Value, write_out},
};

const FRESH: Freshness = Freshness::Linearizable;

#[derive(clap::Args, Debug)]
#[command(arg_required_else_help = true)]
pub(in crate::cli) struct Args {
    #[command(flatten)]
    pub(in crate::cli) target: Target,
    #[command(subcommand)]
    pub(in crate::cli) verb: Verb,
}

#[derive(Subcommand, Debug)]
pub(in crate::cli) enum Verb {
    /// Create a host. Map volumes to it with `pflex volume map`.
    #[command(after_help = "Example:\n  pflex host create web1 --nqn nqn.2014-08.com.example:web1")]
    Create {
        name: String,
        /// The host's NVMe qualified name, from its /etc/nvme/hostnqn.
        #[arg(long)]
        nqn: String,
        /// Require no secret. Anyone who reaches a gateway and knows the NQN can then use the host's volumes.
        #[arg(long)]
        no_auth: bool,
        /// Succeed if a host with this name and NQN exists.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Print the command with which a host connects to all gateways. It contains the host's secrets.
    #[command(after_help = "Example:\n  pflex host connect-command web1")]
    ConnectCommand {
        #[arg(add = NameKind::Hosts.candidates())]
        name: String,
    },
    /// Change how a host authenticates. Its connections stay, but new ones need the new connect command.
    #[command(after_help = "Example:\n  pflex host set web1 --new-secrets")]
    #[command(group = clap::ArgGroup::new("change").args(["new_secrets", "no_auth"]).required(true))]
    Set {
        #[arg(add = NameKind::Hosts.candidates())]
        name: String,
        /// Require authentication, with new secrets.
        #[arg(long)]
        new_secrets: bool,
        /// Require no secret.
        #[arg(long)]
        no_auth: bool,
    },
    /// List the hosts and their paths.
    #[command(after_help = "Example:\n  pflex host list")]
    List(ListArgs),
    /// Show a host.
    #[command(after_help = "Example:\n  pflex host show web1")]
    Show {
        #[arg(add = NameKind::Hosts.candidates())]
        name: String,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Rename a host.
    #[command(after_help = "Example:\n  pflex host rename web1 shop1")]
    Rename {
        #[arg(add = NameKind::Hosts.candidates())]
        name: String,
        new_name: String,
    },
    /// Remove a host that has no volumes. Its connections end.
    #[command(after_help = "Example:\n  pflex host remove web1 --yes")]
    Remove {
        #[arg(add = NameKind::Hosts.candidates())]
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

pub(in crate::cli) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    match verb {
        Verb::Create { name, nqn, no_auth, if_not_exists } => {
            // An NQN that was read from a file may end in a carriage return.
            let nqn = nqn.trim().to_owned();
            let what = format!("create host {name}");
            let existing = match if_not_exists {
                true => mdm_read!(session, &what, FRESH, Hosts.list(list_named(FRESH, &name))).ok(),
                false => None,
            };
            let host = match existing.and_then(|mut reply| reply.hosts.pop()).filter(|host| host.nqn == nqn) {
                Some(host) => host,
                None => {
                    let request = CreateHostRequest { request: None, name, nqn, without_authentication: no_auth };
                    mdm_write!(session, &what, Hosts.create(request))?
                }
            };
            env.print(&Document::One(record(&host)))
        }
        Verb::ConnectCommand { name } => {
            let (what, request) =
                (format!("get the connect command of host {name}"), GetHostConnectionRequest { name });
            print_connection(env, &mdm_read!(session, &what, FRESH, Hosts.get_connection(request))?)
        }
        Verb::Set { name, new_secrets, no_auth: _ } => {
            let what = format!("change host {name}");
            let request = SetHostAuthenticationRequest { request: None, name, required: new_secrets };
            let host = mdm_write!(session, &what, Hosts.set_authentication(request))?;
            if new_secrets {
                eprintln!("warning: {}", safety_warnings::new_host_secrets(&host.name));
            }
            env.print(&Document::One(record(&host)))
        }
        Verb::List(view) => generic_subcommands::list::<Hosts>(env, &session, &view).await,
        Verb::Show { name, view } => generic_subcommands::show::<Hosts>(env, &session, &name, &view).await,
        Verb::Rename { name, new_name } => {
            Hosts::records(&session, &format!("rename host {name}"), list_named(FRESH, &name)).await?;
            generic_subcommands::rename::<Hosts>(env, &session, RenameKind::Sdc, &name, &new_name).await
        }
        Verb::Remove { name, confirm } => generic_subcommands::remove::<Hosts>(&session, &name, confirm).await,
    }
}

struct Hosts;

impl ObjectKind for Hosts {
    const ENTITY: EntityKind = EntityKind::Sdc;
    const NOUN: &'static str = "host";
    const PLURAL: &'static str = "hosts";
    const COMMAND: &'static str = "host";
    const REMOVE: (&'static str, &'static str) = ("remove", "removed");

    async fn records(session: &Session, what: &str, request: ListRequest) -> Result<Vec<Record>, Failure> {
        let fresh = freshness(&request);
        Ok(mdm_read!(session, what, fresh, Hosts.list(request))?.hosts.iter().map(record).collect())
    }

    async fn remove(session: &Session, what: &str, request: DeleteRequest) -> Result<(), Failure> {
        mdm_write!(session, what, Admin.delete_sdc(request)).map(drop)
    }
}

fn record(host: &NvmeHost) -> Record {
    let namespace = |namespace: &HostNamespace| {
        let fields = vec![
            ("nsid", namespace.id.into()),
            ("path", fields::text(&namespace.path)),
            ("volume", (&namespace.volume).into()),
            ("size_bytes", Value::Bytes(namespace.size_bytes)),
            ("access", if namespace.read_only { "ro" } else { "rw" }.into()),
        ];
        Value::Object(fields).labelled(format!("{}={}", namespace.id, namespace.volume))
    };
    let devices = host.namespaces.iter().filter(|it| !it.path.is_empty());
    let devices: Vec<_> = devices.map(|it| format!("{}={}", it.volume, it.path)).collect();
    Record::named(&host.name)
        .column("name", "NAME", &host.name)
        .wide("id", "ID", host.id)
        .column("nqn", "NQN", &host.nqn)
        .column("requires_authentication", "AUTHENTICATES", host.requires_authentication)
        .column("namespaces", "NAMESPACES", Value::List(host.namespaces.iter().map(namespace).collect()))
        .detail("devices", "DEVICES", devices)
        .column("connected_gateways", "PATHS", host.connected_gateways.clone())
        .column("active_gateway", "ACTIVE", fields::text(&host.active_gateway))
        .column("problem", "PROBLEM", fields::text(&host.problem))
}

fn print_connection(env: &CommandEnv, connection: &HostConnection) -> Result<(), Failure> {
    if matches!(env.options.output, None | Some(Format::Table | Format::Wide)) {
        return write_out(&format!("{}\n", connection.command));
    }
    let record = Record::new(&connection.command)
        .column("command", "COMMAND", &connection.command)
        .column("nqn", "NQN", &connection.nqn)
        .column("host_secret", "HOST SECRET", fields::text(&connection.host_secret))
        .column("controller_secret", "CONTROLLER SECRET", fields::text(&connection.controller_secret));
    env.print(&Document::One(record))
}
