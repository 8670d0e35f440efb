//! Whether a failover would give each volume of a replication, readable and still backed up (safety rule S34).

use super::{Code, Finding, Gap, Noun, Severity, unprotected};
use crate::{
    planner::standby_keys::{DeclinedKeys, KeyReport, opens},
    state::{
        State,
        model::{Replication, ReplicationMember, Volume},
    },
};

/// `problem` is the worker's, and `reports` are those of the running clients.
pub fn findings(
    state: &State,
    replication: &Replication,
    problem: &str,
    declined: &DeclinedKeys,
    reports: &[KeyReport],
) -> Vec<Finding> {
    let gaps = state.replications().members_of(replication).flat_map(|(member, volume)| {
        let copy = match replication.is_standby {
            true => missing_key(state, replication, volume, declined, reports),
            false => missing_copy(state, replication, volume, problem),
        };
        copy.into_iter().chain(missing_schedule(state, member, volume))
    });
    let name = &replication.name;
    let object = Noun::Replication.named(&replication.name);
    let mut found = unprotected(&object, &gaps.collect::<Vec<_>>());
    if replication.is_restored && !replication.is_standby {
        let cause = "it was restored with the MDMs, and lacks any volume that was added after its last recovery point";
        found.push(
            Finding::notice(Code::VolumeUnprotected, object, cause)
                .with_remedy(format!("check its volumes, and run `pflex replication resume {name}`")),
        );
    } else if replication.is_restored && replication.confirmed.is_none() {
        let cause = "it was restored with the MDMs, and the age of its data is not known";
        found.push(
            Finding::warning(Code::VolumeUnprotected, object, cause)
                .with_remedy("pair the peer again; if it is a standby too, fail over on one side"),
        );
    }
    found
}

/// A replication without any recovery point has a finding of its own.
fn missing_copy<'a>(state: &State, replication: &Replication, volume: &'a Volume, problem: &str) -> Option<Gap<'a>> {
    if state.replications().snapshot_at(replication.confirmed.as_ref()?, volume.id).is_some() {
        return None;
    }
    let (severity, remedy) = match problem {
        "" => (Severity::Info, "wait for its first transfer"),
        problem => (Severity::Warning, problem),
    };
    Some(Gap { volume, severity, cause: "has no copy on the standby".to_owned(), remedy: remedy.to_owned() })
}

fn missing_key<'a>(
    state: &State,
    replication: &Replication,
    volume: &'a Volume,
    declined: &DeclinedKeys,
    reports: &[KeyReport],
) -> Option<Gap<'a>> {
    if volume.wrapped_key.is_empty() {
        return None;
    }
    let held = &state.replications().newest_content(replication, volume).wrapped_key;
    let is_locked = !reports.is_empty() && reports.iter().all(|it| opens(it, held) == Some(false));
    let (severity, cause) = match (is_locked, declined.has(volume.id)) {
        (true, _) => (Severity::Warning, "is encrypted with a key that no running client here has"),
        (false, true) => (Severity::Warning, "has a new key on the primary, and keeps the old one here"),
        // The keys may be kept away from this site on purpose.
        (false, false) if reports.is_empty() => {
            (Severity::Info, "is encrypted, and no running client here has a key file")
        }
        (false, false) => return None,
    };
    let remedy =
        "add the primary's key to the `volume_key_file` of this cluster's clients, and await the next point".to_owned();
    Some(Gap { volume, severity, cause: cause.to_owned(), remedy })
}

fn missing_schedule<'a>(state: &State, member: &ReplicationMember, volume: &'a Volume) -> Option<Gap<'a>> {
    let name = &member.backup_schedule;
    let will_follow = || {
        volume.policy.is_none()
            && state.snapshots().policy_by_name(name).is_some_and(|it| state.backups().is_backed_up(it))
    };
    if name.is_empty() || state.backups().backup_policy_of(volume).is_some() || volume.is_standby() && will_follow() {
        return None;
    }
    let (severity, here, remedy) = match volume.is_standby() {
        true => (Severity::Info, "would not be here", format!("create a schedule {name} that backs up to a target")),
        false => (
            Severity::Warning,
            "is not here",
            "run `pflex schedule assign` with a schedule that backs up, or `unassign` to do without".to_owned(),
        ),
    };
    Some(Gap { volume, severity, cause: format!("was backed up by schedule {name} on the peer, and {here}"), remedy })
}
