//! No project takes more than its share of a bounded table (invariant I12).

use pflex_proto::ids::VolumeId;

use super::{Cause, Side, added};
use crate::{
    command::Body,
    state::{
        State, Tracked,
        limits::{
            MAX_BACKUP_JOBS, MAX_BACKUP_JOBS_KEPT, MAX_BARRIERS, MAX_CONCURRENT_MOVES, MAX_CREDENTIALS, MAX_EVENTS,
            MAX_HOSTS, MAX_POLICIES, MAX_PROJECT_JOIN_TOKENS, MAX_SDCS, MAX_SESSIONS, MAX_VOLUMES, share_of,
        },
        model::JoinTokenId,
        rows::Row,
    },
};

pub(super) fn check(state: &State, cause: Cause<'_>) -> Result<(), String> {
    check_log(&state.events, MAX_EVENTS, |event| &event.project)?;
    check_log(state.backups.history(), MAX_BACKUP_JOBS_KEPT, |job| &job.project)?;
    let project = match cause.body {
        Some(Body::Join(join)) => state.join_tokens.get(JoinTokenId(join.token)).map_or("", |token| &token.project),
        Some(_) | None => cause.project,
    };
    if project.is_empty() {
        return Ok(());
    }
    let before = rows_of(state, Side::Before, project);
    for ((table, share, now), (.., before)) in rows_of(state, Side::After, project).into_iter().zip(before) {
        hold!(now <= share.max(before), "project {project} has {now} {table}, beyond its share of {share}");
    }
    Ok(())
}

/// A project that has its share of a full log pushes out only its own rows.
fn check_log<R: Row>(log: &Tracked<R>, limit: usize, project_of: impl Fn(&R) -> &String) -> Result<(), String> {
    let mut dropped = log.changes().filter(|(.., now)| now.is_none()).filter_map(|(_, before, _)| before);
    let new: Vec<_> = added(log).map(&project_of).collect();
    // With several new rows, it is unknown which pushed out which.
    let &[project] = new.as_slice() else { return Ok(()) };
    if !project.is_empty() && dropped.any(|row| project_of(row) != project) {
        let rows = log.values().filter(|row| project_of(row) == project).count();
        hold!(rows <= share_of(limit), "project {project} has {rows} rows of a full log, beyond its share");
    }
    Ok(())
}

/// Returns each table's name, the share of it, and the project's rows.
fn rows_of(state: &State, side: Side, project: &str) -> [(&'static str, usize, usize); 10] {
    let now = state.log_time();
    let is_own = |id: VolumeId| side.row(&state.volumes, id).is_some_and(|it| it.project == project);
    let volumes = side.rows(&state.volumes).filter(|it| it.project == project);
    let to_come =
        side.rows(&state.barriers).flat_map(|it| &it.volumes).filter(|it| !it.name.is_empty() && is_own(it.volume));
    let clients = || side.rows(&state.sdcs).filter(|it| it.project == project);
    let schedules = side.rows(&state.policies).filter(|it| it.project == project);
    let barriers = side.rows(&state.barriers).filter(|it| it.volumes.iter().all(|one| is_own(one.volume)));
    let moves = side.rows(&state.trees).filter_map(|tree| tree.moving.as_ref());
    let moves = moves.filter(|it| !it.background && it.volumes.iter().all(|id| is_own(*id)));
    let jobs = side.rows(state.backups.jobs()).filter(|it| it.project == project);
    let sessions = side.rows(&state.sessions).filter(|it| it.project == project);
    let users = side.rows(state.accounts.credentials()).filter_map(|it| side.row(state.accounts.users(), it.user?));
    let tokens = side.rows(&state.join_tokens).filter(|it| it.project == project && it.until > now);
    [
        ("volumes", share_of(MAX_VOLUMES), volumes.count() + to_come.count()),
        ("clients", share_of(MAX_SDCS), clients().count()),
        ("hosts", share_of(MAX_HOSTS), clients().filter(|it| it.nvme_host.is_some()).count()),
        ("schedules", share_of(MAX_POLICIES), schedules.count()),
        ("barriers", share_of(MAX_BARRIERS), barriers.count()),
        ("moves", share_of(MAX_CONCURRENT_MOVES), moves.count()),
        ("backup jobs", share_of(MAX_BACKUP_JOBS), jobs.count()),
        ("sessions", share_of(MAX_SESSIONS), sessions.count()),
        ("logins", share_of(MAX_CREDENTIALS), users.filter(|user| user.project == project).count()),
        ("join tokens", MAX_PROJECT_JOIN_TOKENS, tokens.count()),
    ]
}
