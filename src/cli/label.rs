//! `pflex label`: key-value labels on objects, for people and automation. They do not affect the cluster's behaviour.

use std::collections::BTreeMap;

use clap::{Subcommand, ValueEnum};
use pflex_admin::Admin;
use pflex_proto::pb::{EntityKind, PropertiesRow, SetLabelsRequest};

use super::{CommandEnv, shared::view::ViewArgs};
use crate::{
    base::error::Failure,
    connection::session::{Freshness, Session},
    output::{Document, Record},
};

#[derive(Subcommand, Debug)]
pub(super) enum Verb {
    /// Add or change labels of an object, keeping its other labels.
    #[command(after_help = "Example:\n  pflex label set volume db owner=billing tier=gold")]
    Set {
        kind: Kind,
        /// The object's name, or id:N.
        name: String,
        #[arg(required = true, value_name = "KEY=VALUE", value_parser = parse_label)]
        labels: Vec<(String, String)>,
    },
    /// Remove labels from an object.
    #[command(after_help = "Example:\n  pflex label unset volume db tier")]
    Unset {
        kind: Kind,
        /// The object's name, or id:N.
        name: String,
        #[arg(required = true)]
        keys: Vec<String>,
    },
    /// List the labels of all objects, of one kind, or of one object.
    #[command(after_help = "Example:\n  pflex label list volume db")]
    List {
        kind: Option<Kind>,
        name: Option<String>,
        #[command(flatten)]
        view: ViewArgs,
    },
}

/// The kinds of object that can have labels.
#[derive(ValueEnum, Clone, Copy, Debug)]
pub(super) enum Kind {
    Domain,
    Pool,
    FaultSet,
    Sds,
    Device,
    Sdc,
    Volume,
    Schedule,
}

impl From<Kind> for EntityKind {
    fn from(kind: Kind) -> Self {
        match kind {
            Kind::Domain => Self::Domain,
            Kind::Pool => Self::Pool,
            Kind::FaultSet => Self::FaultSet,
            Kind::Sds => Self::Sds,
            Kind::Device => Self::Device,
            Kind::Sdc => Self::Sdc,
            Kind::Volume => Self::Volume,
            Kind::Schedule => Self::Schedule,
        }
    }
}

pub(super) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    let (kind, name, labels): (EntityKind, _, _) = match verb {
        Verb::Set { kind, name, labels } => (kind.into(), name, labels.into_iter().collect()),
        Verb::Unset { kind, name, keys } => {
            (kind.into(), name, keys.into_iter().map(|key| (key, String::new())).collect())
        }
        Verb::List { kind, name, view } => {
            let kind = kind.map(Into::into).unwrap_or_default();
            let name = name.unwrap_or_default();
            return view.show(env, async || list(&session, view.freshness(), kind, &name).await).await;
        }
    };
    let what = format!("label {} {name}", kind.label());
    let request = SetLabelsRequest { request: None, kind: kind.into(), name: name.clone(), labels };
    session.change(&what, Admin::set_labels, request).await?;
    env.print(&list(&session, Freshness::Linearizable, kind, &name).await?)
}

async fn list(session: &Session, fresh: Freshness, kind: EntityKind, name: &str) -> Result<Document, Failure> {
    let reply = session.admin(fresh).await?.properties(kind, name).await.map_err(session.failed("list labels"))?;
    Ok(Document::List("labels", reply.rows.iter().flat_map(records).collect()))
}

fn records(row: &PropertiesRow) -> impl Iterator<Item = Record> {
    row.labels.iter().collect::<BTreeMap<_, _>>().into_iter().map(|(key, value)| {
        Record::new(key)
            .sorted_by(format!("{} {}", row.kind().label(), row.name))
            .column("kind", "KIND", row.kind().label())
            .column("name", "NAME", &row.name)
            .wide("id", "ID", row.id)
            .column("key", "KEY", key)
            .column("value", "VALUE", value)
    })
}

fn parse_label(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').filter(|(_, value)| !value.is_empty()).ok_or("give KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}
