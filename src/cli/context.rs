//! `pflex context`: lists the saved clusters and changes the current one. It contacts no cluster.

use clap::Subcommand;
use clap_complete::engine::{ArgValueCandidates, CompletionCandidate};

use super::{CommandEnv, shared::view::WatchArgs};
use crate::{
    base::error::Failure,
    connection::contexts::{self, ContextFile},
    output::{Document, Record},
};

#[derive(Subcommand, Debug)]
pub(super) enum Verb {
    /// List the contexts in ~/.config/pflex/config.toml.
    #[command(after_help = "Example:\n  pflex context list -o wide")]
    List {
        #[command(flatten)]
        watch: WatchArgs,
    },
    /// Make a context the current one, which commands use by default.
    #[command(after_help = "Example:\n  pflex context use prod")]
    Use {
        #[arg(add = ArgValueCandidates::new(candidates))]
        name: String,
    },
}

pub(super) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let path = contexts::path()?;
    match verb {
        Verb::List { watch } => {
            watch.repeat(async || env.print(&Document::List("contexts", records(&ContextFile::load(&path)?)))).await?;
        }
        Verb::Use { name } => {
            let previous = ContextFile::update(&path, |file| file.select(&name))??;
            let previous = previous.map(|previous| format!(" (was {previous})")).unwrap_or_default();
            eprintln!("the current context is now {name}{previous}");
        }
    }
    let is_set = |name: &&str| std::env::var(name).is_ok_and(|value| !value.is_empty());
    if let Some(variable) = ["PFLEX_MDM", "PFLEX_CONTEXT"].into_iter().find(is_set) {
        eprintln!("warning: {variable} is set and overrides the current context");
    }
    Ok(())
}

fn records(file: &ContextFile) -> Vec<Record> {
    let records = file.contexts().map(|(name, context)| {
        Record::named(name)
            .column("name", "NAME", name)
            .column("current", "CURRENT", file.current() == Some(name))
            .column("mdm", "MDM", context.mdm.iter().map(ToString::to_string).collect::<Vec<_>>())
            .wide("tls", "TLS", context.tls.as_ref().map(|dir| dir.display().to_string()))
            .wide("console", "CONSOLE", context.console.as_deref().map(without_credentials))
    });
    records.collect()
}

/// The console's address is written by hand, so it may contain `USER:PASSWORD@` or a token in its query.
fn without_credentials(url: &str) -> String {
    let (scheme, rest) = url.split_at(url.find("://").map_or(0, |at| at + "://".len()));
    let address = rest.rsplit_once('@').map_or(rest, |(_, address)| address);
    format!("{scheme}{}", address.split(['?', '#']).next().unwrap_or_default())
}

fn candidates() -> Vec<CompletionCandidate> {
    let file = contexts::path().and_then(|path| ContextFile::load(&path)).unwrap_or_default();
    file.contexts().map(|(name, _)| CompletionCandidate::new(name)).collect()
}
