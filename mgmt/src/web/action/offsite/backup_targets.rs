//! Actions on backup targets.

use pflex_admin::{backup::changed_location, mdm_read};
use pflex_common::{clock::wall_ms, input::Since};
use pflex_proto::pb::{
    BackupLocation, BackupSecrets, BackupTarget, ListRequest, RemoveBackupTargetRequest, SetBackupTargetRequest,
    WorkerNames,
};

use super::{
    BANDWIDTH, CONFIRM, MINUTE_MS, exact_duration, interval_minutes, items, page_of, trimmed, with_worker_timeout,
};
use crate::{
    cluster::Caller,
    web::{
        action::{
            Action, ActionError, ActionParams, Call, Done, Field, FieldKind, FormLocation, Prefill, field, optional,
            prefill::exact_size,
        },
        lists::List,
    },
};

const KEY_BYTES: usize = 32;

const PAGE: FormLocation = FormLocation::Object(List::BACKUP_TARGETS);
const TARGET: Field = field("target", "Target", FieldKind::Object);
const ENDPOINT: Field = optional("endpoint", "S3 endpoint", FieldKind::Text).hint("Like https://s3.example.org");
const REGION: Field = optional("region", "S3 region", FieldKind::Text).hint("us-east-1 if empty");
const ADDRESSING: Field = optional(
    "addressing",
    "The bucket's name is part of",
    FieldKind::Choice(&[("path", "the path"), ("virtual-hosted", "the host name")]),
);
const CA: Field =
    optional("ca_pem", "CA of the endpoint", FieldKind::Lines).hint("In PEM; if empty, the CAs that the workers trust");
const ACCESS_KEY: Field = field("access_key_id", "Access key id", FieldKind::Secret);
const SECRET_KEY: Field = field("secret_access_key", "Secret access key", FieldKind::Secret);
const SESSION_TOKEN: Field = field("session_token", "Session token", FieldKind::Secret);
const KEY: Field = field("encryption_key", "Encryption key", FieldKind::Secret)
    .hint("64 hexadecimal digits. Keep a copy at another site: nothing can be restored without it");
const WORKERS: Field = optional("workers", "Workers", FieldKind::Text)
    .hint("The clients that move the data, like sdc1,sdc2; not needed if there is only one");
const METADATA_EVERY: Field =
    optional("metadata_every", "Back up the metadata every", FieldKind::Text).hint("Like 1d; 0 is never");
const METADATA_KEEP: Field = optional("metadata_keep", "Metadata backups to keep", FieldKind::Number);
const VERIFY_EVERY: Field =
    optional("verify_every", "Verify the newest backups every", FieldKind::Text).hint("Like 7d; 0 is never");
const PROXY: Field = optional("proxy", "HTTP proxy", FieldKind::Text).hint("Like http://proxy:3128");
const LOCK_DAYS: Field = optional("lock_days", "Days of object lock", FieldKind::Number)
    .hint("Deleted backups stay locked for up to twice as long, and nobody can lift that");

