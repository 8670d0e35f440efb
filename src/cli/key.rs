//! `pflex key`: keys by which programs are known to the cluster.

use std::time::Duration;

use clap::Subcommand;
use pflex_proto::pb::{CreateKeyRequest, DeleteKeyRequest, KeyRow, ListKeysRequest, users_client::UsersClient};

use super::{
    Target, Tool,
    names::only,
    user::{RoleArg, role_word},
    view::ViewArgs,
};
use crate::{
    client::{Freshness, Session, ask, change},
    confirm::{ConfirmArgs, confirmed},
    error::Failure,
    output::{Document, Record, Value},
    units::{format_duration, parse_duration},
};

const DAY_MS: u64 = 86_400_000;

#[derive(clap::Args, Debug)]
#[command(arg_required_else_help = true)]
pub(super) struct Args {
    #[command(flatten)]
    pub(super) target: Target,
    #[command(subcommand)]
    pub(super) verb: Verb,
}

#[derive(Subcommand, Debug)]
pub(super) enum Verb {
    /// Make a key and print it, this once.
    #[command(
        after_help = "A program shows it in the variable PFLEX_TOKEN, or as `authorization: Bearer KEY` in gRPC \
        metadata.\n\nExamples:\n  pflex key create nightly-backup --role operator --valid 90d -o name\n  \
        pflex key create grafana"
    )]
    Create {
        name: String,
        /// What the program may do; never more than who made the key.
        #[arg(long, value_enum, default_value = "monitor")]
        role: RoleArg,
        /// How long it is good, like 12h or 90d [default: until it is deleted].
        #[arg(long, value_parser = parse_duration, value_name = "TIME")]
        valid: Option<Duration>,
        /// Succeed if there is a key of this name already, which cannot be printed again.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// List the keys.
    #[command(after_help = "Example:\n  pflex key list")]
    List {
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Remove a key: from now on it lets nobody in.
    #[command(after_help = "Example:\n  pflex key delete nightly-backup --yes")]
    Delete {
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

pub(super) async fn run(verb: Verb, tool: &Tool) -> Result<(), Failure> {
    let session = tool.session()?;
    let fresh = Freshness::Linearizable;
    match verb {
        Verb::Create { name, role, valid, if_not_exists } => {
            if if_not_exists && let Some(key) = rows(&session, fresh).await?.iter().find(|key| key.name == name) {
                return tool.print(&Document::One(record(key)));
            }
            let valid_ms = valid.map_or(0, |valid| u64::try_from(valid.as_millis()).unwrap_or(u64::MAX));
            let request = CreateKeyRequest { request: None, name: name.clone(), role: role.message().into(), valid_ms };
            let key = change!(session, &format!("create key {name}"), UsersClient.create_key(request))?.key;
            // `-o name` prints the key alone, for a variable.
            tool.print(&Document::One(Record::new(&key).column("name", "NAME", &name).column("key", "KEY", &key)))
        }
        Verb::List { view } => {
            view.show(tool, async || {
                let keys = rows(&session, view.freshness()).await?;
                Ok(Document::List("keys", keys.iter().map(record).collect()))
            })
            .await
        }
        Verb::Delete { name, confirm: args } => {
            let found = rows(&session, fresh).await?.into_iter().filter(|key| key.name == name);
            only(found.collect(), "key", &name)?;
            let (what, request) =
                (format!("delete key {name}"), DeleteKeyRequest { request: None, name: name.clone() });
            let delete = async |session: &Session| change!(session, &what, UsersClient.delete_key(request));
            if confirmed(&session, args, &format!("remove key {name}"), &name, delete).await?.is_some() {
                eprintln!("key {name} is deleted");
            }
            Ok(())
        }
    }
}

async fn rows(session: &Session, fresh: Freshness) -> Result<Vec<KeyRow>, Failure> {
    let request = ListKeysRequest { stale: fresh.is_stale() };
    Ok(ask!(session, "list keys", fresh, UsersClient.list_keys(request))?.keys)
}

fn record(key: &KeyRow) -> Record {
    let left = match key.valid_ms {
        None => "until deleted".to_owned(),
        Some(ms @ DAY_MS..) => format!("{} d", ms / DAY_MS),
        Some(ms) => format_duration(Duration::from_millis(ms)),
    };
    Record::new(&key.name)
        .column("name", "NAME", &key.name)
        .column("role", "ROLE", role_word(key.role))
        .column("user", "MADE BY", &key.user)
        .column("valid", "VALID FOR", left)
        .hidden("valid_ms", key.valid_ms)
        .wide("created_at", "CREATED", Value::Time(key.created_at_ms))
}
