//! `pflex backup target`: the buckets and directories that hold backups.

use clap::Subcommand;
use pflex_admin::{Admin, backup::changed_location, mdm_read};
use pflex_proto::pb::{BackupLocation, BackupTarget, RemoveBackupTargetRequest, SetBackupTargetRequest, WorkerNames};

use super::{
    location::{AccessArgs, parse_url},
    target_session,
};
use crate::{
    base::{
        error::{Exit, Failure},
        units::{format_size, parse_minutes_or_zero, parse_rate},
    },
    cli::{
        env::CommandEnv,
        help::name_completion::NameKind,
        shared::{transfer_fields as fields, view::ViewArgs},
    },
    connection::{
        lists::{expect_one, list_all, list_named},
        session::{Freshness, Session},
    },
    output::{Document, Record, Value},
    steps::change::run_confirmed,
    terminal::confirm::ConfirmArgs,
};

const FRESH: Freshness = Freshness::Linearizable;

#[derive(Subcommand, Debug)]
pub(in crate::cli) enum Verb {
    /// Add a target, after a worker has checked that it can use it. Backups that are already there can be restored.
    #[command(after_help = "Examples:\n  pflex backup target add nas /mnt/backups --worker sdc1\n  \
                            pflex backup target add offsite s3://backups/prod --endpoint https://s3.example.com \
                            --credentials-file s3.txt --key-file backup.key")]
    Add {
        name: String,
        /// s3://BUCKET/PREFIX, or a directory that all of the target's workers have mounted.
        #[arg(value_parser = parse_url)]
        url: String,
        #[command(flatten)]
        settings: Settings,
        /// Succeed, and change nothing, if the target already exists with this URL.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Change the given settings of a target.
    #[command(after_help = "Example:\n  pflex backup target set offsite --credentials-file new.txt --bandwidth 100MiB")]
    Set {
        #[arg(add = NameKind::BackupTargets.candidates())]
        name: String,
        #[command(flatten)]
        settings: Settings,
    },
    /// List the targets.
    #[command(after_help = "Example:\n  pflex backup target list")]
    List(ViewArgs),
    /// Show a target, without its secrets.
    #[command(after_help = "Example:\n  pflex backup target show offsite")]
    Show {
        #[arg(add = NameKind::BackupTargets.candidates())]
        name: String,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Remove a target, with its credentials and key, from the cluster. Its backups stay where they are.
    #[command(after_help = "Example:\n  pflex backup target remove offsite --yes")]
    Remove {
        #[arg(add = NameKind::BackupTargets.candidates())]
        name: String,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

#[derive(clap::Args, Debug, Default, PartialEq, Eq)]
pub(in crate::cli) struct Settings {
    #[command(flatten)]
    access: AccessArgs,
    /// A client that runs the target's jobs, and receives its secrets. Repeatable [default: the only client].
    #[arg(long = "worker", value_name = "CLIENT", value_delimiter = ',', add = NameKind::Clients.candidates())]
    workers: Vec<String>,
    /// Maximum bytes of volume data per second for each job, like 100MiB; 0 for no limit.
    #[arg(long, value_name = "RATE", value_parser = parse_rate)]
    bandwidth: Option<u64>,
    /// Back up the MDMs' metadata at this interval, like 1d; 0 for never.
    #[arg(long, value_name = "TIME", value_parser = parse_minutes_or_zero)]
    metadata_every: Option<u32>,
    /// The number of scheduled metadata backups to keep [default: 7].
    #[arg(long, value_name = "N")]
    metadata_keep: Option<u32>,
    /// Verify the newest backup of each volume at this interval, like 7d; 0 for never.
    #[arg(long, value_name = "TIME", value_parser = parse_minutes_or_zero)]
    verify_every: Option<u32>,
    /// Keep every backup under S3 object lock until N to 2N days after its deletion. Nobody can lift these locks.
    #[arg(long, value_name = "N")]
    lock_days: Option<u32>,
}

impl Settings {
    fn warn_of_differences(&self, target: &BackupTarget) {
        let minutes = |minutes: u32| format!("{minutes} min");
        self.access
            .differences(target)
            .of_set("workers", &target.workers, Some(&self.workers[..]).filter(|workers| !workers.is_empty()))
            .shown_as("bandwidth", target.bandwidth_limit, self.bandwidth, format_size)
            .shown_as("metadata-every", target.metadata_every_minutes, self.metadata_every, minutes)
            .of("metadata-keep", target.metadata_keep, self.metadata_keep)
            .shown_as("verify-every", target.verify_every_minutes, self.verify_every, minutes)
            .of("lock-days", target.location.as_ref().map_or(0, |location| location.lock_days), self.lock_days)
            .warn(&format!("backup target {}", target.name));
    }

    fn into_request(self, name: String, old: BackupLocation, is_new: bool) -> Result<SetBackupTargetRequest, Failure> {
        let lock_days = self.lock_days.unwrap_or(old.lock_days);
        let (location, secrets) = self.access.apply_to(BackupLocation { lock_days, ..old.clone() })?;
        Ok(SetBackupTargetRequest {
            request: None,
            target: name,
            must_be_new: is_new,
            location: if is_new { Some(location) } else { changed_location(&old, location) },
            secrets: Some(secrets).filter(|secrets| is_new || *secrets != Default::default()),
            workers: (!self.workers.is_empty()).then_some(WorkerNames { names: self.workers }),
            bandwidth_limit: self.bandwidth,
            metadata_every_minutes: self.metadata_every,
            metadata_keep: self.metadata_keep,
            verify_every_minutes: self.verify_every,
        })
    }
}

pub(super) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    let (what, request) = match verb {
        Verb::Add { name, url, settings, if_not_exists } => {
            let has_url = |target: &BackupTarget| target.location.as_ref().is_some_and(|location| location.url == url);
            if if_not_exists && let Some(target) = find(&session, FRESH, &name).await.ok().filter(has_url) {
                settings.warn_of_differences(&target);
                return env.print(&Document::One(record(&target)));
            }
            let location = BackupLocation { url, ..Default::default() };
            (format!("add backup target {name}"), settings.into_request(name, location, true)?)
        }
        Verb::Set { name, settings } => {
            let what = format!("change backup target {name}");
            if settings == Settings::default() {
                return Err(Failure::new(Exit::Usage, format!("{what}: no setting was given")).remedy("see --help"));
            }
            let location = find(&session, FRESH, &name).await?.location.unwrap_or_default();
            (what, settings.into_request(name, location, false)?)
        }
        Verb::List(view) => {
            let fresh = view.freshness();
            let list = async || {
                let reply = mdm_read!(session, "list backup targets", fresh, Backups.list_targets(list_all(fresh)))?;
                Ok(Document::List("backup targets", reply.targets.iter().map(record).collect()))
            };
            return view.show(env, list).await;
        }
        Verb::Show { name, view } => {
            let show = async || Ok(Document::One(record(&find(&session, view.freshness(), &name).await?)));
            return view.show(env, show).await;
        }
        Verb::Remove { name, confirm } => return remove(&session, &name, confirm).await,
    };
    let has_key = request.secrets.as_ref().is_some_and(|secrets| !secrets.encryption_key.is_empty());
    let session = target_session(env)?;
    let target = session.change(&what, Admin::set_backup_target, request).await?;
    if has_key {
        eprintln!("note: keep a copy of the key file at another site; the backups cannot be restored without it");
    }
    env.print(&Document::One(record(&target)))
}

async fn remove(session: &Session, name: &str, confirm: ConfirmArgs) -> Result<(), Failure> {
    let target = find(session, FRESH, name).await?;
    let what = format!("remove backup target {name}");
    let action = if target.encrypted { format!("{what} and the cluster's copy of its key") } else { what.clone() };
    let request = RemoveBackupTargetRequest { request: None, target: name.to_owned() };
    let remove = async |session: &Session| session.change(&what, Admin::remove_backup_target, request).await;
    if run_confirmed(session, confirm, &action, name, remove).await?.is_some() {
        eprintln!(
            "backup target {name} is removed; its backups are still in {}",
            target.location.unwrap_or_default().url
        );
    }
    Ok(())
}

async fn find(session: &Session, fresh: Freshness, name: &str) -> Result<BackupTarget, Failure> {
    let what = format!("find backup target {name}");
    let reply = mdm_read!(session, &what, fresh, Backups.list_targets(list_named(fresh, name)))?;
    expect_one(reply.targets, "backup target", name)
}

fn record(target: &BackupTarget) -> Record {
    let location = target.location.clone().unwrap_or_default();
    let label = match location.endpoint.as_str() {
        "" => location.url.clone(),
        endpoint => format!("{} at {endpoint}", location.url),
    };
    let place = Value::Object(vec![
        ("url", (&location.url).into()),
        ("endpoint", fields::text(&location.endpoint)),
        ("region", fields::text(&location.region)),
        ("virtual_hosted", location.virtual_hosted.into()),
        ("ca_pem", fields::text(&location.ca_pem)),
    ]);
    Record::named(&target.name)
        .column("name", "NAME", &target.name)
        .wide("id", "ID", target.id)
        .column("location", "LOCATION", place.labelled(label))
        .column("workers", "WORKERS", target.workers.clone())
        .column("encrypted", "ENCRYPTED", target.encrypted)
        .detail("bandwidth_limit", "BANDWIDTH LIMIT", fields::bandwidth_limit(target.bandwidth_limit))
        .detail("metadata_every_minutes", "METADATA EVERY", fields::minutes(target.metadata_every_minutes))
        .detail("metadata_keep", "METADATA KEEP", target.metadata_keep)
        .detail("newest_metadata_at", "NEWEST METADATA", fields::time(target.newest_metadata_at_ms))
        .detail("metadata_overdue", "METADATA OVERDUE", target.metadata_overdue)
        .detail("verify_every_minutes", "VERIFY EVERY", fields::minutes(target.verify_every_minutes))
        .detail("verified_at", "LAST VERIFIED", fields::time(target.verified_at_ms))
        .detail("proxy", "PROXY", fields::text(&location.proxy))
        .detail("lock_days", "LOCK DAYS", location.lock_days)
        .detail("as_of", "AS OF", fields::time(location.as_of_ms))
        .column("problem", "PROBLEM", fields::text(&target.problem))
}
