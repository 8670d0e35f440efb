//! `pflex snapshot create`: takes one snapshot, or several atomically as a snapshot group.

use std::time::Duration;

use pflex_admin::Admin;
use pflex_proto::pb::{CreateSnapshotsRequest, SnapshotTarget, Volume};

use super::{CommandEnv, FRESH, NameKind, find, print, with_barrier_timeout};
use crate::{
    base::{
        error::{Exit, Failure},
        units::parse_duration,
    },
    connection::session::Session,
};

#[derive(clap::Args, Debug)]
pub(in crate::cli) struct Args {
    /// The snapshots to take. Several form a snapshot group, which is taken atomically at one instant.
    #[arg(required = true, value_name = "VOLUME@NAME", value_parser = parse_target, add = NameKind::Volumes.candidates())]
    snapshots: Vec<SnapshotTarget>,
    /// Allow mapping the snapshots read-write.
    #[arg(long, visible_alias = "rw", conflicts_with = "protect")]
    writable: bool,
    /// Protect the snapshots from deletion for this long, like 12h or 30d.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    protect: Option<Duration>,
    /// Succeed if all the snapshots already exist, as one group with these properties.
    #[arg(long)]
    if_not_exists: bool,
}

pub(super) async fn run(args: Args, env: &CommandEnv, session: &Session) -> Result<(), Failure> {
    let names: Vec<String> = args.snapshots.iter().map(|target| format!("{}@{}", target.volume, target.name)).collect();
    let request = CreateSnapshotsRequest {
        targets: args.snapshots.clone(),
        writable: args.writable,
        protect_for_ms: args.protect.map_or(0, |time| time.as_millis() as u64),
        ..CreateSnapshotsRequest::default()
    };
    let session = with_barrier_timeout(env, session);
    let what = format!("create snapshot {}", names.join(", "));
    let snapshots = match session.change(&what, Admin::create_snapshots, request).await {
        Ok(reply) => reply.snapshots,
        Err(failure) if args.if_not_exists && failure.exit() == Exit::Conflict => {
            existing(&session, &names, &args).await.ok_or(failure)?
        }
        Err(failure) => return Err(failure),
    };
    print(env, &session, &snapshots).await
}

/// For `snapshot create --if-not-exists`: the existing snapshots, if they match what it would have created.
async fn existing(session: &Session, names: &[String], args: &Args) -> Option<Vec<Volume>> {
    let mut found = Vec::new();
    for name in names {
        found.push(find(session, FRESH, name).await.ok()?);
    }
    let group = found.first()?.taken_by;
    let fits = |snapshot: &Volume| {
        let protected = args.protect.is_none() || snapshot.protected_until_ms != 0;
        snapshot.taken_by == group && snapshot.frozen != args.writable && protected
    };
    found.iter().all(fits).then_some(found)
}

/// Parses `VOLUME@NAME` at the last `@`, because the volume may itself be a writable snapshot.
fn parse_target(text: &str) -> Result<SnapshotTarget, &'static str> {
    let parts = text.rsplit_once('@').filter(|(volume, name)| !volume.is_empty() && !name.is_empty());
    let (volume, name) = parts.ok_or("expected VOLUME@NAME, like db@monday")?;
    Ok(SnapshotTarget { volume: volume.to_owned(), name: name.to_owned() })
}
