//! `pflex export`, `pflex diff` and `pflex apply`: a cluster's configuration as a file.
//!
//! [`parse`] and [`read`] turn a file and a cluster into the same [`model`], [`plan`] finds the steps between them, and
//! [`execute`] carries those out.

mod apply;
mod check;
mod execute;
mod export;
mod model;
mod parse;
mod plan;
mod read;
mod requests;
mod schema;
mod secrets;
mod step;
#[cfg(test)]
mod tests;
mod value;

use std::path::{Path, PathBuf};

use clap::builder::PossibleValuesParser;
use pflex_admin::mdm_read;
use pflex_proto::pb::{UserRole, WhoAmIReply, WhoAmIRequest};

pub(super) use self::apply::{ApplyArgs, apply};
use self::{
    model::{Cluster, File, Key, Problem},
    plan::Options,
    schema::{Field, Kind, Op, Place},
    step::Step,
};
use super::{CommandEnv, Target, shared::console::Console};
use crate::{
    base::{
        error::{Exit, Failure},
        text_file,
    },
    connection::session::{Freshness, Session},
    output::{self, Document, Record, Value},
};

/// One wrong pool can make a problem of every volume.
const MAX_PROBLEMS: usize = 50;
/// How many objects one sentence names.
const MAX_NAMED: usize = 5;

#[derive(clap::Args, Debug)]
pub(crate) struct ClusterArgs {
    #[command(flatten)]
    pub(crate) target: Target,
    /// The console that has the alert channels [default: as for `pflex alert`].
    #[arg(long, value_name = "URL")]
    console: Option<String>,
}

#[derive(clap::Args, Debug)]
#[command(after_help = "The output is TOML. Secrets appear as references to files.\n\n\
                        Examples:\n  pflex export > cluster.toml\n  pflex export --schema > pflex.schema.json")]
pub(crate) struct ExportArgs {
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
    /// Print the JSON schema of such files instead, for editors.
    #[arg(long)]
    schema: bool,
}

#[derive(clap::Args, Debug)]
pub(crate) struct FileArgs {
    #[command(flatten)]
    pub(crate) cluster: ClusterArgs,
    /// The file, as from `pflex export`; `-` is standard input.
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
    /// Also delete the objects of these kinds that the file lacks. Settings return to their defaults.
    #[arg(long, value_name = "KIND,...", value_delimiter = ',')]
    #[arg(value_parser = PossibleValuesParser::new(prunable().map(Kind::as_str).chain(["all"])))]
    prune: Vec<String>,
}

/// A client belongs to its host, and leaves with it.
fn prunable() -> impl Iterator<Item = Kind> {
    Kind::ALL.into_iter().filter(|kind| *kind != Kind::Client)
}

pub(super) async fn export(args: ExportArgs, env: &CommandEnv) -> Result<(), Failure> {
    if args.schema {
        return output::write_out(&format!("{:#}\n", export::json_schema()));
    }
    if env.options.output.is_some() {
        return Err(Failure::new(Exit::Usage, "an export is always TOML").remedy("omit -o"));
    }
    let session = env.session()?;
    let mut cluster = read::cluster(&session, &caller(&session).await?).await?;
    if cluster.project.is_none() {
        read::alert_channels(&mut cluster, &Console::resolve(session, args.cluster.console, &env.target)).await;
    }
    warn_of_unread(&cluster, "the export", |_| true);
    output::write_out(&export::export(&cluster))
}

pub(super) async fn diff(args: FileArgs, env: &CommandEnv) -> Result<Exit, Failure> {
    let planned = Planned::new(&args, false, env).await?;
    planned.print(env)?;
    Ok(if planned.steps.is_empty() { Exit::Done } else { Exit::Drift })
}

/// A file, its cluster, and the steps between them.
struct Planned {
    session: Session,
    console: Option<Console>,
    role: UserRole,
    file: File,
    cluster: Cluster,
    steps: Vec<Step>,
}

