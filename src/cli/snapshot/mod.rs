//! `pflex snapshot`: manages point-in-time snapshots of volumes.
//!
//! A snapshot is a volume named `VOLUME@NAME`, so `pflex volume` maps, renames and clones it.

mod create;
pub(super) mod schedule;
mod undelete;

use std::time::Duration;

use clap::Subcommand;
use pflex_admin::{Admin, mdm_read};
use pflex_proto::{
    id_in_place_of_name::by_id,
    pb::{
        DeleteSnapshotsRequest, EntityKind, MakeWritableRequest, ProtectSnapshotRequest, RestoreVolumeRequest,
        SnapshotsReply, Volume,
    },
};

use super::{
    CommandEnv,
    help::name_completion::NameKind,
    shared::{label_selector::ListArgs, lookup::Names, view::ViewArgs},
    transfer::snapshot_diff,
    volume::space_columns,
};
use crate::{
    base::{
        error::{Exit, Failure},
        units::parse_duration,
    },
    connection::{
        lists::{expect_one, list_named},
        session::{Freshness, Session},
    },
    output::{Document, Record, Value},
    steps::change::run_confirmed,
    terminal::confirm::ConfirmArgs,
};

/// Longer than the MDM waits for the servers to confirm a new snapshot (the snapshot barrier), so that the command
/// receives the reason for a failure.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(50);
const FRESH: Freshness = Freshness::Linearizable;

#[derive(Subcommand, Debug)]
pub(super) enum Verb {
    /// Take a snapshot, or snapshots of several volumes at one point in time.
    #[command(after_help = "Examples:\n  pflex snapshot create db@monday\n  \
                            pflex snapshot create db@nightly wal@nightly --protect 30d")]
    Create(create::Args),
    /// List snapshots, oldest first.
    #[command(after_help = "Example:\n  pflex snapshot list db")]
    List {
        /// Only snapshots of this volume.
        #[arg(add = NameKind::Volumes.candidates())]
        volume: Option<String>,
        /// Only snapshots of this snapshot group.
        #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
        group: Option<u64>,
        #[command(flatten)]
        view: ListArgs,
    },
    /// Show a snapshot.
    #[command(after_help = "Example:\n  pflex snapshot show db@monday")]
    Show {
        #[arg(add = NameKind::Snapshots.candidates())]
        snapshot: String,
        #[command(flatten)]
        view: ViewArgs,
    },
    /// Delete snapshots atomically. Their space is reclaimed in the background.
    #[command(
        after_help = "Examples:\n  pflex snapshot delete db@monday --yes\n  pflex snapshot delete --group 7 --yes"
    )]
    Delete {
        #[arg(required_unless_present = "group", add = NameKind::Snapshots.candidates())]
        snapshots: Vec<String>,
        /// Delete all snapshots of this snapshot group.
        #[arg(long, conflicts_with = "snapshots", value_parser = clap::value_parser!(u64).range(1..))]
        group: Option<u64>,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Roll a volume back to a snapshot's content and size, keeping its current content as a safety snapshot. A deleted
    /// volume is recreated under its name.
    #[command(after_help = "Example:\n  pflex snapshot restore db@monday --yes")]
    Restore(RestoreArgs),
    /// List the extents in which two snapshots differ.
    #[command(after_help = "Example:\n  pflex snapshot diff db@monday db@tuesday")]
    Diff(snapshot_diff::Args),
    /// Protect a snapshot from deletion for a period, which cannot be shortened afterwards.
    #[command(after_help = "Example:\n  pflex snapshot protect db@monday --for 30d")]
    Protect {
        #[arg(add = NameKind::Snapshots.candidates())]
        snapshot: String,
        /// The period, starting now, like 12h or 30d.
        #[arg(long = "for", value_name = "TIME", value_parser = parse_duration)]
        time: Duration,
    },
    /// Make a snapshot writable. This cannot be undone; use `volume clone` to leave the snapshot unchanged.
    #[command(after_help = "Example:\n  pflex snapshot make-writable db@test")]
    MakeWritable {
        #[arg(add = NameKind::Snapshots.candidates())]
        snapshot: String,
    },
}