pub(super) const ACTIONS: &[Action] = &[
    Action::new(
        "backup-targets/create",
        FormLocation::List(List::BACKUP_TARGETS),
        "Add a target",
        "An S3 bucket, or a directory on the workers' hosts. Backups that it already holds can be restored.",
    )
    .admin()
    .fields(&[
        field("name", "Name", FieldKind::NewName),
        field("url", "URL", FieldKind::Text).hint("s3://BUCKET/PREFIX or file:///DIRECTORY"),
        ENDPOINT,
        REGION,
        ADDRESSING,
        ACCESS_KEY,
        SECRET_KEY,
        SESSION_TOKEN,
        CA,
        KEY,
        WORKERS,
        BANDWIDTH,
        METADATA_EVERY,
        METADATA_KEEP,
        VERIFY_EVERY,
        PROXY,
        LOCK_DAYS,
        optional("as_of", "Only read the bucket, as it was at", FieldKind::Text).hint("Like 2026-12-24T18:00Z"),
    ])
    .creates(List::BACKUP_TARGETS)
    .run(|call| Box::pin(create(call))),
    Action::new("backup-targets/change", PAGE, "Change", "Empty credentials and an empty key are left unchanged.")
        .admin()
        .fields(&[
            TARGET,
            ENDPOINT,
            REGION,
            ADDRESSING,
            ACCESS_KEY,
            SECRET_KEY,
            SESSION_TOKEN,
            CA,
            KEY,
            WORKERS,
            BANDWIDTH,
            METADATA_EVERY,
            METADATA_KEEP,
            VERIFY_EVERY,
            PROXY,
            LOCK_DAYS,
        ])
        .in_rows()
        .prefill(|subject| Box::pin(async { Ok(present(find(&subject.viewer.caller, subject.name).await?)) }))
        .run(|call| Box::pin(change(call))),
    Action::new(
        "backup-targets/remove",
        PAGE,
        "Remove",
        "The cluster forgets the target, its credentials and its key. The backups stay where they are.",
    )
    .admin()
    .fields(&[TARGET, CONFIRM])
    .in_rows()
    .run(|call| Box::pin(remove(call))),
];

fn present(target: BackupTarget) -> Prefill {
    let location = target.location.unwrap_or_default();
    Prefill::default()
        .value("endpoint", location.endpoint)
        .value("region", location.region)
        .value("addressing", if location.virtual_hosted { "virtual-hosted" } else { "path" })
        .value("ca_pem", location.ca_pem)
        .value("proxy", location.proxy)
        .value("lock_days", location.lock_days.to_string())
        .value("verify_every", exact_duration(u64::from(target.verify_every_minutes) * MINUTE_MS))
        .value("workers", target.workers.join(","))
        .value("bandwidth", exact_size(target.bandwidth_limit))
        .value("metadata_every", exact_duration(u64::from(target.metadata_every_minutes) * MINUTE_MS))
        .value("metadata_keep", Some(target.metadata_keep).filter(|n| *n != 0).map_or(String::new(), |n| n.to_string()))
}

async fn create(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("name")?;
    let url = params.text("url")?;
    let url = if url.starts_with('/') { format!("file://{url}") } else { url };
    let request = request(&name, BackupLocation { url, ..Default::default() }, params)?;
    let request = SetBackupTargetRequest { must_be_new: true, ..request };
    with_worker_timeout(caller).set_backup_target(request).await?;
    Ok(Done::new(format!("Backup target {name} was added.")).go_to(page_of(List::BACKUP_TARGETS, &name)).object(name))
}

async fn change(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let name = params.text("target")?;
    let old = find(caller, &name).await?.location.unwrap_or_default();
    let mut request = request(&name, old.clone(), params)?;
    request.location = request.location.and_then(|new| changed_location(&old, new));
    with_worker_timeout(caller).set_backup_target(request).await?;
    Ok(Done::new(format!("Backup target {name} was changed.")))
}

async fn remove(Call { caller, params, .. }: Call<'_>) -> Result<Done, ActionError> {
    let target = params.text("target")?;
    params.confirm(&target)?;
    let done = Done::new(format!("Backup target {target} was removed. Its backups stay where they are."));
    caller.remove_backup_target(RemoveBackupTargetRequest { request: None, target }).await?;
    Ok(done.go_to(List::BACKUPS.path()))
}

async fn find(caller: &Caller, name: &str) -> Result<BackupTarget, ActionError> {
    let request = ListRequest { stale: false, name: name.to_owned(), brief: false };
    let target = mdm_read!(caller, Backups.list_targets(request))?.targets.pop();
    target.ok_or_else(|| ActionError::InvalidValue(format!("backup target {name} does not exist")))
}

