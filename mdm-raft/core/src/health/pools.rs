//! Findings about a pool: its redundancy, its space and its background work.

use std::time::Duration;

use pflex_base::display::format_ms;

use super::{Code, Finding, Noun, Object, Observations, Severity, erasure, remote_host};
use crate::{
    planner::pg_count,
    state::{
        PgState, State, describe_survival,
        model::{Fullness, JobKind, JobState, Pool},
    },
};

/// A rebuild that waits this long is stuck: by default the cluster waits ten minutes for a server to return.
const STUCK_AFTER: Duration = Duration::from_secs(15 * 60);

pub(super) fn findings(seen: &Observations<'_>, pool: &Pool) -> Vec<Finding> {
    let state = seen.state;
    let object = &Noun::Pool.named(&pool.name);
    let mut found = redundancy(state, pool, object);
    found.extend(state.capacity().pool_space(pool, seen.devices).fullness.map(|level| match level.stage {
        Fullness::Filling => Finding::notice(Code::PoolFilling, object, level.describe()),
        Fullness::NearlyFull => Finding::warning(Code::PoolNearlyFull, object, level.describe()),
        Fullness::Full => Finding::critical(Code::PoolFull, object, level.describe()),
    }));
    found.extend(pool.placement_problem.map(|it| Finding::warning(Code::PlacementBlocked, object, it.describe())));
    found.extend(colocation(seen, pool, object));
    for (index, freeze) in &pool.frozen {
        let cause = format!(
            "frozen for forced promotion of the replica on device {}; {object} gets no IO tokens meanwhile",
            freeze.device
        );
        let finding = Finding::critical(Code::PgFrozen, Noun::Pg.named(format!("{}.{index}", pool.id)), cause);
        found.push(Finding { revision: Some(freeze.at), ..finding.with_remedy("cancel with `pflex pg unfreeze`") });
    }
    found.extend(too_few_pgs(state, pool, object).or_else(|| too_many_devices(state, pool, object)));
    found.extend(stuck_rebuild(seen, pool, object));
    found.extend(scrub(state, pool, object));
    match pool.erasure {
        None => found.extend(single_point_of_failure(state, pool, object)),
        Some(_) => found.extend(erasure::findings(seen, pool, object)),
    }
    found
}

fn redundancy(state: &State, pool: &Pool, object: &Object) -> Vec<Finding> {
    let usage = state.usage_of(pool);
    let all = pool.pg_count;
    let mut found = Vec::new();
    if usage.unavailable > 0 {
        let cause = format!(
            "{} of {all} placement groups are unavailable ({}), so their IO is blocked",
            usage.unavailable,
            pool.describe_unavailability()
        );
        found.push(Finding::critical(Code::PgsUnavailable, object, cause));
    }
    found.extend(
        state.pgs().describe_waiting_writes(pool).map(|cause| Finding::critical(Code::WritesBlocked, object, cause)),
    );
    found.extend(
        state
            .pgs()
            .describe_unenforced_minimum(pool)
            .map(|cause| Finding::warning(Code::MinimumUnenforced, object, cause)),
    );
    if usage.degraded > 0 && pool.erasure.is_none() {
        let cause = format!("{} of {all} placement groups are degraded", usage.degraded);
        let degraded = state.pgs_of(pool.id).filter(|pg| state.pg_state(pg) == PgState::Degraded);
        found.push(match degraded.filter(|pg| pg.config.in_sync.len() == 1).count() {
            0 => Finding::warning(Code::PgsDegraded, object, format!("{cause} (serving with fewer replicas)")),
            last => Finding::warning(
                Code::PgsLastReplica,
                object,
                format!("{cause}, and {last} have only one in-sync replica"),
            ),
        });
    }
    if usage.unassigned > 0 {
        let cause = format!("placement groups are unassigned: {}", state.causes().describe_unplaced(pool));
        found.push(Finding::warning(Code::PgsUnassigned, object, cause));
    }
    found
}

fn colocation(seen: &Observations<'_>, pool: &Pool, object: &Object) -> Option<Finding> {
    let state = seen.state;
    let colocated: Vec<_> = state.rebuild().colocated_in(pool.id).collect();
    if colocated.is_empty() {
        return None;
    }
    let targets = state.rebuild().replica_targets(pool.id, seen.now);
    let stuck = colocated.iter().filter(|(pg, from)| !state.rebuild().can_separate(pg, *from, &targets)).count();
    let what = if pool.erasure.is_some() { "shards" } else { "replicas" };
    let mut cause = format!(
        "{} of {} placement groups have several {what} on one server or fault set",
        colocated.len(),
        pool.pg_count
    );
    if pool.erasure.is_some() {
        cause += &format!(" ({})", describe_survival(state.erasure().failures_survived_by_pool(pool)));
    }
    let finding = |cause| Finding::warning(Code::ReplicasColocated, object, cause);
    Some(match stuck {
        0 if pool.rebuild.paused => finding(cause).with_remedy("let them move with `pflex rebuild resume`"),
        0 => finding(cause),
        _ => finding(format!("{cause}, and for {stuck} no other has a device in service with free space"))
            .with_remedy("move the disk back, or add a server or a device"),
    })
}

