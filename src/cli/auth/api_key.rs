//! `pflex key`: manages the API keys with which programs authenticate.

use std::time::Duration;

use clap::Subcommand;
use pflex_admin::{Admin, mdm_read};
use pflex_proto::pb::{CreateKeyRequest, DeleteKeyRequest, KeyRow, ListKeysRequest};

use super::user::{RoleArg, role_name};
use crate::{
    base::{
        error::Failure,
        units::{format_seconds, parse_duration},
    },
    cli::{
        env::CommandEnv,
        help::name_completion::NameKind,
        shared::{existing::Differences, view::ViewArgs},
    },
    connection::{
        lists::expect_one,
        session::{Freshness, Session},
    },
    output::{Document, Record, Value},
    steps::change::run_confirmed,
    terminal::confirm::ConfirmArgs,
};

#[derive(Subcommand, Debug)]
pub(crate) enum Verb {
    /// Create an API key. It is printed only once.
    #[command(
        after_help = "A program passes the key in the variable PFLEX_TOKEN, or as `authorization: Bearer KEY` in\n\
                      gRPC metadata.\n\n\
                      Examples:\n  \
                      pflex key create nightly-backup --role operator --valid 90d -o name\n  \
                      pflex key create grafana"
    )]
    Create {
        name: String,
        /// The key's role; unless it is shared, it never exceeds the present role of its creator.
        #[arg(long, value_enum, default_value = "monitor")]
        role: RoleArg,
        /// How long the key is valid, like 12h or 90d [default: until it is deleted].
        #[arg(long, value_parser = parse_duration, value_name = "TIME")]
        valid: Option<Duration>,
        /// The key belongs to no user, so it outlives your role and your account. For platforms and other services.
        #[arg(long)]
        shared: bool,
        /// Confine the key to a project. Implies --shared.
        #[arg(long, add = NameKind::Projects.candidates(), value_parser = clap::builder::NonEmptyStringValueParser::new())]
        project: Option<String>,
        /// Succeed if a key with this name already exists. That key cannot be printed again.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// List the API keys.
    #[command(after_help = "Example:\n  pflex key list")]
    List {
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Delete an API key. It is rejected from then on.
    #[command(after_help = "Example:\n  pflex key delete nightly-backup --yes")]
    Delete {
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

pub(crate) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    let fresh = Freshness::Linearizable;
    match verb {
        Verb::Create { name, role, valid, shared, project, if_not_exists } => {
            if if_not_exists && let Some(key) = rows(&session, fresh).await?.iter().find(|key| key.name == name) {
                Differences::default()
                    .shown_as("role", key.role, Some(role.to_proto().into()), |role| role_name(role).to_owned())
                    .of("shared", key.shared, shared.then_some(true))
                    .of("project", &key.project, Some(&project.unwrap_or_default()))
                    .of("an expiry", key.valid_ms.is_some(), Some(valid.is_some()))
                    .warn(&format!("API key {name}"));
                return env.print(&Document::One(record(key)));
            }
            let valid_ms = valid.map_or(0, |valid| u64::try_from(valid.as_millis()).unwrap_or(u64::MAX));
            let request = CreateKeyRequest {
                request: None,
                name: name.clone(),
                role: role.to_proto().into(),
                valid_ms,
                shared,
                project: project.unwrap_or_default(),
            };
            let key = session.change(&format!("create API key {name}"), Admin::create_key, request).await?.key;
            // `-o name` prints only the API key, for use in a shell variable.
            env.print(&Document::One(Record::new(&key).column("name", "NAME", &name).column("key", "KEY", &key)))
        }
        Verb::List { view } => {
            view.show(env, async || {
                let keys = rows(&session, view.freshness()).await?;
                Ok(Document::List("keys", keys.iter().map(record).collect()))
            })
            .await
        }
        Verb::Delete { name, confirm: args } => {
            let found = rows(&session, fresh).await?.into_iter().filter(|key| key.name == name);
            expect_one(found.collect(), "key", &name)?;
            let what = format!("delete API key {name}");
            let request = DeleteKeyRequest { request: None, name: name.clone() };
            let delete = async |session: &Session| session.change(&what, Admin::delete_key, request).await;
            if run_confirmed(&session, args, &format!("remove API key {name}"), &name, delete).await?.is_some() {
                eprintln!("API key {name} is deleted");
            }
            Ok(())
        }
    }
}

async fn rows(session: &Session, fresh: Freshness) -> Result<Vec<KeyRow>, Failure> {
    let request = ListKeysRequest { stale: fresh.is_stale() };
    Ok(mdm_read!(session, "list API keys", fresh, Users.list_keys(request))?.keys)
}

fn record(key: &KeyRow) -> Record {
    const DAY_MS: u64 = 86_400_000;
    let left = match key.valid_ms {
        None => "until deleted".to_owned(),
        Some(ms @ DAY_MS..) => format!("{} d", ms / DAY_MS),
        Some(ms) => format_seconds(ms),
    };
    Record::named(&key.name)
        .column("name", "NAME", &key.name)
        .column("role", "ROLE", role_name(key.role))
        .column("user", "CREATED BY", &key.user)
        .column("valid", "VALID FOR", left)
        .hidden("valid_ms", key.valid_ms)
        .wide("shared", "SHARED", key.shared)
        .project(&key.project)
        .wide("created_at", "CREATED", Value::Time(key.created_at_ms))
}
