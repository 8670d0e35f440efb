//! `pflex backup`: backups of volumes and of the MDMs' metadata, in S3 buckets and directories.
//!
//! The cluster runs each backup, restore, verification and deletion as a job. With `--url`, this process reads the
//! target itself, so that backups can be listed, verified and restored to a file without any cluster.

mod catalog;
pub(super) mod claims;
pub(super) mod credentials;
mod file_restore;
mod free_names;
pub(super) mod job;
mod latest;
mod location;
mod schedule;
mod target;

use std::{collections::HashMap, path::PathBuf, time::Duration};

use catalog::{BackupChoice, Catalog, CatalogChoice};
use clap::Subcommand;
pub(super) use location::{parse_url, read_key};
use pflex_admin::Admin;
use pflex_proto::pb::{BackupReference, CreateBackupRequest, RestoreBackupRequest};

use super::{CommandEnv, Target, help::name_completion::NameKind, shared::view::WatchArgs};
use crate::{
    base::error::{Exit, Failure},
    connection::session::Session,
    output::Document,
    steps::change::run_confirmed,
    terminal::confirm::ConfirmArgs,
};

/// Default timeout of a call for which the MDM leader has a worker read the target: it gives each of two workers 25 s.
const TARGET_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(clap::Args, Debug)]
#[command(arg_required_else_help = true)]
pub(super) struct Args {
    #[command(flatten)]
    pub(super) cluster: Target,
    #[command(subcommand)]
    pub(super) verb: Verb,
}

#[derive(clap::Args, Debug)]
pub(super) struct TargetChoice {
    /// The backup target [default: the only one].
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    #[arg(add = NameKind::BackupTargets.candidates())]
    target: String,
}

#[derive(Subcommand, Debug)]
pub(super) enum Verb {
    /// Back up volumes, all at one point in time, or read-only snapshots. Only changes since the last backup are read.
    #[command(after_help = "Examples:\n  pflex backup create db wal --wait\n  pflex backup create db@monday\n  \
                            pflex backup create --metadata")]
    Create {
        #[arg(value_name = "VOLUME|SNAPSHOT", required_unless_present = "metadata")]
        #[arg(add = NameKind::Volumes.candidates())]
        sources: Vec<String>,
        /// Back up the MDMs' metadata instead, for `pflex cluster restore`.
        #[arg(long, conflicts_with_all = ["sources", "full"])]
        metadata: bool,
        /// Read and store all data again, sharing nothing with earlier backups.
        #[arg(long)]
        full: bool,
        #[command(flatten)]
        target: TargetChoice,
        /// Wait until the job ends. Interrupting the wait does not cancel it.
        #[arg(long)]
        wait: bool,
    },
    /// List the backups in a target, newest first.
    #[command(after_help = "Examples:\n  pflex backup list\n  pflex backup list db --target offsite\n  \
                            pflex backup list --url /mnt/backups")]
    List {
        /// Only backups that contain this volume.
        #[arg(add = NameKind::Volumes.candidates())]
        volume: Option<String>,
        #[command(flatten)]
        claims: claims::ClaimChoice,
        #[command(flatten)]
        catalog: CatalogChoice,
        #[command(flatten)]
        watch: WatchArgs,
    },
    /// Show a backup.
    #[command(after_help = "Example:\n  pflex backup show latest --volume db")]
    Show {
        #[command(flatten)]
        backup: BackupChoice,
        #[command(flatten)]
        catalog: CatalogChoice,
        #[command(flatten)]
        watch: WatchArgs,
    },
    /// Read all data of a backup, and check it against its checksums.
    #[command(after_help = "Example:\n  pflex backup verify latest --wait")]
    Verify {
        #[command(flatten)]
        backup: BackupChoice,
        #[command(flatten)]
        catalog: CatalogChoice,
        /// Wait until the job ends. Interrupting the wait does not cancel it.
        #[arg(long)]
        wait: bool,
    },
    /// Restore a backup as new volumes, in place, or to a file. The data appears only when it is complete.
    #[command(after_help = "Examples:\n  pflex backup restore latest --wait\n  \
                            pflex backup restore 20261227-120000-9f3a1c2e --as db=db-old --as wal=wal-old\n  \
                            pflex backup restore latest --volume db --file db.img --url /mnt/backups")]
    Restore(RestoreArgs),
    /// Delete a backup, and the data that no other backup needs.
    #[command(after_help = "Example:\n  pflex backup delete 20261227-120000-9f3a1c2e --yes")]
    Delete {
        #[command(flatten)]
        backup: BackupChoice,
        #[command(flatten)]
        target: TargetChoice,
        #[command(flatten)]
        confirm: ConfirmArgs,
        /// Wait until the job ends. Interrupting the wait does not cancel it.
        #[arg(long)]
        wait: bool,
    },
    /// Manage the buckets and directories that hold backups.
    #[command(subcommand, after_help = "Example:\n  pflex backup target list")]
    Target(target::Verb),
    /// Follow and cancel backups, restores, verifications and deletions.
    #[command(subcommand, after_help = "Example:\n  pflex backup job list --watch")]
    Job(job::Verb),
    /// Back up the snapshots of a snapshot schedule automatically.
    #[command(subcommand, after_help = "Example:\n  pflex backup schedule set hourly --every 1d --keep-daily 7")]
    Schedule(schedule::Verb),
}

