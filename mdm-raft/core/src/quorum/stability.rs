//! A member's recent failures. They come from the replicated state, so a new leader knows them too.

use std::time::Duration;

use pflex_proto::ids::LogTime;

use super::Member;
use crate::state::{
    State,
    model::{Kind, Status},
};

/// How long a failure counts against a member.
pub const FAILURE_WINDOW: Duration = Duration::from_secs(600);
/// A reboot and a second one to correct a mistake are not yet a pattern.
const UNSTABLE_FAILURES: usize = 3;
/// A quick restart is never logged as a failure. Restarts may be intended, so it takes more of them.
const UNSTABLE_RESTARTS: usize = 5;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Stability {
    /// The failures within [`FAILURE_WINDOW`].
    pub failures: usize,
    /// The time since the member's last start or return; zero while it is down.
    pub up_for: Duration,
}

impl Stability {
    pub const fn is_unstable(self) -> bool {
        self.failures >= UNSTABLE_FAILURES
    }

    /// Whether one more failure would still leave the member stable. The gap keeps a vote from moving between members
    /// that fail about equally often.
    pub const fn is_proven(self) -> bool {
        self.failures + 1 < UNSTABLE_FAILURES
    }

    /// Returns the stability of each of `members`. Starts are recorded only by the wall clock.
    pub fn of(state: &State, members: &[Member], now: LogTime, wall_ms: u64) -> Vec<Self> {
        let history = |member: &Member| {
            let component = state.component_named(Kind::Mdm, &member.name())?;
            let health = state.health_of(component)?;
            let age = |at: &LogTime| Duration::from_millis(now.get().saturating_sub(at.get()));
            let restarts = state.registrations_of(component).filter(|start| start.count > 1);
            Some(History {
                failures: health.failures.times().iter().map(age).collect(),
                restarts: restarts
                    .filter_map(|it| wall_ms.checked_sub(it.at_wall_ms))
                    .map(Duration::from_millis)
                    .collect(),
                active_for: if health.status == Status::Active { age(&health.since) } else { Duration::ZERO },
            })
        };
        judge(&Vec::from_iter(members.iter().map(|member| history(member).unwrap_or_default())))
    }
}

/// The ages of what the state records about one member.
#[derive(Default)]
struct History {
    failures: Vec<Duration>,
    restarts: Vec<Duration>,
    active_for: Duration,
}

fn judge(members: &[History]) -> Vec<Stability> {
    let recent = |ages: &[Duration]| ages.iter().filter(|age| **age < FAILURE_WINDOW).count();
    // Restarts of the whole group say nothing about one member.
    let shared = members.iter().map(|member| recent(&member.restarts)).min().unwrap_or(0);
    let stability = |member: &History| {
        let restarts = Some(recent(&member.restarts) - shared).filter(|count| *count >= UNSTABLE_RESTARTS);
        Stability {
            failures: recent(&member.failures).max(restarts.unwrap_or(0)),
            up_for: member.restarts.iter().copied().fold(member.active_for, Duration::min),
        }
    };
    members.iter().map(stability).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_failures_count_and_so_do_many_restarts_of_one_member() {
        let ages = |seconds: &[u64]| seconds.iter().copied().map(Duration::from_secs).collect();
        let history = |failures, restarts| History {
            failures: ages(failures),
            restarts: ages(restarts),
            active_for: Duration::from_secs(9),
        };
        let is_unstable = |member| judge(&[member, History::default()])[0].is_unstable();
        assert!(is_unstable(history(&[10, 20, 599], &[])));
        assert!(!is_unstable(history(&[10, 20, 600], &[])));
        assert!(is_unstable(history(&[], &[2, 4, 6, 8, 10])));
        assert!(!is_unstable(history(&[10, 20], &[2, 4, 6, 8])));
        let together = judge(&[history(&[], &[2, 4, 6, 8, 10]), history(&[], &[2, 4, 6, 8, 10])]);
        assert_eq!(together, [Stability { failures: 0, up_for: Duration::from_secs(2) }; 2]);
    }
}
