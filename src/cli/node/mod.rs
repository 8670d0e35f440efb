//! `pflex node`: whole machines, with all their daemons and disks.

mod maintenance;
mod remove;

use std::collections::BTreeSet;

use clap::Subcommand;
use pflex_admin::{Admin, mdm_read, node::daemons_of};
use pflex_proto::pb::{NodeChore, NodeDaemon, NodeRow, SetNodeFaultSetRequest, SetNodeWitnessRequest};

use crate::{
    base::{error::Failure, units::format_size},
    cli::{env::CommandEnv, help::name_completion::NameKind, shared::view::ViewArgs},
    connection::{
        lists::{expect_one, list_all, list_named},
        session::{Freshness, Session},
    },
    output::{Document, Record, Value},
    terminal::confirm::ConfirmArgs,
};

#[derive(Subcommand, Debug)]
pub(crate) enum Verb {
    /// List the nodes.
    #[command(after_help = "Example:\n  pflex node list -o wide")]
    List {
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Show a node, with its daemons and disks.
    #[command(after_help = "Example:\n  pflex node show node2")]
    Show {
        #[command(flatten)]
        node: NodeArg,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Change a node's fault set, or make it a witness. Replicas and votes follow by themselves.
    #[command(after_help = "Examples:\n  pflex node set node1 --fault-set rack1\n  pflex node set mdm5 --witness true")]
    Set {
        #[command(flatten)]
        node: NodeArg,
        #[command(flatten)]
        changes: Changes,
    },
    /// Take a turn to stop a node, or end it.
    #[command(
        subcommand,
        arg_required_else_help = true,
        after_help = "Example:\n  pflex node maintenance enter node2 --wait\n  pflex node maintenance exit node2 --wait"
    )]
    Maintenance(maintenance::Verb),
    /// Drain a node, and remove its server, client, console and MDM from the cluster. The node may be dead.
    #[command(after_help = "Waits by default for 24h. The removal continues if this command is interrupted.\n\n\
        Examples:\n  pflex node remove node3\n  pflex node remove node3 --cancel")]
    Remove {
        #[command(flatten)]
        node: NodeArg,
        /// Keep a node that is being removed. Daemons that are already removed stay so.
        #[arg(long, conflicts_with = "dry_run")]
        cancel: bool,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

#[derive(clap::Args, Debug)]
pub(crate) struct NodeArg {
    /// Its name, id or address, or the name of one of its daemons.
    #[arg(value_name = "NODE", add = NameKind::Nodes.candidates())]
    name: String,
}

#[derive(clap::Args, Debug)]
#[group(required = true, multiple = true)]
pub(crate) struct Changes {
    /// The nodes that fail together with it, such as its rack. A new name creates the fault set.
    #[arg(long, value_name = "NAME", add = NameKind::FaultSets.candidates())]
    fault_set: Option<String>,
    /// It fails independently of all other nodes.
    #[arg(long, conflicts_with = "fault_set")]
    no_fault_set: bool,
    /// Whether its MDM hands leadership on, as at a distant third site.
    #[arg(long, value_name = "BOOL")]
    witness: Option<bool>,
}

pub(crate) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    let show = async |name: &str, fresh| Ok(Document::One(record(&fetch(&session, name, fresh).await?)));
    match verb {
        Verb::List { view } => {
            let list = async || {
                let fresh = view.freshness();
                let reply = mdm_read!(session, "list nodes", fresh, Nodes.list(list_all(fresh)))?;
                Ok(Document::List("nodes", reply.nodes.iter().map(record).collect()))
            };
            view.show(env, list).await
        }
        Verb::Show { node, view } => view.show(env, async || show(&node.name, view.freshness()).await).await,
        Verb::Set { node: NodeArg { name }, changes } => {
            let what = format!("change node {name}");
            if let Some(fault_set) = changes.fault_set.or(changes.no_fault_set.then(String::new)) {
                let request = SetNodeFaultSetRequest { request: None, node: name.clone(), fault_set };
                session.change(&what, Admin::set_node_fault_set, request).await?;
            }
            if let Some(witness) = changes.witness {
                let request = SetNodeWitnessRequest { request: None, node: name.clone(), witness };
                session.change(&what, Admin::set_witness, request).await?;
            }
            env.print(&show(&name, Freshness::Linearizable).await?)
        }
        Verb::Maintenance(verb) => {
            let name = maintenance::run(verb, env, &session).await?;
            env.print(&show(&name, Freshness::Linearizable).await?)
        }
        Verb::Remove { node, cancel: true, .. } => remove::cancel(&session, &node.name).await,
        Verb::Remove { node, cancel: false, confirm } => remove::run(env, &session, &node.name, confirm).await,
    }
}

async fn fetch(session: &Session, name: &str, fresh: Freshness) -> Result<NodeRow, Failure> {
    let reply = mdm_read!(session, &format!("find node {name}"), fresh, Nodes.list(list_named(fresh, name)))?;
    expect_one(reply.nodes, "node", name)
}

fn record(row: &NodeRow) -> Record {
    let text = |text: &str| Some(text.to_owned()).filter(|text| !text.is_empty());
    let daemon = |daemon: &NodeDaemon| {
        Value::Object(vec![
            ("kind", daemon.kind_word().into()),
            ("name", (&daemon.name).into()),
            ("active", daemon.active.into()),
            ("version", (&daemon.version).into()),
            ("role", text(&daemon.role).into()),
        ])
    };
    let disks = row.devices.iter().map(|device| {
        let state = if device.alive { "in service" } else { "down" };
        format!("device {} ({}): {}, {state}", device.id, device.path, format_size(device.capacity_bytes))
    });
    let releases: BTreeSet<_> = row.daemons.iter().filter_map(|daemon| text(&daemon.version)).collect();
    Record::named(&row.name)
        .column("name", "NAME", &row.name)
        .detail("id", "ID", text(&row.id))
        .column("state", "STATE", &row.state)
        .column("address", "ADDRESS", text(&row.address))
        .wide("networks", "NETWORKS", Value::names(row.networks.clone()))
        .wide("host_name", "HOST NAME", text(&row.host_name))
        .column("fault_set", "FAULT SET", text(&row.fault_set))
        .wide("witness", "WITNESS", row.witness)
        .column("daemons", "DAEMONS", Value::List(row.daemons.iter().map(daemon).collect()).labelled(daemon_list(row)))
        .column("devices", "DEVICES", row.devices.len())
        .column("capacity_bytes", "CAPACITY", Value::Bytes(row.devices.iter().map(|it| it.capacity_bytes).sum()))
        .detail("disks", "DISKS", Value::sentences(disks.collect()))
        .column("releases", "RELEASE", Value::names(releases.into_iter().collect()))
        .detail("chore", "CHORE", row.chore.as_ref().map(describe))
}

fn describe(chore: &NodeChore) -> String {
    match chore.remedy.as_str() {
        "" => chore.description.clone(),
        remedy => format!("{}; {remedy}", chore.description),
    }
}

/// Names the daemons. Those of one kind are counted, unless something tells them apart.
fn daemon_list(row: &NodeRow) -> String {
    let labels: Vec<_> = row.daemons.iter().map(NodeDaemon::label).collect();
    let counted = |same: &[String]| match same {
        [one] => one.clone(),
        _ => format!("{} {}", same.len(), same[0]),
    };
    labels.chunk_by(PartialEq::eq).map(counted).collect::<Vec<_>>().join(", ")
}
