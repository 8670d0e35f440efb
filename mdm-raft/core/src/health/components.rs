//! Findings about servers, devices, clients and consoles.

use pflex_base::display::format_ms;
use pflex_proto::ids::{DeviceId, VtreeId};

use super::{Code, Finding, MAX_DAMAGED_TREES, Noun, Object, Observations};
use crate::state::model::{Component, Device, Kind, Sds, Status, describe_clock_skew};

/// The damaged places that one finding spells out.
const MAX_PLACES: usize = 8;

pub(super) fn findings(seen: &Observations<'_>) -> Vec<Finding> {
    let state = seen.state;
    let mut found: Vec<_> = state.all_sds().filter_map(|sds| server(seen, sds)).collect();
    found.extend(state.all_devices().flat_map(|row| device(seen, row)));
    for (sdc, volumes, why) in state.health().inactive_clients_with_volumes() {
        let finding =
            Finding::warning(Code::ClientDown, Noun::Sdc.named(&sdc.name), format!("{why}; it has {volumes} mapped"));
        found.push(dated(seen, Component { kind: Kind::Sdc, id: sdc.id.get() }, finding));
    }
    found.extend(clocks(seen));
    for (sdc, server) in state.health().unreachable_servers() {
        let cause = state.health().describe_unreachable(server, seen.now);
        let finding = Finding::warning(Code::ServerUnreachable, Noun::Sdc.named(&sdc.name), cause);
        let stalled = server.volumes.iter().filter_map(|id| Some(Noun::Volume.named(&state.volume(*id)?.name)));
        found.push(Finding { related: stalled.collect(), ..finding.with_age(seen.since(server.since)) });
    }
    for daemon in state.control_daemons().filter(|daemon| daemon.component.kind == Kind::Mgmt) {
        // Only a notice, because no IO and no change depends on a console.
        if let Some(health) = state.health_of(daemon.component).filter(|health| health.status != Status::Active) {
            let cause = format!("{}, so it may send no alerts", health.status.label());
            let finding = Finding::notice(Code::ConsoleDown, Noun::Mgmt.named(&daemon.name), cause);
            let remedy = format!("start it, or run `pflex mgmt remove {}`", daemon.name);
            found.push(dated(seen, daemon.component, finding.with_remedy(remedy)));
        }
    }
    found
}

/// A skew is recorded relative to the majority of the clocks, which as a rule includes the leader's.
fn clocks(seen: &Observations<'_>) -> Vec<Finding> {
    let leader = seen.quorum.leader.and_then(|id| seen.quorum.member(id));
    let leader = leader.and_then(|member| seen.state.component_named(Kind::Mdm, &member.name()));
    let is_leader_skewed = seen.state.skewed_clocks().any(|(component, _)| Some(component) == leader);
    let finding = |(component, ahead): (Component, i64)| {
        let skew = format_ms(ahead.unsigned_abs());
        let side = if ahead > 0 { "ahead of" } else { "behind" };
        let effect = match Some(component) == leader {
            true => "it is the leader, so the times of events, schedules and logins are off",
            false => "its log timestamps are off",
        };
        let cause = match is_leader_skewed {
            true => format!(
                "its clock is {skew} {side} those of most components; IO is not affected, but {effect}; check NTP on \
                 its host"
            ),
            false => describe_clock_skew(ahead),
        };
        Some(Finding::warning(Code::ClockSkew, seen.state.component_label(component)?, cause))
    };
    seen.state.skewed_clocks().filter_map(finding).collect()
}

fn server(seen: &Observations<'_>, sds: &Sds) -> Option<Finding> {
    let state = seen.state;
    let object = Noun::Sds.named(&sds.name);
    let component = Component { kind: Kind::Sds, id: sds.id.get() };
    let health = state.health_of(component);
    let finding = if sds.registration.is_none() {
        Finding::notice(Code::ServerNeverSeen, object, "never seen: it was added but has not been started")
    } else if sds.alive {
        let stale = health.filter(|health| health.status == Status::Stale && sds.maintenance.is_none())?;
        Finding::warning(Code::ServerStale, object, format!("stale ({})", stale.why))
    } else if sds.awaited && state.recovery().has_returned(sds.id) {
        Finding::warning(Code::ServerAwaited, object, "registered again, and waiting for the other servers of its pool")
    } else if sds.awaited {
        Finding::warning(Code::ServerAwaited, object, "has not registered since the restore")
    } else {
        let mut cause =
            state.sds_down_cause(component).map_or_else(|| "down".to_owned(), |why| format!("down ({why})"));
        if let Some(until) = state.health().sds_readmission_time(sds.id, seen.now) {
            let times = state.failure_counts(component, seen.now)[1];
            let wait = format_ms(until.get().saturating_sub(seen.now.get()).next_multiple_of(1_000));
            cause += &format!(
                "; flapping (down {times} times within an hour), so it is readmitted in {wait} at the earliest"
            );
        }
        match sds.maintenance {
            // Any loss of redundancy is reported for the pool.
            Some(_) => Finding::notice(Code::ServerMaintenance, object, format!("in maintenance: {cause}")),
            None => Finding::warning(Code::ServerDown, object, cause),
        }
    };
    Some(dated(seen, component, finding))
}

