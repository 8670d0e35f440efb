//! Lists and finds the backups in a target, and describes them for output.

use pflex_admin::mdm_read;
use pflex_backup::{BackupReader, ErrorKind, Repository};
use pflex_common::{claim::Claim, clock::wall_ms};
use pflex_proto::pb::{
    Backup, BackupLocation, BackupVolume, ClusterStatusRequest, ListBackupsReply, ListBackupsRequest, TokenMode,
};

use super::{TargetChoice, claims::ClaimChoice, latest, location::AccessArgs, target_session};
use crate::{
    base::{
        error::{Exit, Failure},
        units::format_size,
    },
    cli::{
        env::CommandEnv,
        help::name_completion::NameKind,
        shared::{transfer_fields as fields, transfer_fields::format_age},
    },
    connection::{
        lists::list_all,
        session::{Freshness, Session},
    },
    output::{Record, Value},
};

/// The arguments that name one backup.
#[derive(clap::Args, Debug)]
pub(in crate::cli) struct BackupChoice {
    /// The backup's id, or `latest` for the newest backup of volumes.
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    id: String,
    /// `latest` is the newest backup that contains this volume. Also the one that `--file` or `--in-place` restores.
    #[arg(long, add = NameKind::Volumes.candidates(), value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(super) volume: Option<String>,
    /// `latest` is the newest backup of the MDMs' metadata.
    #[arg(long, conflicts_with = "volume")]
    metadata: bool,
    #[command(flatten)]
    pub(super) claims: ClaimChoice,
}

/// The arguments that name a target of the cluster, or a location to read without a cluster.
#[derive(clap::Args, Debug)]
#[command(mut_group("AccessArgs", |group| group.requires("url")))]
pub(in crate::cli) struct CatalogChoice {
    #[command(flatten)]
    pub(super) target: TargetChoice,
    /// Read this bucket or directory from this host, without a cluster: s3://BUCKET/PREFIX or /DIRECTORY.
    #[arg(long, conflicts_with = "target", value_parser = super::location::parse_url)]
    pub(super) url: Option<String>,
    #[command(flatten)]
    access: AccessArgs,
}

impl BackupChoice {
    pub(super) fn is_latest(&self) -> bool {
        self.id == "latest"
    }
}

/// The backups in one target.
pub(super) enum Catalog {
    /// A target of the cluster, which one of its workers reads.
    Cluster { session: Session, target: String },
    /// A location that this process reads itself.
    Direct(Repository),
}

impl Catalog {
    pub(super) fn of_cluster(env: &CommandEnv, choice: &TargetChoice) -> Result<Self, Failure> {
        Ok(Self::Cluster { session: target_session(env)?, target: choice.target.clone() })
    }

    pub(super) fn open(env: &CommandEnv, choice: &CatalogChoice) -> Result<Self, Failure> {
        let Some(url) = &choice.url else { return Self::of_cluster(env, &choice.target) };
        let (location, secrets) = choice.access.apply_to(BackupLocation { url: url.clone(), ..Default::default() })?;
        let repository = Repository::open(&location, &secrets, Default::default());
        repository.map(Self::Direct).map_err(|error| Failure::new(Exit::Usage, error.to_string()).cause(error))
    }

    /// Opens the chosen backup's data; `None` if only a worker of the cluster can read it.
    pub(super) async fn reader(&self, id: &str) -> Result<Option<BackupReader>, Failure> {
        let Self::Direct(repository) = self else { return Ok(None) };
        repository
            .open_backup(id)
            .await
            .map(Some)
            .map_err(|error| repository_failure(&format!("read backup {id}"), error))
    }

    /// Returns all backups, or those that contain `volume` if it is not empty, newest first.
    pub(super) async fn list(&self, volume: &str) -> Result<Vec<Backup>, Failure> {
        let mut request = ListBackupsRequest { volume: volume.to_owned(), ..Default::default() };
        let mut backups = Vec::new();
        loop {
            let page = self.page("list backups", request.clone()).await?;
            backups.extend(page.backups);
            if page.next_before.is_empty() {
                return Ok(backups);
            }
            request.before = page.next_before;
        }
    }

    /// Returns the id of the chosen backup. Reads the target only for `latest`.
    pub(super) async fn resolve(&self, choice: &BackupChoice) -> Result<String, Failure> {
        if choice.is_latest() { Ok(self.latest(choice).await?.id) } else { Ok(choice.id.clone()) }
    }

    pub(super) async fn find(&self, choice: &BackupChoice) -> Result<Backup, Failure> {
        if choice.is_latest() {
            return self.latest(choice).await;
        }
        let request = ListBackupsRequest { backup: choice.id.clone(), ..Default::default() };
        let page = self.page(&format!("find backup {}", choice.id), request).await?;
        crate::connection::lists::expect_one(page.backups, "backup", &choice.id)
    }

