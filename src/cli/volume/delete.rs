//! `pflex volume delete`. Nothing is deleted until every name is resolved and confirmed.

use std::collections::HashSet;

use pflex_admin::mdm_write;
use pflex_proto::pb::DeleteRequest;

use super::find;
use crate::{
    cli::snapshot,
    confirm::{ConfirmArgs, confirm_local, run_confirmed},
    error::{Exit, Failure},
    mdm_client::{Freshness, Session},
    units::format_size,
};

pub(super) async fn run(session: &Session, names: &[String], args: ConfirmArgs) -> Result<(), Failure> {
    let (mut ids, mut volumes) = (HashSet::new(), Vec::new());
    for name in names {
        let found = find(session, Freshness::Linearizable, "delete", name).await;
        let outcome = (names.len() > 1).then(|| "no volume was deleted".to_owned());
        let volume = found.map_err(|failure| failure.add_remedy(outcome))?;
        if ids.insert(volume.id) {
            let action = format!("remove volume {name} ({}) and its data", format_size(volume.size_bytes));
            volumes.push((name.as_str(), action));
        }
    }
    if let [(name, action)] = volumes.as_slice() {
        return delete(session, name, action, args).await;
    }
    if !args.dry_run {
        for (name, action) in &volumes {
            confirm_local(args, action, name)?;
        }
    }
    delete_each(session, &volumes, ConfirmArgs { yes: true, ..args }).await
}

/// Reports each failure and continues. The exit status is that of the first failure.
async fn delete_each(session: &Session, volumes: &[(&str, String)], args: ConfirmArgs) -> Result<(), Failure> {
    let (mut first_exit, mut failed) = (None, Vec::new());
    let mut pending = volumes.iter();
    for (name, action) in pending.by_ref() {
        let Err(failure) = delete(session, name, action, args).await else { continue };
        eprintln!("error: {failure}");
        first_exit.get_or_insert(failure.exit());
        failed.push(*name);
        // Without a leader, each further volume would wait for the whole timeout.
        if matches!(failure.exit(), Exit::Unreachable | Exit::TimedOut) {
            break;
        }
    }
    let Some(exit) = first_exit else { return Ok(()) };
    let skipped: Vec<_> = pending.map(|(name, _)| *name).collect();
    let skipped = if skipped.is_empty() { String::new() } else { format!("; not tried: {}", skipped.join(", ")) };
    let (count, total, outcome) = (failed.len(), volumes.len(), if args.dry_run { "would fail" } else { "failed" });
    Err(Failure::new(
        exit,
        format!("deletion {outcome} for {count} of {total} volumes: {}{skipped}", failed.join(", ")),
    ))
}

async fn delete(session: &Session, name: &str, action: &str, args: ConfirmArgs) -> Result<(), Failure> {
    let (what, request) = (format!("delete volume {name}"), DeleteRequest { request: None, name: name.to_owned() });
    let delete = async |session: &Session| mdm_write!(session, &what, Admin.delete_volume(request));
    if run_confirmed(session, args, action, name, delete).await?.is_some() {
        eprintln!("volume {name} is deleted");
        if snapshot::list(session, Freshness::Linearizable, name, None).await.is_ok_and(|left| !left.is_empty()) {
            eprintln!("its snapshots stay and keep their space: `pflex snapshot list {name}`");
        }
    }
    Ok(())
}