impl Planned {
    async fn new(args: &FileArgs, resend_secrets: bool, env: &CommandEnv) -> Result<Self, Failure> {
        let text = text_file::read_or_stdin("cluster file", &args.file)?;
        let file = parse::parse(&text).map_err(|problems| args.refusal(Exit::Usage, problems))?;
        let is_named = |kind: &Kind| args.prune.iter().any(|word| word == "all" || word == kind.as_str());
        let options = Options { prune: prunable().filter(is_named).collect(), resend_secrets };
        let session = env.session()?;
        let caller = caller(&session).await?;
        let mut cluster = read::cluster(&session, &caller).await?;
        let mut kinds = file.config.keys().map(|key| &key.kind).chain(&options.prune);
        let mut console = None;
        if cluster.project.is_none() && kinds.any(|kind| kind.place() == Place::Alerts) {
            let found = Console::resolve(session.clone(), args.cluster.console.clone(), &env.target);
            read::alert_channels(&mut cluster, &found).await;
            console = found.ok();
        }
        let steps = plan::plan(&file, &cluster, &options).map_err(|problems| args.refusal(Exit::Conflict, problems))?;
        warn_of_unread(&cluster, "--prune", |kind| options.prune.contains(&kind));
        let is_left = |(key, fields): &(&Key, &model::Fields)| {
            let is_kept = key.kind != Kind::Client && !options.prune.contains(&key.kind);
            is_kept && !file.config.contains_key(key) && !cluster.is_default_setting(key, fields)
        };
        let left: Vec<_> = cluster.managed().filter(is_left).map(|(key, _)| key).collect();
        if !left.is_empty() && options.prune.is_empty() {
            eprintln!("note: the file lacks {}; only --prune covers them", enumerate(&left));
        }
        Ok(Self { session, console, role: caller.role(), file, cluster, steps })
    }

    fn print(&self, env: &CommandEnv) -> Result<(), Failure> {
        let record = |step: &Step| {
            let change = |(field, from, to): (Field, Option<String>, String)| {
                Value::Object(vec![("key", field.as_str().into()), ("from", from.into()), ("to", to.into())])
            };
            Record::new(&step.key)
                .column("action", "ACTION", step.verb())
                .column("kind", "KIND", step.key.kind.as_str())
                .column("name", "NAME", step.key.full_name())
                .column("changes", "CHANGES", Value::List(changes(step).map(change).collect()).labelled(describe(step)))
                .wide("line", "LINE", self.file.line(&step.key, None).map(|line| line as u64))
        };
        env.print(&Document::List("changes", self.steps.iter().map(record).collect()))
    }

    /// Settings are applied before users.
    fn shortest_password(&self) -> u64 {
        let key = Key::new(Kind::Setting, "password.min_length");
        let planned = self.steps.iter().take_while(|step| step.key.kind == Kind::Setting).find(|step| step.key == key);
        planned.map(|step| &step.after).or(self.cluster.config.get(&key)).map_or(0, |it| it.number(Field::Value))
    }
}

impl FileArgs {
    fn name(&self) -> String {
        if self.file == Path::new("-") { "standard input".to_owned() } else { self.file.display().to_string() }
    }

    /// Prints the problems as a compiler does, so that editors can jump to them.
    fn refusal(&self, exit: Exit, mut problems: Vec<Problem>) -> Failure {
        let name = self.name();
        problems.sort();
        problems.dedup();
        for Problem { line, text } in problems.iter().take(MAX_PROBLEMS) {
            eprintln!("{name}{}: {text}", line.map(|line| format!(":{line}")).unwrap_or_default());
        }
        let count = if problems.len() == 1 { "1 problem".to_owned() } else { format!("{} problems", problems.len()) };
        Failure::new(exit, format!("{name} has {count}")).remedy("nothing was changed")
    }
}

async fn caller(session: &Session) -> Result<WhoAmIReply, Failure> {
    mdm_read!(session, "look up the current user", Freshness::Linearizable, Users.who_am_i(WhoAmIRequest {}))
}

fn warn_of_unread(cluster: &Cluster, subject: &str, matters: impl Fn(Kind) -> bool) {
    let noun = |kind: Kind| if kind.place() == Place::Alerts { "alert channels" } else { "users" };
    let mut unread: Vec<_> = cluster.unread.iter().filter(|it| matters(*it.0)).map(|it| (noun(*it.0), it.1)).collect();
    unread.dedup();
    unread.iter().for_each(|(noun, why)| eprintln!("warning: {subject} omits the {noun}: {why}"));
}

/// Returns the keys that a step changes, each with its old and its new value as in a file.
fn changes(step: &Step) -> impl Iterator<Item = (Field, Option<String>, String)> {
    step.shown().filter_map(|spec| {
        let before = step.before.get(spec.field).filter(|_| step.op != Op::Secrets);
        Some((spec.field, before.map(|value| spec.of.write(value)), spec.of.write(step.after.get(spec.field)?)))
    })
}

fn describe(step: &Step) -> String {
    let words = changes(step).map(|(field, from, to)| match from {
        Some(from) => format!("{field} {from} -> {to}"),
        None => format!("{field} {to}"),
    });
    words.collect::<Vec<_>>().join(", ")
}

fn enumerate(keys: &[&Key]) -> String {
    let named = keys.iter().take(MAX_NAMED).map(ToString::to_string).collect::<Vec<_>>().join(", ");
    match keys.len().saturating_sub(MAX_NAMED) {
        0 => named,
        more => format!("{named} and {more} more"),
    }
}