    /// A project's list lacks the backups that are damaged or shared with other projects. The MDMs still know each
    /// volume's newest.
    async fn warn_of_unlisted(&self, chosen: &Backup, listed: &[String]) -> Result<(), Failure> {
        let Self::Cluster { session, target } = self else { return Ok(()) };
        let fresh = Freshness::Linearizable;
        for newest in mdm_read!(session, "find the newest backup", fresh, Backups.list_newest(list_all(fresh)))?.backups
        {
            let is_newer = (target.is_empty() || newest.target == *target) && newest.backup > chosen.id;
            if is_newer && !listed.contains(&newest.backup) && chosen.volumes.iter().any(|it| it.name == newest.volume)
            {
                eprintln!(
                    "warning: skipping backup {} of volume {}, which is not listed: it may be damaged, or hold volumes \
                     of another project",
                    newest.backup, newest.volume
                );
            }
        }
        Ok(())
    }

    async fn latest(&self, choice: &BackupChoice) -> Result<Backup, Failure> {
        // The volume is matched here: the target's filter would hide a newer backup whose manifest is damaged.
        let mut backups = self.list("").await?;
        let listed: Vec<_> = backups.iter().map(|it| it.id.clone()).collect();
        let unreadable: Vec<_> = backups.extract_if(.., |it| !is_readable(it)).collect();
        backups.retain(|backup| is_candidate(backup, choice));
        let own = match self {
            Self::Cluster { session, .. } => {
                let request = ClusterStatusRequest::default();
                Some(
                    mdm_read!(session, "find the newest backup", Freshness::Linearizable, Cluster.status(request))?
                        .cluster_id,
                )
            }
            Self::Direct(_) => None,
        };
        let found = latest::choose(&backups, own.as_deref(), wall_ms())?;
        for backup in unreadable.iter().filter(|it| found.as_ref().is_none_or(|(found, _)| it.id > found.id)) {
            eprintln!("warning: skipping backup {}, which cannot be read: {}", backup.id, backup.damage);
        }
        if let Some((backup, warnings)) = found {
            choice.claims.check_unambiguous(backup, &backups)?;
            self.warn_of_unlisted(backup, &listed).await?;
            warnings
                .iter()
                .chain(&choice.claims.warnings(backup, &backups))
                .for_each(|warning| eprintln!("warning: {warning}"));
            return Ok(backup.clone());
        }
        let content = match (&choice.volume, choice.metadata) {
            (Some(volume), _) => format!("volume {volume}"),
            (None, true) => "the metadata".to_owned(),
            (None, false) => choice.claims.describe().unwrap_or_else(|| "any volume".to_owned()),
        };
        Err(Failure::new(Exit::NotFound, format!("the target has no backup of {content}"))
            .remedy("see `pflex backup list`"))
    }

    async fn page(&self, what: &str, request: ListBackupsRequest) -> Result<ListBackupsReply, Failure> {
        match self {
            Self::Cluster { session, target } => {
                let request = ListBackupsRequest { target: target.clone(), ..request };
                mdm_read!(session, what, Freshness::Linearizable, Backups.list(request))
            }
            Self::Direct(repository) => {
                repository.list(&request).await.map_err(|error| repository_failure(what, error))
            }
        }
    }
}

pub(super) fn repository_failure(what: &str, error: pflex_backup::Error) -> Failure {
    let exit = match error.kind() {
        ErrorKind::NotFound => Exit::NotFound,
        ErrorKind::Transient => Exit::Unreachable,
        ErrorKind::Permanent | ErrorKind::Damaged | ErrorKind::Full | ErrorKind::Denied => Exit::Failed,
    };
    Failure::new(exit, format!("{what}: {error}")).cause(error)
}

/// Whether the manifest could be read. The data may still be damaged.
fn is_readable(backup: &Backup) -> bool {
    backup.metadata || !backup.volumes.is_empty()
}

fn is_candidate(backup: &Backup, choice: &BackupChoice) -> bool {
    let has_volume = |name: &String| backup.volumes.iter().any(|volume| volume.name == *name);
    backup.metadata == choice.metadata && choice.volume.as_ref().is_none_or(has_volume) && choice.claims.admits(backup)
}

/// Says what a backup holds and how old it is.
pub(super) fn summary(backup: &Backup) -> String {
    match age_ms(backup) {
        Some(age) => format!("{}, {} old", content(backup), format_age(age)),
        None => content(backup),
    }
}

