//! `pflex host`: manages the hosts that attach volumes over NVMe/TCP.

use clap::Subcommand;
use pflex_admin::{Admin, mdm_read};
use pflex_common::display::safety_warnings;
use pflex_proto::{
    network::Network,
    pb::{
        CreateHostWithOptionsRequest, DeleteRequest, EntityKind, GetHostConnectionRequest, HostConnection,
        HostIdentifiers, HostNamespace, ListRequest, NvmeHost, RenameKind, SetHostAuthenticationRequest,
        SetHostNetworksRequest,
    },
};

use super::{policy, texts};
use crate::{
    base::error::{Exit, Failure},
    cli::{
        Target,
        env::CommandEnv,
        help::name_completion::NameKind,
        shared::{
            label_selector::ListArgs,
            transfer_fields as fields,
            verbs::{self, ObjectKind},
            view::ViewArgs,
        },
    },
    connection::{
        lists::{freshness, list_named},
        session::{Freshness, Session},
    },
    output::{Document, Format, Record, Value, write_out},
    terminal::confirm::ConfirmArgs,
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

#[derive(clap::Args, Debug)]
pub(in crate::cli) struct CreateArgs {
    name: String,
    /// The host's NVMe qualified name, from its /etc/nvme/hostnqn.
    #[arg(long)]
    nqn: String,
    /// Require no secret. Anyone in the host's networks who knows the NQN can then use its volumes.
    #[arg(long)]
    no_auth: bool,
    /// Admit the host only from this network or address; may be repeated. By default it connects from anywhere.
    #[arg(long = "network", value_name = "CIDR", value_delimiter = ',')]
    networks: Vec<Network>,
    /// How its subsystem and devices are named, for good: pflex (the default), or powerflex for OpenStack.
    #[arg(long, value_name = "KIND")]
    identifiers: Option<HostIdentifiers>,
    /// Succeed if a host with this name and NQN exists, and has any networks and identifiers that are given.
    #[arg(long)]
    if_not_exists: bool,
}

#[derive(Subcommand, Debug)]
pub(in crate::cli) enum Verb {
    /// Create a host. Map volumes to it with `pflex volume map`.
    #[command(after_help = "Example:\n  pflex host create web1 --nqn nqn.2014-08.com.example:web1")]
    Create(CreateArgs),
    /// Print the command with which a host connects to all gateways. It contains the host's secrets.
    #[command(after_help = "Example:\n  pflex host connect-command web1")]
    ConnectCommand {
        #[arg(add = NameKind::Hosts.candidates())]
        name: String,
    },
    /// Change how a host authenticates, or where it may connect from.
    #[command(
        after_help = "Examples:\n  pflex host set web1 --new-secrets\n  pflex host set web1 --network 192.0.2.0/24"
    )]
    #[command(group = clap::ArgGroup::new("change").required(true))]
    Set {
        #[arg(add = NameKind::Hosts.candidates())]
        name: String,
        /// Require authentication, with new secrets. Connections stay, but new ones need the new connect command.
        #[arg(long, group = "change")]
        new_secrets: bool,
        /// Require no secret.
        #[arg(long, group = "change")]
        no_auth: bool,
        /// Replace its networks; may be repeated. Connections from elsewhere end.
        #[arg(long = "network", value_name = "CIDR", value_delimiter = ',', group = "change")]
        networks: Vec<Network>,
        /// Admit it from anywhere.
        #[arg(long, group = "change")]
        any_network: bool,
    },
    /// Show or change the policy for OpenStack: hosts that the PowerFlex API creates, also for an operator, get
    /// PowerFlex's identifiers and no secret, and connect only from the policy's networks.
    #[command(after_help = "Examples:\n  pflex host policy --network 192.0.2.0/24\n  pflex host policy --off")]
    Policy(policy::Args),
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
        Verb::Create(args) => env.print(&Document::One(record(&create(args, &session).await?))),
        Verb::ConnectCommand { name } => {
            let what = format!("get the connect command of host {name}");
            let request = GetHostConnectionRequest { name };
            print_connection(env, &mdm_read!(session, &what, FRESH, Hosts.get_connection(request))?)
        }
        Verb::Policy(args) => policy::run(args, env, &session).await,
        Verb::Set { name, new_secrets: false, no_auth: false, networks, any_network: _ } => {
            let what = format!("change host {name}");
            let request = SetHostNetworksRequest { request: None, name, networks: texts(&networks) };
            env.print(&Document::One(record(&session.change(&what, Admin::set_host_networks, request).await?)))
        }
        Verb::Set { name, new_secrets, .. } => {
            let what = format!("change host {name}");
            let request = SetHostAuthenticationRequest { request: None, name, required: new_secrets };
            let host = session.change(&what, Admin::set_host_authentication, request).await?;
            if new_secrets {
                eprintln!("warning: {}", safety_warnings::new_host_secrets(&host.name));
            }
            env.print(&Document::One(record(&host)))
        }
        Verb::List(view) => verbs::list::<Hosts>(env, &session, &view).await,
        Verb::Show { name, view } => verbs::show::<Hosts>(env, &session, &name, &view).await,
        Verb::Rename { name, new_name } => {
            Hosts::records(&session, &format!("rename host {name}"), list_named(FRESH, &name)).await?;
            verbs::rename::<Hosts>(env, &session, RenameKind::Sdc, &name, &new_name).await
        }
        Verb::Remove { name, confirm } => verbs::remove::<Hosts>(&session, &name, confirm).await,
    }
}

async fn create(args: CreateArgs, session: &Session) -> Result<NvmeHost, Failure> {
    let CreateArgs { name, nqn, no_auth: without_authentication, networks, identifiers, if_not_exists } = args;
    // An NQN that was read from a file may end in a carriage return.
    let what = format!("create host {name}");
    let nqn = nqn.trim().to_owned();
    let networks = texts(&networks);
    let existing = match if_not_exists {
        true => mdm_read!(session, &what, FRESH, Hosts.list(list_named(FRESH, &name))).ok(),
        false => None,
    };
    if let Some(host) = existing.and_then(|mut reply| reply.hosts.pop()).filter(|host| host.nqn == nqn) {
        if without_authentication && host.requires_authentication {
            eprintln!("warning: host {name} exists and needs a secret; `pflex host set {name} --no-auth` changes that");
        } else if !without_authentication && !host.requires_authentication {
            eprintln!("warning: host {name} exists and needs no secret; it was not changed");
        }
        let differs = identifiers.is_some_and(|it| it != host.identifiers())
            || (!networks.is_empty() && networks != host.networks);
        let why = format!("{what}: it exists with other networks or identifiers; see `pflex host show {name}`");
        return if differs { Err(Failure::new(Exit::Conflict, why)) } else { Ok(host) };
    }
    let identifiers = identifiers.unwrap_or_default().into();
    let request =
        CreateHostWithOptionsRequest { request: None, name, nqn, without_authentication, identifiers, networks };
    session.change(&what, Admin::create_host_with_options, request).await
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
        session.change(what, Admin::delete_client, request).await.map(drop)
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
    let networks = Value::from(host.networks.clone());
    Record::named(&host.name)
        .column("name", "NAME", &host.name)
        .wide("id", "ID", host.id)
        .column("nqn", "NQN", &host.nqn)
        .column("requires_authentication", "AUTHENTICATES", host.requires_authentication)
        .column("networks", "NETWORKS", if host.networks.is_empty() { networks.labelled("any") } else { networks })
        .detail("identifiers", "IDENTIFIERS", host.identifiers().label())
        .detail("subsystem_nqn", "SUBSYSTEM", fields::text(&host.subsystem_nqn))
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
