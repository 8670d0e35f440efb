//! `pflex topology`: prints all objects of the cluster as a tree.

use std::fmt::Write as _;

use pflex_admin::{mdm_read, pool::redundancy};
use pflex_common::display::{
    escape,
    names::{natural_order, without_repeated_kind},
    state_label,
};
use pflex_proto::pb::{Component, ComponentKind, ListRequest, TopologyRequest};

use crate::{
    base::{error::Failure, units::format_size},
    cli::{Target, env::CommandEnv, health::component_columns, shared::view::ViewArgs},
    connection::{
        lists::list_all,
        session::{Freshness, Session},
    },
    output::{self, Document, Format, Record, Value},
};

/// `pflex topology` lists at most this many volumes per pool and counts the rest.
const MAX_LISTED_VOLUMES: usize = 32;

#[derive(clap::Args, Clone, Debug)]
#[command(after_help = "Examples:\n  pflex topology\n  pflex topology --watch\n  pflex topology -o json")]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) target: Target,
    #[command(flatten)]
    view: ViewArgs,
}

pub(crate) async fn run(args: Args, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    let view = args.view;
    view.repeat(async || {
        let tree = tree(&session, view.freshness()).await?;
        match env.format(Format::Table) {
            Format::Table | Format::Wide => output::write_out(&tree.text()),
            format @ (Format::Json | Format::Yaml | Format::Csv | Format::Name) => {
                let record = Record::new(&tree.name)
                    .column("kind", "KIND", tree.kind)
                    .column("name", "NAME", &tree.name)
                    .column("note", "NOTE", &tree.note)
                    .column("children", "CHILDREN", Value::List(tree.children.iter().map(Node::value).collect()));
                output::print(&Document::One(record), format)
            }
        }
    })
    .await
}

/// One cluster object in the tree that `pflex topology` prints, with its children.
#[derive(Default, Debug)]
struct Node {
    kind: &'static str,
    name: String,
    /// The object's details in JSON, YAML and CSV. Scripts match this text, so its wording must not change.
    note: String,
    /// The details that `pflex topology` prints beside an object in its human-readable tree.
    label: String,
    children: Vec<Node>,
}

impl Node {
    fn new(kind: &'static str, name: impl Into<String>, note: impl Into<String>) -> Self {
        let note: String = note.into();
        Self { kind, name: name.into(), label: note.clone(), note, children: Vec::new() }
    }

    fn with_label(self, label: impl Into<String>) -> Self {
        Self { label: label.into(), ..self }
    }

    fn component(kind: &'static str, row: &Component) -> Self {
        let host = component_columns::describe_host(row);
        let last_seen = component_columns::last_seen(row);
        let details = |status: &str| {
            [status, host.as_str(), last_seen.as_str()]
                .into_iter()
                .filter(|part| !part.is_empty())
                .collect::<Vec<_>>()
                .join(", ")
        };
        Self::new(kind, &row.name, details(&row.status)).with_label(details(state_label(&row.status)))
    }

    fn text(&self) -> String {
        let mut text = String::new();
        self.write(&mut text, 0);
        text
    }

    fn write(&self, text: &mut String, depth: usize) {
        let label = if self.label.is_empty() { String::new() } else { format!("  {}", self.label) };
        let line = without_repeated_kind(&format!("{} {}", self.kind, self.name)) + &label;
        writeln!(text, "{:indent$}{}", "", escape::line(&line), indent = depth * 2)
            .expect("writing to a string does not fail");
        for same_kind in self.children.chunk_by(|a, b| a.kind == b.kind) {
            let mut children: Vec<&Self> = same_kind.iter().collect();
            children.sort_by(|a, b| natural_order(&a.name, &b.name));
            children.iter().for_each(|child| child.write(text, depth + 1));
        }
    }

    fn value(&self) -> Value {
        Value::Object(vec![
            ("kind", self.kind.into()),
            ("name", (&self.name).into()),
            ("note", (&self.note).into()),
            ("children", Value::List(self.children.iter().map(Self::value).collect())),
        ])
    }
}