pub(super) fn record(backup: &Backup) -> Record {
    let size = |volume: &BackupVolume| format!("{} {}", volume.name, format_size(volume.size_bytes));
    let volumes = Value::List(backup.volumes.iter().map(volume_fields).collect());
    let sum = |field: fn(&BackupVolume) -> u64| backup.volumes.iter().map(field).fold(0, u64::saturating_add);
    let sizes = backup.volumes.iter().map(size).collect::<Vec<_>>().join(", ");
    Record::new(&backup.id)
        .column("id", "ID", &backup.id)
        .column("age_ms", "AGE", fields::duration(age_ms(backup)))
        .detail("taken_at", "TAKEN", fields::time(backup.taken_at_ms))
        .detail("finished_at", "FINISHED", fields::time(backup.finished_at_ms))
        .column("volumes", "VOLUMES", volumes.labelled(content(backup)))
        .detail("size_bytes", "SIZE", Value::Bytes(sum(|volume| volume.size_bytes)).labelled(sizes))
        .column("data_bytes", "DATA", Value::Bytes(sum(|volume| volume.data_bytes)))
        .detail("read_bytes", "READ", Value::Bytes(backup.read_bytes))
        .column("stored_bytes", "ADDED TO TARGET", Value::Bytes(backup.stored_bytes))
        .column("schedule", "SCHEDULE", fields::text(&backup.schedule))
        .hidden("metadata", backup.metadata)
        .detail("encrypted", "ENCRYPTED BY TARGET", backup.encrypted)
        .detail("cluster_id", "CLUSTER", fields::cluster_id(&backup.cluster_id))
        .detail("damage", "DAMAGE", fields::text(&backup.damage))
}

fn volume_fields(volume: &BackupVolume) -> Value {
    let token_mode = match volume.token_mode() {
        TokenMode::Lease | TokenMode::Unspecified => "lease",
        TokenMode::PerIo => "per-io",
    };
    Value::Object(vec![
        ("name", (&volume.name).into()),
        ("project", crate::cli::project::cell(&volume.project)),
        ("claim", Claim::of(volume).map(|claim| claim.to_string()).into()),
        ("volume_id", volume.volume_id.into()),
        ("size_bytes", Value::Bytes(volume.size_bytes)),
        ("data_bytes", Value::Bytes(volume.data_bytes)),
        ("encrypted", (!volume.wrapped_key.is_empty()).into()),
        ("incremental", volume.incremental.into()),
        ("token_mode", token_mode.into()),
    ])
}

/// Names the volumes of a backup, or what it holds in their place.
pub(super) fn content(backup: &Backup) -> String {
    let name = |it: &BackupVolume| Claim::of(it).map_or_else(|| it.name.clone(), |claim| claim.to_string());
    let names: Vec<_> = backup.volumes.iter().map(name).collect();
    let content = if backup.metadata { "MDM metadata".to_owned() } else { names.join(",") };
    if backup.damage.is_empty() { content } else { format!("DAMAGED {content}").trim_end().to_owned() }
}

/// By this host's clock, because the cluster that made the backup may be gone.
fn age_ms(backup: &Backup) -> Option<u64> {
    (backup.taken_at_ms > 0).then(|| wall_ms().saturating_sub(backup.taken_at_ms))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::{Document, Format, render};

    fn backup_of_db() -> Backup {
        let volume = BackupVolume { name: "db".into(), wrapped_key: vec![7; 92], ..BackupVolume::default() };
        Backup { id: "b1".into(), taken_at_ms: 1, volumes: vec![volume], ..Backup::default() }
    }

    #[test]
    fn latest_means_a_metadata_backup_only_on_request() {
        let choice = |volume: Option<&str>, metadata| BackupChoice {
            id: "latest".into(),
            volume: volume.map(Into::into),
            claims: ClaimChoice::default(),
            metadata,
        };
        let backups = [backup_of_db(), Backup { metadata: true, ..Backup::default() }];
        let matches = |choice| backups.each_ref().map(|backup| is_candidate(backup, &choice));
        assert_eq!(matches(choice(None, false)), [true, false]);
        assert_eq!(matches(choice(Some("db"), false)), [true, false]);
        assert_eq!(matches(choice(Some("wal"), false)), [false, false]);
        assert_eq!(matches(choice(None, true)), [false, true]);
    }

    #[test]
    fn the_plain_list_marks_a_damaged_backup_and_json_has_the_volumes() {
        let damaged = Backup { id: "b2".into(), damage: "bad checksum".into(), ..Backup::default() };
        let list = Document::List("backups", vec![record(&damaged), record(&backup_of_db())]);
        assert!(render(&list, Format::Table).lines().nth(1).unwrap().contains("DAMAGED"));
        let json: serde_json::Value = serde_json::from_str(&render(&list, Format::Json)).unwrap();
        assert!(json[0]["age_ms"].is_null() && json[1]["age_ms"].is_u64());
        assert_eq!(json[1]["volumes"][0]["encrypted"], true);
    }
}