#[derive(clap::Args, Debug)]
pub(super) struct RestoreArgs {
    #[command(flatten)]
    backup: BackupChoice,
    /// Restore only this volume of the backup, under a new name if one is given. Repeatable.
    #[arg(long = "as", value_name = "OLD[=NEW]", value_parser = parse_renaming)]
    names: Vec<(String, String)>,
    /// The pool of the new volumes [default: the only one].
    #[arg(long, add = NameKind::Pools.candidates())]
    pool: Option<String>,
    /// Replace the content of existing, unmapped volumes. A snapshot of each keeps its present content.
    #[arg(long, conflicts_with_all = ["pool", "file"])]
    in_place: bool,
    /// Restore what is intact of a damaged backup. Lost ranges are listed and read as zeros, and the status is 1.
    #[arg(long, conflicts_with = "metadata")]
    salvage: bool,
    /// With --url: write one volume to this file as a sparse raw image, or the metadata for `pflex cluster restore`.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["names", "pool"])]
    file: Option<PathBuf>,
    /// With --file: the key file that decrypts an encrypted volume.
    #[arg(long, value_name = "FILE", requires = "file")]
    volume_key_file: Option<PathBuf>,
    #[command(flatten)]
    catalog: CatalogChoice,
    /// Wait until the job ends. Interrupting the wait does not cancel it.
    #[arg(long)]
    wait: bool,
}

pub(super) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    match verb {
        Verb::Create { sources, metadata, full, target: TargetChoice { target }, wait } => {
            let session = target_session(env)?;
            let what = format!("back up {}", if metadata { "the metadata".to_owned() } else { sources.join(", ") });
            let request = CreateBackupRequest { request: None, target, sources: sources.clone(), metadata, full };
            let job = session.change(&what, Admin::create_backup, request).await?;
            super::volume::protection_columns::warn_if_pinned(&session, &sources).await;
            job::report(env, job, wait).await
        }
        Verb::List { volume, claims, catalog, watch } => {
            let catalog = Catalog::open(env, &catalog)?;
            let list = async || {
                let backups = catalog.list(volume.as_deref().unwrap_or_default()).await?;
                env.print(&Document::List(
                    "backups",
                    backups.iter().filter(|it| claims.admits(it)).map(catalog::record).collect(),
                ))
            };
            watch.repeat(list).await
        }
        Verb::Show { backup, catalog, watch } => {
            let catalog = Catalog::open(env, &catalog)?;
            watch.repeat(async || env.print(&Document::One(catalog::record(&catalog.find(&backup).await?)))).await
        }
        Verb::Verify { backup, catalog: choice, wait } => {
            let catalog = Catalog::open(env, &choice)?;
            let id = catalog.resolve(&backup).await?;
            let what = format!("verify backup {id}");
            if let Some(reader) = catalog.reader(&id).await? {
                let verified = reader.verify(Default::default(), None, &file_restore::progress_bar("verify")).await;
                verified.map_err(|error| catalog::repository_failure(&what, error))?;
                eprintln!("backup {id} is intact");
                return env.print(&Document::One(catalog::record(reader.backup())));
            }
            let session = target_session(env)?;
            let request = BackupReference { request: None, target: choice.target.target, backup: id };
            job::report(env, session.change(&what, Admin::verify_backup, request).await?, wait).await
        }
        Verb::Restore(args) => restore(env, args).await,
        Verb::Delete { backup, target, confirm, wait } => {
            let session = target_session(env)?;
            let found = Catalog::of_cluster(env, &target)?.find(&backup).await?;
            let what = format!("delete backup {}", found.id);
            let action = format!("{what} ({})", catalog::summary(&found));
            let request = BackupReference { request: None, target: target.target, backup: found.id.clone() };
            let delete = async |session: &Session| session.change(&what, Admin::delete_backup, request).await;
            match run_confirmed(&session, confirm, &action, &found.id, delete).await? {
                Some(job) => job::report(env, job, wait).await,
                None => Ok(()),
            }
        }
        Verb::Target(verb) => target::run(verb, env).await,
        Verb::Job(verb) => job::run(verb, env).await,
        Verb::Schedule(verb) => schedule::run(verb, env).await,
    }
}