fn device(seen: &Observations<'_>, device: &Device) -> Vec<Finding> {
    let state = seen.state;
    let id = device.id;
    let mut found = Vec::new();
    let Some(sds) = state.sds(device.sds) else { return found };
    let object = || Noun::Device.named(format!("{id} of sds {}", sds.name));
    let path = || state.topology().listed_path(device);
    if sds.alive && !device.alive {
        let refused = device.refused.as_ref().map_or_else(String::new, |refused| {
            format!(": its server cannot open it: {}{}", refused.why, state.topology().describe_refused_device(device))
        });
        let cause = format!("its disk is down ({}){refused}", state.topology().describe_last_path(device));
        found.push(Finding::warning(Code::DeviceDown, object(), cause));
    }
    if let Some(why) = device.slow.as_ref().filter(|_| sds.alive) {
        let mut cause = format!("{} is slow: {why}; {}", path(), state.health().describe_slow_device(device));
        if let Some(obstacle) = state.health().slow_drain_obstacle(device, seen.devices) {
            cause += &format!("; it is not drained automatically: {obstacle}");
        }
        found.push(Finding::warning(Code::DeviceSlow, object(), cause));
    }
    // A notice, because the count never falls.
    if let Some(blocks @ 1..) = device.faults.map(|faults| faults.all_repaired()) {
        let cause = format!("{} has lost blocks, which were repaired from other replicas: {blocks} so far", path());
        found.push(Finding::notice(Code::DiskDamaged, object(), cause));
    }
    if let Some(chunks @ 1..) = seen.unreadable_chunks.get(&id) {
        found.push(unreadable(seen, id, object(), *chunks));
    }
    found
}

fn unreadable(seen: &Observations<'_>, id: DeviceId, object: Object, chunks: u64) -> Finding {
    let mut places = Vec::new();
    let mut related = vec![Noun::Device.named(id)];
    let examples: Vec<_> = seen.unreadable_examples.iter().filter(|chunk| chunk.device_id == id.get()).collect();
    for chunk in &examples {
        // A chunk has all layers of its tree, so the tree's snapshots and clones may need it too.
        let volumes: Vec<_> = seen.state.snapshots().volumes_of_tree(VtreeId(chunk.vtree_id)).collect();
        let Some(first) = volumes.iter().min_by_key(|volume| (volume.is_internal(), volume.frozen)) else { continue };
        let others = if volumes.len() > 1 { ", with its snapshots and clones" } else { "" };
        places.push(format!("volume {} at {} MiB{others}", first.name, chunk.index));
        related.extend(volumes.iter().map(|volume| Noun::Volume.named(&volume.name)));
    }
    let pool = seen.state.device(id).and_then(|device| seen.state.pool(device.pool?));
    related.extend(pool.map(|pool| Noun::Pool.named(&pool.name)));
    let is_coded = pool.is_some_and(|pool| pool.erasure.is_some());
    let or_shards = if is_coded { " or from their shards" } else { "" };
    // A server knows only the damage that it has come across, and tracks a bounded number of chunks.
    let mut cause = format!(
        "at least {chunks} of the chunks for which it is primary cannot be read from any in-sync replica{or_shards}"
    );
    let mut remedy = format!("see `pflex why device {id}` and `pflex event list`");
    if let more @ 1.. = places.len().saturating_sub(MAX_PLACES) {
        places.truncate(MAX_PLACES);
        places.push(format!("and in {more} more volumes, for which `pflex why volume NAME` shows this finding"));
    }
    if let Some((last, pool)) = examples.get(MAX_DAMAGED_TREES - 1).zip(pool) {
        let unknown = seen.state.user_volumes_in(pool.id).filter(|it| it.vtree.get() > last.vtree_id);
        related.extend(unknown.map(|volume| Noun::Volume.named(&volume.name)));
        places.push(format!("the list is cut at {MAX_DAMAGED_TREES}, so all newer volumes count as damaged too"));
    }
    if !places.is_empty() {
        cause += &format!(" (first in {})", places.join("; "));
        // A rebuild of shards skips lost stripes, and ends.
        let first = match is_coded {
            true => "bring back any device that is down",
            false => "no resync of those PGs ends until that is repaired: bring back any replica that is down",
        };
        remedy = format!(
            "{first}, or restore the volume from a backup as a new one and delete the old one; without snapshots, \
             overwriting each whole MiB in one request also works"
        );
    }
    cause += "; reads and scrubs may find more";
    Finding { related, ..Finding::critical(Code::DataUnreadable, object, cause).with_remedy(remedy) }
}

/// Dates a finding by the component's last change of status.
fn dated(seen: &Observations<'_>, component: Component, finding: Finding) -> Finding {
    let health = seen.state.health_of(component);
    Finding { age: health.map(|it| seen.since(it.since)), revision: health.map(|it| it.revision), ..finding }
}