async fn tree(session: &Session, fresh: Freshness) -> Result<Node, Failure> {
    let request: ListRequest = list_all(fresh);
    let what = "show the topology";
    let registry = mdm_read!(session, what, fresh, Discovery.topology(TopologyRequest { stale: fresh.is_stale() }))?;
    let domains = mdm_read!(session, what, fresh, Admin.list_domains(request.clone()))?.domains;
    let sets = mdm_read!(session, what, fresh, Topology.list_fault_sets(request.clone()))?.fault_sets;
    let pools = mdm_read!(session, what, fresh, Admin.list_pools(request.clone()))?.pools;
    let servers = mdm_read!(session, what, fresh, Admin.list_sds(request.clone()))?.sds;
    // Unlike the registry, this list has the NVMe hosts too.
    let clients = mdm_read!(session, what, fresh, Admin.list_sdcs(request.clone()))?.sdcs;
    let clients: Vec<Component> = clients.into_iter().filter_map(|row| row.component).collect();
    let volumes = mdm_read!(session, what, fresh, Admin.list_volumes(request))?.volumes;

    let id = pflex_proto::ids::ClusterId::from_slice(&registry.cluster_id).map(|id| id.to_string()).unwrap_or_default();
    let mut root = Node::new("cluster", id, format!("revision {}", registry.revision));
    let of_kind = |kind: ComponentKind| registry.components.iter().filter(move |row| row.kind() == kind);
    root.children.extend(of_kind(ComponentKind::Mdm).map(|row| Node::component("mdm", row)));
    root.children.extend(of_kind(ComponentKind::Mgmt).map(|row| Node::component("mgmt", row)));
    for domain in domains {
        let mut node = Node::new("domain", &domain.name, "");
        for row in pools.iter().filter(|row| row.pool.as_ref().is_some_and(|pool| pool.domain_id == domain.id)) {
            let Some(pool) = &row.pool else { continue };
            let capacity = format_size(row.capacity_bytes);
            let details = |unit: &str| format!("{}, {} {unit}, {capacity}", redundancy(pool), pool.pg_count);
            let mut pool_node = Node::new("pool", &pool.name, details("groups")).with_label(details("PGs"));
            let inside: Vec<_> =
                volumes.iter().filter(|volume| volume.pool_id == pool.id && volume.snapshot_of == 0).collect();
            for volume in inside.iter().take(MAX_LISTED_VOLUMES) {
                let name = |id| clients.iter().find(|row| row.id == id).map(|row| row.name.clone());
                let mapped: Vec<String> = volume.mappings.iter().filter_map(|m| name(m.sdc_id)).collect();
                let mapped =
                    if mapped.is_empty() { String::new() } else { format!(", mapped to {}", mapped.join(", ")) };
                pool_node.children.push(Node::new(
                    "volume",
                    &volume.name,
                    format!("{}{mapped}", format_size(volume.size_bytes)),
                ));
            }
            if let Some(more) = inside.len().checked_sub(MAX_LISTED_VOLUMES).filter(|more| *more > 0) {
                pool_node.children.push(Node::new("and", format!("{more} more volumes"), ""));
            }
            node.children.push(pool_node);
        }
        let mut without_fault_set = Vec::new();
        let mut by_set: Vec<(u32, Node)> = sets
            .iter()
            .filter(|set| set.domain_id == domain.id)
            .map(|set| (set.id, Node::new("fault-set", &set.name, "")))
            .collect();
        for row in &servers {
            let Some(sds) = row.sds.as_ref().filter(|sds| sds.domain_id == domain.id) else { continue };
            let mut server = row.component.as_ref().map_or_else(
                || Node::new("sds", &sds.name, &row.status).with_label(state_label(&row.status)),
                |found| Node::component("sds", found),
            );
            server.children.extend(row.devices.iter().map(|device| {
                let (state, label) = if device.alive { ("", "") } else { (", out of service", ", down") };
                let pool = pools.iter().filter_map(|row| row.pool.as_ref()).find(|pool| pool.id == device.pool_id);
                let pool = pool.map_or_else(|| "no pool".to_owned(), |pool| format!("pool {}", pool.name));
                let details = format!("{}, {}, {pool}", device.path, format_size(device.capacity_bytes));
                Node::new("device", device.id.to_string(), format!("{details}{state}"))
                    .with_label(format!("{details}{label}"))
            }));
            match by_set.iter_mut().find(|(id, _)| *id == sds.fault_set_id) {
                Some((_, set)) => set.children.push(server),
                None => without_fault_set.push(server),
            }
        }
        node.children.extend(by_set.into_iter().map(|(_, set)| set));
        node.children.extend(without_fault_set);
        root.children.push(node);
    }
    root.children.extend(clients.iter().map(|row| Node::component("sdc", row)));
    Ok(root)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tree_is_indented_and_the_same_as_data() {
        let mut root = Node::new("domain", "d", "");
        let row = Component {
            name: "s1".into(),
            status: "ACTIVE".into(),
            heard_ms_ago: Some(120_000),
            ..Component::default()
        };
        root.children.push(Node::component("sds", &row));
        let Value::Object(server) = root.children[0].value() else { panic!() };
        assert_eq!(server[2], ("note", "ACTIVE, 2 min ago".into()));
        assert_eq!(root.text(), "domain d\n  sds s1  active, 2 min ago\n");
        let Value::Object(fields) = root.value() else { panic!() };
        assert_eq!(fields.iter().map(|(key, _)| *key).collect::<Vec<_>>(), ["kind", "name", "note", "children"]);
    }
}