#[derive(clap::Args, Debug)]
pub(super) struct RestoreArgs {
    #[arg(add = NameKind::Snapshots.candidates())]
    snapshot: String,
    /// Restore this volume instead: a clone or writable snapshot of the same origin.
    #[arg(long, value_name = "VOLUME", add = NameKind::Volumes.candidates())]
    to: Option<String>,
    /// The name of the safety snapshot [default: before-restore.N].
    #[arg(long, value_name = "NAME")]
    safety_name: Option<String>,
    /// Delete the safety snapshot after the restore. The volume's previous content is then lost.
    #[arg(long, conflicts_with = "safety_name")]
    no_safety_snapshot: bool,
    /// Restore even if the volume is attached or mapped read-write. Unmount its file system first.
    #[arg(long)]
    while_mapped: bool,
    #[command(flatten)]
    confirm: ConfirmArgs,
}

pub(super) async fn run(verb: Verb, env: &CommandEnv) -> Result<(), Failure> {
    let session = env.session()?;
    match verb {
        Verb::Create(args) => create::run(args, env, &session).await,
        Verb::List { volume, group, view } => {
            view.show(env, &session, (EntityKind::Volume, "snapshots"), async || {
                let fresh = view.freshness();
                let SnapshotsReply { snapshots, levels, .. } =
                    fetch_all_pages(&session, fresh, volume.as_deref().unwrap_or_default(), group).await?;
                let with_details = |(record, snapshot): (Record, &Volume)| {
                    space_columns::with_allocation(record, snapshot).wide(
                        "level",
                        "LEVEL",
                        levels.get(&snapshot.id).map(|level| level + 1),
                    )
                };
                let records = records(&session, fresh, &snapshots).await;
                Ok(records.into_iter().zip(&snapshots).map(with_details).collect())
            })
            .await
        }
        Verb::Show { snapshot, view } => {
            view.show(env, async || {
                let snapshot = find(&session, view.freshness(), &snapshot).await?;
                let record = record(&snapshot, &Names::sdcs(&session, view.freshness()).await?);
                Ok(Document::One(space_columns::with_usage(record, &session, view.freshness(), &snapshot).await?))
            })
            .await
        }
        Verb::Delete { snapshots, group, confirm } => delete(&session, snapshots, group, confirm).await,
        Verb::Restore(args) => restore(args, env, &session).await,
        Verb::Diff(args) => snapshot_diff::run(args, env, &session).await,
        Verb::Protect { snapshot, time } => {
            let what = format!("protect snapshot {snapshot}");
            let request = ProtectSnapshotRequest { request: None, snapshot, for_ms: time.as_millis() as u64 };
            print(env, &session, &[session.change(&what, Admin::protect_snapshot, request).await?]).await
        }
        Verb::MakeWritable { snapshot } => {
            let what = format!("make snapshot {snapshot} writable");
            let request = MakeWritableRequest { request: None, snapshot };
            print(env, &session, &[session.change(&what, Admin::make_writable, request).await?]).await
        }
    }
}

/// An MDM client whose default timeout is long enough for all servers to confirm a new snapshot.
pub(super) fn with_barrier_timeout(env: &CommandEnv, session: &Session) -> Session {
    session.with_timeout(env.options.timeout.unwrap_or(BARRIER_TIMEOUT))
}

/// The snapshots of `volume`, or of all volumes if it is empty.
pub(super) async fn list(
    session: &Session,
    fresh: Freshness,
    volume: &str,
    group: Option<u64>,
) -> Result<Vec<Volume>, Failure> {
    Ok(fetch_all_pages(session, fresh, volume, group).await?.snapshots)
}