/// Builds the request for a target at the location `old`, whose settings stay unless the parameters have them.
fn request(name: &str, old: BackupLocation, params: &ActionParams) -> Result<SetBackupTargetRequest, ActionError> {
    // A browser sends line breaks as CR LF, which must not count as a change.
    let or_old = |field, old: String| match trimmed(params, field).replace("\r\n", "\n") {
        new if params.has(field) && new != old.trim() => new,
        _ => old,
    };
    let virtual_hosted = params.optional("addressing", |params, name| params.choice(name, "virtual-hosted", "path"))?;
    let location = BackupLocation {
        url: old.url,
        endpoint: or_old("endpoint", old.endpoint),
        region: or_old("region", old.region),
        virtual_hosted: virtual_hosted.unwrap_or(old.virtual_hosted),
        ca_pem: or_old("ca_pem", old.ca_pem),
        proxy: or_old("proxy", old.proxy),
        lock_days: params.optional("lock_days", ActionParams::number)?.unwrap_or(old.lock_days),
        as_of_ms: params.optional("as_of", time)?.unwrap_or(old.as_of_ms),
    };
    let secrets = BackupSecrets {
        access_key_id: trimmed(params, "access_key_id"),
        secret_access_key: trimmed(params, "secret_access_key"),
        session_token: trimmed(params, "session_token"),
        encryption_key: params.optional("encryption_key", key)?.unwrap_or_default(),
    };
    let names: Vec<_> = items(params, "workers").map(str::to_owned).collect();
    Ok(SetBackupTargetRequest {
        target: name.to_owned(),
        location: Some(location),
        secrets: (secrets != BackupSecrets::default()).then_some(secrets),
        workers: (!names.is_empty()).then_some(WorkerNames { names }),
        bandwidth_limit: params.optional("bandwidth", ActionParams::rate)?,
        metadata_every_minutes: params.optional("metadata_every", interval_minutes)?,
        verify_every_minutes: params.optional("verify_every", interval_minutes)?,
        metadata_keep: params.optional("metadata_keep", ActionParams::number)?,
        ..Default::default()
    })
}

fn time(params: &ActionParams, name: &str) -> Result<u64, ActionError> {
    let time: Since = params
        .raw(name)
        .trim()
        .parse()
        .map_err(|_| ActionError::field(name, "must be a time like 2026-12-24T18:00Z"))?;
    Ok(time.resolve(wall_ms()).max(1))
}

fn key(params: &ActionParams, name: &str) -> Result<Vec<u8>, ActionError> {
    let digits: Option<Vec<_>> = params.raw(name).trim().chars().map(|digit| digit.to_digit(16)).collect();
    let digits = digits.filter(|digits| digits.len() == 2 * KEY_BYTES);
    let digits = digits.ok_or_else(|| ActionError::field(name, "must be 64 hexadecimal digits"))?;
    Ok(digits.chunks(2).map(|pair| (pair[0] * 16 + pair[1]) as u8).collect())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_present_values_and_an_empty_request_change_nothing() {
        let location = BackupLocation {
            url: "s3://b/p".into(),
            endpoint: "https://s3.example.org".into(),
            region: "eu".into(),
            virtual_hosted: true,
            ca_pem: "one\ntwo\n".into(),
            proxy: "http://proxy:3128".into(),
            lock_days: 7,
            as_of_ms: 1,
        };
        let target = BackupTarget { location: Some(location.clone()), bandwidth_limit: 5, ..Default::default() };
        let form = present(target).values.into_iter().map(|(key, text)| (key.to_owned(), text.replace('\n', "\r\n")));
        for (params, bandwidth_limit) in [(form.collect::<Vec<_>>().into(), Some(5)), (ActionParams::default(), None)] {
            let request = request("t", location.clone(), &params).unwrap();
            assert_eq!((request.location.as_ref(), request.bandwidth_limit), (Some(&location), bandwidth_limit));
            assert!(request.secrets.is_none() && request.workers.is_none());
        }
    }

    #[test]
    fn a_malformed_key_is_refused_without_quoting_it() {
        let parse = |text: String| key(&ActionParams::from_json(json!({"key": text})).unwrap(), "key");
        assert_eq!(parse("0aF1".repeat(16)).unwrap(), [0x0a, 0xf1].repeat(16));
        for text in ["0aF1".repeat(15), "0aG1".repeat(16)] {
            assert_eq!(parse(text).unwrap_err().to_string(), "`key` must be 64 hexadecimal digits");
        }
    }
}
