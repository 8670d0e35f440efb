//! `pflex project`: teams that share the cluster, each with its own volumes and a quota.

use clap::{Subcommand, ValueEnum};
use pflex_admin::{Admin, mdm_read};
use pflex_proto::pb::{
    AssignProjectRequest, DeleteRequest, EntityKind, ListRequest, PoolNames, ProjectChange, ProjectRow,
    SetProjectRequest, WhoAmIRequest,
};

use crate::{
    base::{
        error::{Exit, Failure},
        units::{format_size, parse_rate, parse_size},
    },
    cli::{
        env::CommandEnv,
        help::name_completion::NameKind,
        shared::{existing::Differences, view::ViewArgs},
    },
    connection::{
        lists::{expect_one, freshness, list_all, list_named},
        session::{Freshness, Session},
    },
    output::{Document, Record, Value},
    steps::change::run_confirmed,
    terminal::confirm::ConfirmArgs,
};

#[derive(Subcommand, Debug)]
pub(crate) enum Verb {
    /// Create a project.
    #[command(after_help = "Examples:\n  pflex project create shop --quota 20TiB --iops 5000\n  \
                            pflex key create k8s-shop --role operator --project shop")]
    Create {
        name: String,
        #[command(flatten)]
        limits: Limits,
        /// Succeed without changes if the project already exists.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// List the projects, with what they use.
    #[command(after_help = "Example:\n  pflex project list")]
    List {
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Show a project.
    #[command(after_help = "Example:\n  pflex project show shop")]
    Show {
        #[arg(add = NameKind::Projects.candidates())]
        name: String,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Change a project's limits. Existing volumes and mappings are not affected.
    #[command(after_help = "Example:\n  pflex project set shop --quota 30TiB")]
    Set {
        #[arg(add = NameKind::Projects.candidates())]
        name: String,
        #[command(flatten)]
        limits: Limits,
    },
    /// Give volumes with their snapshots, clients or schedules to a project.
    #[command(after_help = "Example:\n  pflex project assign shop volume db wal")]
    Assign {
        #[arg(add = NameKind::Projects.candidates(), value_parser = clap::builder::NonEmptyStringValueParser::new())]
        project: String,
        #[command(flatten)]
        objects: Objects,
    },
    /// Take volumes with their snapshots, clients or schedules out of their project.
    #[command(after_help = "Example:\n  pflex project unassign sdc app1")]
    Unassign(Objects),
    /// Delete a project to which nothing belongs. Its backups stay.
    #[command(after_help = "Example:\n  pflex project delete shop --yes")]
    Delete {
        #[arg(add = NameKind::Projects.candidates())]
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

#[derive(clap::Args, Debug)]
pub(crate) struct Limits {
    /// The most that the sizes of its writable volumes may add up to, like 20TiB; 0 for no limit.
    #[arg(long, value_parser = parse_size, value_name = "SIZE")]
    quota: Option<u64>,
    /// The most snapshots that it may have; 0 for no limit.
    #[arg(long, value_name = "N")]
    max_snapshots: Option<u32>,
    /// Maximum IOPS of a new mapping, unless that or its volume has a limit; 0 for no limit.
    #[arg(long)]
    iops: Option<u64>,
    /// Likewise the maximum bytes per second, like 100MB/s.
    #[arg(long, value_parser = parse_rate)]
    bandwidth: Option<u64>,
    /// The only pools that it may use, separated by commas; '' for all.
    #[arg(long, value_name = "POOLS", value_delimiter = ',', add = NameKind::Pools.candidates())]
    pools: Option<Vec<String>>,
}

#[derive(clap::Args, Debug)]
pub(crate) struct Objects {
    kind: Kind,
    #[arg(required = true)]
    names: Vec<String>,
}

#[derive(ValueEnum, Clone, Copy, Debug)]
enum Kind {
    Volume,
    Sdc,
    Schedule,
}

pub(crate) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    let fresh = Freshness::Linearizable;
    match verb {
        Verb::Create { name, limits, if_not_exists } => {
            let all = if if_not_exists { rows(&session, list_all(fresh)).await? } else { Vec::new() };
            let row = match all.into_iter().find(|row| row.project.as_ref().is_some_and(|it| it.name == name)) {
                Some(existing) => {
                    warn_of_differences(&existing, limits.into());
                    existing
                }
                None => set(&session, name, true, limits.into()).await?,
            };
            if mdm_read!(session, "look up the current user", fresh, Users.who_am_i(WhoAmIRequest {}))?.open {
                eprintln!("warning: a caller without a key is an administrator here; see `pflex cluster secure`");
            }
            env.print(&Document::One(record(row)))
        }
        Verb::List { view } => {
            let list = async || rows(&session, list_all(view.freshness())).await;
            view.show(env, async || Ok(Document::List("projects", list().await?.into_iter().map(record).collect())))
                .await
        }
        Verb::Show { name, view } => {
            view.show(env, async || Ok(Document::One(record(find(&session, view.freshness(), &name).await?)))).await
        }
        Verb::Set { name, limits } => {
            let change = ProjectChange::from(limits);
            if change == ProjectChange::default() {
                return Err(Failure::new(Exit::Usage, "nothing to change for this project")
                    .remedy("give --quota, --max-snapshots, --iops, --bandwidth or --pools"));
            }
            env.print(&Document::One(record(set(&session, name, false, change).await?)))
        }
        Verb::Assign { project, objects } => assign(&session, &project, objects).await,
        Verb::Unassign(objects) => assign(&session, "", objects).await,
        Verb::Delete { name, confirm } => {
            let what = format!("delete project {name}");
            let request = DeleteRequest { request: None, name: name.clone() };
            let delete = async |session: &Session| session.change(&what, Admin::delete_project, request).await;
            if run_confirmed(&session, confirm, &format!("remove project {name}"), &name, delete).await?.is_some() {
                eprintln!("project {name} is deleted");
            }
            Ok(())
        }
    }
}

impl From<Limits> for ProjectChange {
    fn from(Limits { quota, max_snapshots, iops, bandwidth, pools }: Limits) -> Self {
        let pools = pools.map(|names| PoolNames { names: names.into_iter().filter(|name| !name.is_empty()).collect() });
        Self { quota_bytes: quota, max_snapshots, iops_limit: iops, bandwidth_limit: bandwidth, pools }
    }
}

fn warn_of_differences(row: &ProjectRow, requested: ProjectChange) {
    let Some(project) = &row.project else { return };
    Differences::default()
        .shown_as("quota", project.quota_bytes, requested.quota_bytes, format_size)
        .of("max-snapshots", project.max_snapshots, requested.max_snapshots)
        .of("iops", project.iops_limit, requested.iops_limit)
        .shown_as("bandwidth", project.bandwidth_limit, requested.bandwidth_limit, format_size)
        .of_set("pools", &row.pools, requested.pools.as_ref().map(|pools| &pools.names[..]))
        .warn(&format!("project {}", project.name));
}

async fn set(session: &Session, name: String, is_new: bool, change: ProjectChange) -> Result<ProjectRow, Failure> {
    let what = format!("{} project {name}", if is_new { "create" } else { "change" });
    session
        .change(&what, Admin::set_project, SetProjectRequest { request: None, name, is_new, change: Some(change) })
        .await
}

async fn assign(session: &Session, project: &str, Objects { kind, names }: Objects) -> Result<(), Failure> {
    let kind = match kind {
        Kind::Volume => EntityKind::Volume,
        Kind::Sdc => EntityKind::Sdc,
        Kind::Schedule => EntityKind::Schedule,
    };
    let owner = if project.is_empty() { "no project".to_owned() } else { format!("project {project}") };
    for name in names {
        let object = format!("{} {name}", kind.label());
        let request = AssignProjectRequest { request: None, project: project.to_owned(), kind: kind.into(), name };
        session.change(&format!("assign {object} to {owner}"), Admin::assign_to_project, request).await?;
        eprintln!("{object} belongs to {owner}");
    }
    Ok(())
}

pub(crate) async fn find(session: &Session, fresh: Freshness, name: &str) -> Result<ProjectRow, Failure> {
    expect_one(rows(session, list_named(fresh, name)).await?, "project", name)
}

async fn rows(session: &Session, request: ListRequest) -> Result<Vec<ProjectRow>, Failure> {
    let fresh = freshness(&request);
    Ok(mdm_read!(session, "list projects", fresh, Projects.list(request))?.projects)
}

fn record(row: ProjectRow) -> Record {
    let project = row.project.unwrap_or_default();
    // An absent limit is printed as null, because 0 could be read as "nothing allowed".
    let limit = |value: u64| Some(value).filter(|value| *value > 0);
    Record::named(&project.name)
        .column("name", "NAME", &project.name)
        .column("provisioned_bytes", "PROVISIONED", Value::Bytes(row.provisioned_bytes))
        .column("quota_bytes", "QUOTA", limit(project.quota_bytes).map(Value::Bytes))
        .column("volumes", "VOLUMES", row.volumes)
        .column("snapshots", "SNAPSHOTS", row.snapshots)
        .detail("max_snapshots", "MAX SNAPSHOTS", limit(project.max_snapshots.into()))
        .column("clients", "CLIENTS", row.clients)
        .column("pools", "POOLS", Value::names(row.pools))
        .detail("iops_limit", "IOPS", limit(project.iops_limit))
        .detail("bandwidth_limit_bytes", "BANDWIDTH", limit(project.bandwidth_limit).map(Value::Bytes))
}

/// The project of an object, for its record; null if it has none.
pub(crate) fn cell(project: &str) -> Value {
    Some(project.to_owned()).filter(|project| !project.is_empty()).into()
}

impl Record {
    /// Adds the object's project. The page of a single object shows the field only if there is a project.
    #[must_use]
    pub(crate) fn project(self, project: &str) -> Self {
        let add = if project.is_empty() { Self::wide } else { Self::detail };
        add(self, "project", "PROJECT", cell(project))
    }
}