/// The snapshots of a volume, their snapshots, and so on.
pub(super) async fn descendants(session: &Session, volume: &Volume) -> Result<Vec<Volume>, Failure> {
    let mut found = Vec::new();
    let mut parents = vec![volume.id];
    while let Some(parent) = parents.pop() {
        let children = list(session, FRESH, &by_id(parent), None).await?;
        parents.extend(children.iter().map(|child| child.id));
        found.extend(children);
    }
    Ok(found)
}

/// Fetches all pages of the snapshot list and merges them.
async fn fetch_all_pages(
    session: &Session,
    fresh: Freshness,
    volume: &str,
    group: Option<u64>,
) -> Result<SnapshotsReply, Failure> {
    session.admin(fresh).await?.snapshots(volume, group).await.map_err(session.failed("list snapshots"))
}

pub(super) async fn find(session: &Session, fresh: Freshness, name: &str) -> Result<Volume, Failure> {
    let found = match mdm_read!(
        session,
        &format!("find snapshot {name}"),
        fresh,
        Admin.list_volumes(list_named(fresh, name))
    ) {
        Err(failure) if failure.exit() != Exit::NotFound => return Err(failure),
        // For an empty name the MDM lists all volumes, which must not count as finding the snapshot.
        Ok(reply) if !name.is_empty() => reply.volumes,
        Ok(_) | Err(_) => Vec::new(),
    };
    let volume = expect_one(found, "snapshot", name)?;
    if volume.snapshot_of == 0 {
        return Err(Failure::new(Exit::Usage, format!("{name} is a volume, not a snapshot")).remedy("give VOLUME@NAME"));
    }
    Ok(volume)
}

async fn delete(
    session: &Session,
    mut names: Vec<String>,
    group: Option<u64>,
    args: ConfirmArgs,
) -> Result<(), Failure> {
    for name in &names {
        find(session, FRESH, name).await?;
    }
    if group.is_some() {
        names = list(session, FRESH, "", group).await?.into_iter().map(|snapshot| snapshot.name).collect();
    }
    let Some(first) = names.first() else {
        return Err(Failure::new(Exit::NotFound, "the snapshot group has no snapshots")
            .remedy("`pflex snapshot list` shows the snapshot groups"));
    };
    let object = format!("snapshot{} {}", if names.len() == 1 { "" } else { "s" }, names.join(", "));
    let request = DeleteSnapshotsRequest { request: None, snapshots: names.clone(), group_id: 0 };
    let delete =
        async |session: &Session| session.change(&format!("delete {object}"), Admin::delete_snapshots, request).await;
    if run_confirmed(session, args, &format!("remove {object}"), first, delete).await?.is_some() {
        eprintln!("deleted {object}");
    }
    Ok(())
}

async fn restore(args: RestoreArgs, env: &CommandEnv, session: &Session) -> Result<(), Failure> {
    let RestoreArgs { snapshot, to, safety_name, no_safety_snapshot, while_mapped, confirm } = args;
    let found = find(session, FRESH, &snapshot).await?;
    if to.is_none() && undelete::is_volume_deleted(session, &found).await? {
        return undelete::run(env, session, found, confirm).await;
    }
    let target = to.clone().unwrap_or_else(|| volume_of(&found));
    let what = format!("restore snapshot {snapshot}");
    let mut attached = String::new();
    let permission = match session.run(&what, async |admin| admin.check_restore(&target).await).await? {
        Ok(permission) => permission,
        Err(in_use) => {
            let why = format!("volume {target} is {}, where cached data would not match the snapshot", in_use.places);
            if !while_mapped {
                return Err(Failure::new(Exit::Conflict, format!("{what}: {why}"))
                    .remedy("unmount it there first; then detach or unmap it, or give --while-mapped"));
            }
            eprintln!("warning: {why}; it must be unmounted and closed there first");
            attached = format!(" ({})", in_use.places);
            in_use.accept()
        }
    };
    let irreversibly = if no_safety_snapshot { "irreversibly " } else { "" };
    let action = format!("{irreversibly}replace the content of volume {target}{attached} with that of {snapshot}");
    let volume = to.unwrap_or_default();
    let safety_name = safety_name.unwrap_or_default();
    let request = RestoreVolumeRequest { request: None, snapshot, volume, safety_name, while_mapped };
    let restore = async |session: &Session| {
        session.leader().await?.restore_volume(&permission, request).await.map_err(session.unchanged(&what))
    };
    let Some(reply) = run_confirmed(&with_barrier_timeout(env, session), confirm, &action, &target, restore).await?
    else {
        return Ok(());
    };
    let mut safety = reply.safety_snapshot;
    if let Some(unwanted) = safety.as_ref().filter(|_| no_safety_snapshot) {
        let what = format!("delete the safety snapshot {}", unwanted.name);
        // The restore has succeeded, and the exit status must say so.
        match session.change(&what, Admin::drop_safety_snapshot, unwanted).await {
            Ok(()) => safety = None,
            Err(failure) => eprintln!("warning: {failure}"),
        }
    }
    print_restored(env, &reply.volume.unwrap_or_default(), found, safety)
}