async fn restore(env: &CommandEnv, args: RestoreArgs) -> Result<(), Failure> {
    let RestoreArgs {
        backup,
        names: mut renamings,
        pool,
        in_place,
        salvage,
        file,
        volume_key_file,
        catalog: choice,
        wait,
    } = args;
    match (&file, &choice.url) {
        (Some(_), None) => {
            return Err(Failure::new(
                Exit::Usage,
                "--file reads the backup from this host, and the cluster does not reveal a target's secrets",
            )
            .remedy("give --url and the target's other flags; `pflex backup target show NAME` has its location"));
        }
        (None, Some(_)) => {
            return Err(Failure::new(Exit::Usage, "--url works without a cluster, so it can restore only to a file")
                .remedy("give --file, or restore to volumes after `pflex backup target add`"));
        }
        (Some(_), Some(_)) | (None, None) => {}
    }
    // Kubernetes finds a claim's volume by its id, so any name will do.
    let may_rename = backup.claims.describe().is_some() && renamings.is_empty() && !in_place;
    let catalog = Catalog::open(env, &choice)?;
    let needs_content = backup.claims.describe().is_some() || backup.claims.names_project();
    let found = if needs_content { Some(catalog.find(&backup).await?) } else { None };
    let (id, volume) = match (&found, backup.claims.describe()) {
        (None, _) => (catalog.resolve(&backup).await?, backup.volume.clone()),
        (Some(found), None) => (found.id.clone(), backup.volume.clone()),
        (Some(found), Some(chosen)) => {
            let volumes: Vec<String> = backup.claims.volumes(found).cloned().collect();
            if volumes.is_empty() {
                return Err(Failure::new(Exit::NotFound, format!("backup {} has no volume of {chosen}", found.id)));
            }
            if renamings.is_empty() {
                renamings.extend(volumes.iter().map(|name| (name.clone(), name.clone())));
            }
            (found.id.clone(), <[String; 1]>::try_from(volumes).ok().map(|[only]| only))
        }
    };
    if let Some((reader, file)) = catalog.reader(&id).await?.zip(file) {
        return file_restore::restore(env, &reader, &file, volume.as_deref(), volume_key_file.as_deref(), salvage)
            .await;
    }
    if in_place && renamings.is_empty() {
        // Whoever names one volume does not mean to overwrite the others.
        renamings.extend(backup.volume.iter().map(|name| (name.clone(), name.clone())));
    }
    if let Some(volume) = backup.volume.as_ref().filter(|_| !backup.is_latest() && renamings.is_empty()) {
        return Err(Failure::new(Exit::Usage, "--volume selects a backup, not the volumes to restore")
            .remedy(format!("to restore only that volume, give --as {volume}")));
    }
    if let Some(found) = &found {
        backup.claims.confine(found, &mut renamings)?;
    }
    let mut names = HashMap::new();
    for (old, new) in renamings {
        if names.insert(old.clone(), new).is_some() {
            return Err(Failure::new(Exit::Usage, format!("--as names volume {old} twice")));
        }
    }
    let session = target_session(env)?;
    let target = choice.target;
    let what = format!("restore backup {id}");
    if may_rename {
        free_names::avoid_reserved(&session, &mut names).await?;
    }
    let request = RestoreBackupRequest {
        request: None,
        target: target.target,
        backup: id,
        names,
        pool: pool.unwrap_or_default(),
        salvage,
        in_place,
    };
    let job = session.change(&what, Admin::restore_backup, request).await?;
    if in_place {
        eprintln!("the snapshot before-restore.job-{} of each volume keeps its previous content", job.id);
    }
    // Only its end tells whether a salvage is complete.
    job::report(env, job, wait || salvage).await
}

/// Returns an MDM client for calls that may wait for a worker to read a target.
pub(super) fn target_session(env: &CommandEnv) -> Result<Session, Failure> {
    Ok(env.session()?.with_timeout(env.options.timeout.unwrap_or(TARGET_TIMEOUT)))
}

fn parse_renaming(text: &str) -> Result<(String, String), String> {
    let (old, new) = crate::base::units::parse_name_and_value(text)?;
    Ok((old.clone(), new.unwrap_or(old)))
}