fn too_few_pgs(state: &State, pool: &Pool, object: &Object) -> Option<Finding> {
    let devices = pg_count::usable_devices(state, pool).count();
    let replicas = pool.pg_count as usize * pool.width();
    if !pg_count::is_too_low(pool, devices) {
        return None;
    }
    let effect = match devices.saturating_sub(replicas) {
        0 => format!("have only {replicas} replicas for {devices} devices, which slows rebuilds"),
        idle => format!("leave {idle} of its {devices} devices idle"),
    };
    let (why, remedy) = match pool.automatic_pgs {
        true => pg_count::obstacle(state, pool)?,
        false => ("the count is fixed", format!("run `pflex pool set-pgs {} auto`", pool.name)),
    };
    let cause = format!("its {} placement groups {effect}, and {why}", pool.pg_count);
    Some(Finding::notice(Code::TooFewPgs, object, cause).with_remedy(remedy))
}

fn too_many_devices(state: &State, pool: &Pool, object: &Object) -> Option<Finding> {
    let largest = pg_count::largest_useful_pool(pool).filter(|_| pool.pg_count == pool.max_pg_count())?;
    let devices = pg_count::usable_devices(state, pool).count();
    (devices > largest).then(|| {
        let cause = format!(
            "it has {devices} devices and the most placement groups that a pool can have, so only about {} others \
             rebuild a device",
            pg_count::pairings(pool) / devices
        );
        let remedy = format!("put the devices beyond {largest} into another pool");
        Finding::notice(Code::PoolTooLarge, object, cause).with_remedy(remedy)
    })
}

/// Drains and rebalances are requested by an operator, and may wait for any time.
fn stuck_rebuild(seen: &Observations<'_>, pool: &Pool, object: &Object) -> Option<Finding> {
    let job = seen.state.rebuild().open_job(pool.id, JobKind::Rebuild).filter(|job| job.state == JobState::Waiting)?;
    let waited = Some(seen.since(job.since)).filter(|waited| *waited > STUCK_AFTER)?;
    // Whole minutes, so that an alert's text does not change at each poll.
    let time = format_ms(waited.as_secs() / 60 * 60_000);
    let waits_for = seen.state.rebuild().job_waits_for(job, seen.now);
    let cause = format!("rebuild has been stuck for {time}: {}", waits_for.join(", "));
    Some(Finding::warning(Code::RebuildStuck, object, cause).with_age(waited))
}

fn scrub(state: &State, pool: &Pool, object: &Object) -> Option<Finding> {
    let mut found = pool.scrub.as_ref()?.found;
    // Replicas that differ have a finding of their own, which ends with the repair. A coded pool also counts stripes.
    if state.has_content_checks() && pool.erasure.is_none() {
        found.mismatches = 0;
    }
    // Bad blocks are repaired, and chunks that are still unreadable have a finding of their own.
    let (code, severity) = match (found.mismatches, found.unreadable_chunks, found.bad_blocks) {
        (0, 0, 0) => return None,
        (0, 0, _) => (Code::ScrubBadBlocks, Severity::Info),
        (0, ..) => (Code::ScrubErrors, Severity::Info),
        _ => (Code::ScrubErrors, Severity::Warning),
    };
    let lost = if pool.erasure.is_some() { "neither replicas nor shards can supply" } else { "no replica can read" };
    let cause = format!(
        "the last scrub found {} unreadable blocks, {} replica mismatches and {} chunks that {lost}",
        found.bad_blocks, found.mismatches, found.unreadable_chunks
    );
    Some(Finding::new(code, severity, object, cause))
}

fn single_point_of_failure(state: &State, pool: &Pool, object: &Object) -> Option<Finding> {
    if pool.copies == 1 {
        let cause = "it keeps one copy, so one disk failure loses data, and one server failure blocks IO";
        return Some(Finding::notice(Code::SingleCopy, object, cause));
    }
    let replicas = state.pgs_of(pool.id).flat_map(|pg| &pg.replicas);
    let mut hosts =
        replicas.map(|id| remote_host(&state.sds(state.device(*id)?.sds)?.registration.as_ref()?.addresses.data));
    let host = hosts.next()??;
    let cause = format!("all its replicas are on host {host}, whose loss would lose its data");
    hosts.all(|other| other == Some(host)).then(|| Finding::notice(Code::SingleHost, object, cause))
}