fn print_restored(
    env: &CommandEnv,
    volume: &Volume,
    from: Volume,
    safety_snapshot: Option<Volume>,
) -> Result<(), Failure> {
    let record = Record::new(&volume.name)
        .column("volume", "VOLUME", &volume.name)
        .column("size_bytes", "SIZE", Value::Bytes(volume.size_bytes))
        .column("restored_from", "RESTORED FROM", from.name)
        .column("safety_snapshot", "SAFETY SNAPSHOT", safety_snapshot.map(|safety| safety.name));
    env.print(&Document::One(record))
}

/// Prints one snapshot as an object, several as a list.
async fn print(env: &CommandEnv, session: &Session, snapshots: &[Volume]) -> Result<(), Failure> {
    let mut records = records(session, FRESH, snapshots).await;
    env.print(&if records.len() == 1 { Document::One(records.remove(0)) } else { Document::List("snapshots", records) })
}

async fn records(session: &Session, fresh: Freshness, snapshots: &[Volume]) -> Vec<Record> {
    let mapped = snapshots.iter().any(|snapshot| !snapshot.mappings.is_empty());
    let clients = if mapped { Names::sdcs(session, fresh).await.unwrap_or_default() } else { Names::default() };
    snapshots.iter().map(|snapshot| record(snapshot, &clients)).collect()
}

fn record(snapshot: &Volume, clients: &Names) -> Record {
    let time = |ms: u64| if ms == 0 { Value::Null } else { Value::Time(ms) };
    let mapped_to: Vec<String> = snapshot.mappings.iter().map(|mapping| clients.name_of(mapping.sdc_id)).collect();
    Record::new(&snapshot.name)
        .column("name", "NAME", &snapshot.name)
        .wide("id", "ID", snapshot.id)
        .detail("volume", "VOLUME", volume_of(snapshot))
        .column("size_bytes", "SIZE", Value::Bytes(snapshot.size_bytes))
        .column("created_at", "CREATED", time(snapshot.created_at_ms))
        .column("group", "GROUP", snapshot.taken_by)
        .column("writable", "WRITABLE", !snapshot.frozen)
        .column("protection_ends_at", "PROTECTED UNTIL", time(snapshot.protected_until_ms))
        .detail("scheduled", "SCHEDULED", snapshot.policy_id != 0)
        .column("mapped_to", "MAPPED TO", mapped_to)
}

/// The name of a snapshot's volume, or `id:N` if the snapshot was created through the API with a plain name.
fn volume_of(snapshot: &Volume) -> String {
    snapshot
        .name
        .rsplit_once('@')
        .map_or_else(|| format!("id:{}", snapshot.snapshot_of), |(volume, _)| volume.to_owned())
}
