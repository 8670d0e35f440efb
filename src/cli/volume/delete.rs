//! `pflex volume delete`. Nothing is deleted until every name is resolved and confirmed.

use std::collections::HashSet;

use pflex_proto::id_in_place_of_name::by_id;

use super::find;
use crate::{
    base::{
        error::{Exit, Failure},
        units::format_size,
    },
    cli::snapshot,
    connection::session::{Freshness, Session},
    steps::change::run_confirmed,
    terminal::confirm::{ConfirmArgs, confirm_local},
};

/// The deletion of one volume.
struct Deletion<'a> {
    name: &'a str,
    /// What the user confirms.
    action: String,
    /// The snapshots that go with it, as `id:N`.
    snapshots: Vec<String>,
}

pub(super) async fn run(
    session: &Session,
    names: &[String],
    with_snapshots: bool,
    args: ConfirmArgs,
) -> Result<(), Failure> {
    let mut ids = HashSet::new();
    let mut volumes = Vec::new();
    for name in names {
        let found = find(session, Freshness::Linearizable, "delete", name).await;
        let outcome = (names.len() > 1).then(|| "no volume was deleted".to_owned());
        let volume = found.map_err(|failure| failure.add_remedy(outcome))?;
        if ids.insert(volume.id) {
            let snapshots = if with_snapshots { snapshot::descendants(session, &volume).await? } else { Vec::new() };
            let also = match snapshots.len() {
                0 => String::new(),
                1 => ", its snapshot".to_owned(),
                count => format!(", its {count} snapshots"),
            };
            let action = format!("remove volume {name} ({}){also} and its data", format_size(volume.size_bytes));
            let snapshots = snapshots.iter().map(|snapshot| by_id(snapshot.id)).collect();
            volumes.push(Deletion { name, action, snapshots });
        }
    }
    if let [volume] = volumes.as_slice() {
        return delete(session, volume, args).await;
    }
    if !args.dry_run {
        for volume in &volumes {
            confirm_local(args, &volume.action, volume.name)?;
        }
    }
    delete_each(session, &volumes, ConfirmArgs { yes: true, ..args }).await
}

/// Reports each failure and continues. The exit status is that of the first failure.
async fn delete_each(session: &Session, volumes: &[Deletion<'_>], args: ConfirmArgs) -> Result<(), Failure> {
    let mut first_exit = None;
    let mut failed = Vec::new();
    let mut pending = volumes.iter();
    for volume in pending.by_ref() {
        let Err(failure) = delete(session, volume, args).await else { continue };
        eprintln!("error: {failure}");
        first_exit.get_or_insert(failure.exit());
        failed.push(volume.name);
        // Without a leader, each further volume would wait for the whole timeout.
        if matches!(failure.exit(), Exit::Unreachable | Exit::TimedOut) {
            break;
        }
    }
    let Some(exit) = first_exit else { return Ok(()) };
    let skipped: Vec<_> = pending.map(|volume| volume.name).collect();
    let skipped = if skipped.is_empty() { String::new() } else { format!("; not tried: {}", skipped.join(", ")) };
    let count = failed.len();
    let total = volumes.len();
    let outcome = if args.dry_run { "would fail" } else { "failed" };
    Err(Failure::new(
        exit,
        format!("deletion {outcome} for {count} of {total} volumes: {}{skipped}", failed.join(", ")),
    ))
}

async fn delete(session: &Session, volume: &Deletion<'_>, args: ConfirmArgs) -> Result<(), Failure> {
    let Deletion { name, ref action, ref snapshots } = *volume;
    let what = format!("delete volume {name}");
    let delete = async |session: &Session| {
        session.leader().await?.delete_volume_with(name, snapshots.clone()).await.map_err(session.unchanged(&what))
    };
    if run_confirmed(session, args, action, name, delete).await?.is_some() {
        eprintln!("volume {name} is deleted");
        if let Ok(admin) = session.leader().await
            && admin.has_snapshots(name).await
        {
            eprintln!("its snapshots stay and keep their space: `pflex snapshot list {name}`");
        }
    }
    Ok(())
}
