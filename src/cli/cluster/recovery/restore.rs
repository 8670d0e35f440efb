//! `pflex cluster restore` and `end-recovery`: rebuilds lost MDMs from a metadata backup. IO resumes only after the
//! servers have reported, because the backup may name outdated replicas as in sync (safety rule S19).

use std::path::Path;

use pflex_admin::Admin;
use pflex_common::{
    clock::wall_ms,
    display::names::without_repeated_kind,
    tls_pem_files::{CA_CERTIFICATE, SERVER_CERTIFICATE},
};
use pflex_mdm::{
    certificate_authority::PublicKey,
    daemon::{self, RestoreError, Restored},
};
use pflex_proto::pb::EndRecoveryRequest;

use super::backup::{record, verify};
use super::servers::{FromServers, save_config};
use crate::{
    base::error::{Exit, Failure},
    cli::{
        cluster::{CommandEnv, mdm_config::MdmFile},
        volume::warn_without_data,
    },
    connection::session::{Freshness, Session},
    daemon::Certificates,
    output::{Document, Record},
    steps::change::run_confirmed,
    terminal::confirm::{ConfirmArgs, confirm_local},
};

/// Creates the Raft store of the MDM configured in `config` from the metadata backup file `backup`.
pub(in crate::cli) async fn restore(
    env: &CommandEnv,
    backup: &Path,
    config: &Path,
    flags: &FromServers,
    args: ConfirmArgs,
) -> Result<(), Failure> {
    let what = format!("restore {}", backup.display());
    let (file, is_new) = flags.config(config, None)?;
    let checked = verify(backup)?;
    ensure_no_leader(&file, &what).await?;
    if args.dry_run {
        daemon::check_restore(&file.resolved, backup).map_err(|error| failure(&what, error))?;
        eprintln!("the backup is valid; nothing was restored");
        return env.print(&Document::One(record(backup, &checked)));
    }
    let cluster = file.resolved.cluster().to_string();
    let action = format!(
        "restore cluster {cluster} from revision {}, and discard later changes to users, schedules, labels and \
             settings",
        checked.head.revision
    );
    if !confirm_local(args, &action, &cluster)? {
        return Ok(());
    }
    if is_new {
        daemon::check_restore(&file.resolved, backup).map_err(|error| failure(&what, error))?;
        save_config(config, &file)?;
    }
    let restored = daemon::restore(&file.resolved, backup).map_err(|error| failure(&what, error))?;
    finish(env, &file, config, &restored, false).await
}

pub(crate) async fn ensure_no_leader(file: &MdmFile, what: &str) -> Result<(), Failure> {
    let Some(mdm) = file.find_member_with_leader().await else { return Ok(()) };
    let why = format!("{what}: the cluster has a leader, according to the MDM at {mdm}; nothing was changed");
    Err(Failure::new(Exit::Conflict, why)
        .remedy("restore only when the quorum is lost; replace a single MDM with `pflex cluster replace-node`"))
}

pub(crate) fn failure(what: &str, error: RestoreError) -> Failure {
    let exit = match &error {
        RestoreError::Open { .. } => Exit::NotFound,
        RestoreError::Backup { .. }
        | RestoreError::OtherCluster { .. }
        | RestoreError::ForeignCa { .. }
        | RestoreError::Store(_) => Exit::Conflict,
        RestoreError::State { .. } | RestoreError::Empty(_) | RestoreError::Randomness => Exit::Failed,
    };
    Failure::new(exit, format!("{what}: {error}")).cause(error)
}

/// Issues the restored MDM a certificate if it needs one, and prints the next steps.
pub(crate) async fn finish(
    env: &CommandEnv,
    file: &MdmFile,
    config: &Path,
    restored: &Restored,
    is_ca_lost: bool,
) -> Result<(), Failure> {
    if let Some(advice) = certify(file, is_ca_lost).await? {
        eprintln!("{advice}");
    }
    eprintln!("restored; next: start the MDM with `pflex mdm --config {}`, start every server,", config.display());
    eprintln!("run `pflex cluster end-recovery`, and add other MDMs with `pflex cluster add-node`");
    let row = Record::new(restored.cluster.to_string())
        .column("cluster_id", "CLUSTER", restored.cluster.to_string())
        .column("generation", "GENERATION", restored.generation.get())
        .column("backup_revision", "BACKUP REVISION", restored.backup_revision.get())
        .column("store", "STORE", restored.store.to_string());
    env.print(&Document::One(row))
}

/// Issues new certificates to an MDM whose own were lost with its store or have expired: a backup has no CA key with
/// which the MDM could renew them. Returns what the operator must then do.
pub(super) async fn certify(file: &MdmFile, is_ca_lost: bool) -> Result<Option<String>, Failure> {
    let is_unusable =
        |dir: &&Path| !dir.join(SERVER_CERTIFICATE).exists() || Certificates::at(dir.into()).is_out_of_date(wall_ms());
    let Some(dir) = file.tls.as_deref().filter(is_unusable) else { return Ok(None) };
    let failed = |why: String| {
        Failure::new(Exit::Failed, format!("create certificates in {}: {why}", dir.display()))
            .remedy("empty the data directory and restore again")
    };
    let certificates = Certificates::at(dir.to_owned());
    let key = PublicKey::from_bytes(certificates.load_or_create_key()?.public_key_raw());
    let key = key.ok_or_else(|| {
        failed("the existing private key has an unsupported type for this MDM's TLS certificate".to_owned())
    })?;
    let given = daemon::recertify(&file.resolved, &key, is_ca_lost).await;
    match given.map_err(|error| failed(error.to_string()).cause(error))? {
        None => Ok(Some(format!("put the certificate and key from your own CA into {}", dir.display()))),
        Some(given) => {
            certificates.write(&given)?;
            let ca_file = dir.join(CA_CERTIFICATE);
            let next = match is_ca_lost {
                true => "let every other process join again, with `pflex cluster join-token create --name`".to_owned(),
                false => format!("copy {} to every other process and restart that process", ca_file.display()),
            };
            Ok(Some(format!("the cluster has a new CA: {next}")))
        }
    }
}

/// Lets placement groups serve IO again, abandoning the metadata and data held only by the servers in `without`.
pub(crate) async fn end_recovery(env: &CommandEnv, without: Vec<String>, args: ConfirmArgs) -> Result<(), Failure> {
    let session = env.session()?;
    let what = "end the recovery of the restored cluster";
    let names = without.join(", ");
    let action = match without.as_slice() {
        [] => what.to_owned(),
        _ => format!("{what} and abandon the metadata and data held only by {names}"),
    };
    let args = ConfirmArgs { yes: args.yes || without.is_empty(), ..args };
    let request = EndRecoveryRequest { request: None, without };
    let end = async |session: &Session| session.change(what, Admin::end_recovery, request).await;
    let Some(reply) = run_confirmed(&session, args, &action, &names, end).await? else { return Ok(()) };
    eprintln!("recovery has ended; placement groups can serve IO again");
    // The recovery after an MDM restore has ended by now, even if the cluster status cannot be read.
    let reasons = crate::connection::status::fetch_status(&session, Freshness::Linearizable)
        .await
        .map(|status| status.reasons)
        .unwrap_or_default();
    for reason in reasons.iter().filter(|reason| reason.severity == "critical") {
        eprintln!("{}", without_repeated_kind(&format!("critical: {}: {}", reason.object, reason.why)));
    }
    warn_without_data(reply.without_data.iter().map(String::as_str));
    Ok(())
}
