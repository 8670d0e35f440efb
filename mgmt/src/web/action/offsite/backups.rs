//! Actions that start and cancel backup jobs.

use pflex_common::mdm::MdmError;
use pflex_proto::pb::{BackupJob, BackupReference, CancelBackupJobRequest, CreateBackupRequest, RestoreBackupRequest};

use super::{TARGET, VOLUME_GROUP, choose, items, pairs, target_choices, trimmed, with_worker_timeout};
use crate::web::{
    action::{
        Action, ActionError, ActionParams, Call, Done, Field, FieldKind, FormLocation, Prefill, Subject, field,
        optional, volumes,
    },
    lists::List,
};

const LIST: FormLocation = FormLocation::List(List::BACKUPS);
const ROW: FormLocation = FormLocation::Object(List::BACKUPS);
const BACKUP: Field = field("backup", "Backup", FieldKind::Object);
const FULL: Field = field("full", "Read everything, and share nothing with earlier backups", FieldKind::Flag);

pub(super) const ACTIONS: &[Action] = &[
    Action::new(
        "backups/create",
        LIST,
        "Back up volumes",
        "Backs them up at one point in time. Only the changes since their last backup are read.",
    )
    .fields(&[
        field("volumes", "Volumes or snapshots", FieldKind::Text).hint("Separated by commas, like db,wal"),
        TARGET,
        FULL,
    ])
    .prefill(|subject| Box::pin(target_choices(subject)))
    .creates(List::BACKUP_JOBS)
    .run(|call| Box::pin(create(call, "volumes"))),
    Action::new("volumes/back-up", volumes::PAGE, "Back up", "Only the changes since its last backup are read.")
        .fields(&[volumes::VOLUME, TARGET, FULL])
        .group(VOLUME_GROUP)
        .in_rows_when(|subject| !subject.poll.offsite.targets.is_empty())
        .prefill(|subject| Box::pin(target_choices(subject)))
        .creates(List::BACKUP_JOBS)
        .run(|call| Box::pin(create(call, "volume"))),
    Action::new(
        "backups/create-metadata",
        LIST,
        "Back up the metadata",
        "Backs up the MDMs' state, without the volumes' data.",
    )
    .admin()
    .fields(&[TARGET])
    .prefill(|subject| Box::pin(target_choices(subject)))
    .creates(List::BACKUP_JOBS)
    .run(|call| Box::pin(create_metadata(call))),
    Action::new("backups/restore", ROW, "Restore", "Creates new volumes, unless it restores in place.")
        .fields(&[
            BACKUP,
            TARGET,
            optional("names", "Volumes and their new names", FieldKind::Text)
                .hint("Like db=db-restored,wal=wal-restored. If empty, all are restored under their own names"),
            optional("pool", "Pool", FieldKind::Pool),
            field("in_place", "Restore into existing, unmapped volumes, after a snapshot of each", FieldKind::Flag),
            field("salvage", "Restore what is intact of a damaged backup", FieldKind::Flag),
        ])
        .when(|subject| !subject.cell("volumes").is_empty())
        .in_rows()
        .prefill(|subject| Box::pin(restore_defaults(subject)))
        .creates(List::BACKUP_JOBS)
        .run(|call| Box::pin(restore(call))),
    Action::new("backups/verify", ROW, "Verify", "Reads the whole backup from its target, and checks its checksums.")
        .fields(&[BACKUP, TARGET])
        .in_rows()
        .prefill(|subject| Box::pin(async { Ok(own_target(subject)) }))
        .creates(List::BACKUP_JOBS)
        .run(|call| Box::pin(verify(call))),
    Action::new("backups/delete", ROW, "Delete", "Permanently deletes the backup. Other backups stay complete.")
        .admin()
        .fields(&[BACKUP, TARGET, field("again", "Type its id", FieldKind::ConfirmName)])
        .in_rows()
        .prefill(|subject| Box::pin(async { Ok(own_target(subject)) }))
        .creates(List::BACKUP_JOBS)
        .run(|call| Box::pin(delete(call))),
    Action::new(
        "backup-jobs/cancel",
        FormLocation::Object(List::BACKUP_JOBS),
        "Cancel the job",
        "Stops the job. Finished backups are not affected.",
    )
    .fields(&[field("job", "Job", FieldKind::Object)])
    .destructive()
    .when(|subject| matches!(subject.cell("state").as_str(), "queued" | "running"))
    .in_rows()
    .run(|call| Box::pin(cancel(call))),
];

fn own_target(subject: &Subject<'_>) -> Prefill {
    choose("target", vec![&subject.cell("target")])
}

/// Suggests new names, because the volumes of a backup usually still exist.
async fn restore_defaults(subject: &Subject<'_>) -> Result<Prefill, ActionError> {
    let volumes = subject.cell("volumes");
    let names = volumes.split(", ").filter(|name| !name.is_empty());
    let names: Vec<_> = names.map(|name| format!("{name}={}-restored", name.replace('@', "-"))).collect();
    let pool = subject.poll.pools.iter().find_map(|row| row.pool.as_ref()).map_or("", |pool| &pool.name);
    Ok(own_target(subject).value("names", names.join(",")).value("pool", pool))
}

async fn create(Call { caller, params, .. }: Call<'_>, field: &str) -> Result<Done, ActionError> {
    let sources: Vec<_> = items(params, field).map(str::to_owned).collect();
    if sources.is_empty() {
        return Err(ActionError::missing(field));
    }
    let target = trimmed(params, "target");
    let full = params.flag("full")?;
    let request = CreateBackupRequest { target, sources, full, ..Default::default() };
    started(with_worker_timeout(caller).create_backup(request).await, "creates")
}

async fn create_metadata(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let request = CreateBackupRequest { target: trimmed(params, "target"), metadata: true, ..Default::default() };
    started(with_worker_timeout(caller).create_backup(request).await, "creates metadata")
}

async fn restore(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let BackupReference { target, backup, .. } = reference(params)?;
    let names = pairs(params, "names").map(|(old, new)| if new.is_empty() { (old.clone(), old) } else { (old, new) });
    let salvage = params.flag("salvage")?;
    let in_place = params.flag("in_place")?;
    // The form always has a pool.
    let pool = if in_place { String::new() } else { trimmed(params, "pool") };
    let request =
        RestoreBackupRequest { request: None, target, backup, names: names.collect(), pool, salvage, in_place };
    started(with_worker_timeout(caller).restore_backup(request).await, "restores")
        .map_err(|error| error.at_if(tonic::Code::AlreadyExists, "names"))
}

async fn verify(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    started(with_worker_timeout(caller).verify_backup(reference(params)?).await, "verifies")
}

async fn delete(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let request = reference(params)?;
    params.confirm(&request.backup)?;
    started(with_worker_timeout(caller).delete_backup(request).await, "deletes")
}

async fn cancel(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let job_id = params.number("job")?;
    caller.cancel_backup_job(CancelBackupJobRequest { request: None, job_id }).await?;
    Ok(Done::new(format!("Job {job_id} was cancelled.")))
}

fn reference(params: &ActionParams) -> Result<BackupReference, ActionError> {
    Ok(BackupReference { request: None, target: trimmed(params, "target"), backup: params.text("backup")? })
}

/// Reports a new job, and leads to the page that shows its progress.
fn started(reply: Result<BackupJob, MdmError>, verb: &str) -> Result<Done, ActionError> {
    let BackupJob { id, backup, target, .. } = reply?;
    let text = format!("Job {id} {verb} backup {backup} in target {target}.");
    Ok(Done::new(text).object(id.to_string()).go_to(List::BACKUPS.path()))
}
