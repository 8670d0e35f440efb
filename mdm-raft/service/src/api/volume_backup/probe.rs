//! Checks regularly that each backup target can be reached, so that an outage is reported before a backup needs it.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use pflex_mdm_core::state::model::TargetId;

use super::{
    messages,
    queries::{Failure, Request},
};
use crate::api::Api;

const INTERVAL: Duration = Duration::from_secs(20);
const INTERVAL_AFTER_FAILURE: Duration = Duration::from_secs(2);
const TICK: Duration = Duration::from_millis(500);

/// The leader's probe results.
#[derive(Default)]
pub(super) struct Probes(BTreeMap<TargetId, Probe>);

struct Probe {
    next: Instant,
    consecutive_failures: u32,
    failure: String,
}

impl Probes {
    /// Returns why a target is unreachable. A single failure, such as that of a restarting worker, does not count.
    pub(super) fn failure(&self, target: TargetId) -> Option<&str> {
        self.0.get(&target).filter(|probe| probe.consecutive_failures > 1).map(|probe| probe.failure.as_str())
    }

    pub(super) fn record(&mut self, target: TargetId, failure: Option<String>, now: Instant) {
        let earlier = self.0.get(&target).map_or(0, |probe| probe.consecutive_failures);
        let (interval, consecutive_failures) =
            if failure.is_some() { (INTERVAL_AFTER_FAILURE, earlier.saturating_add(1)) } else { (INTERVAL, 0) };
        let failure = failure.unwrap_or_default();
        self.0.insert(target, Probe { next: now + interval, consecutive_failures, failure });
    }

    fn is_due(&self, target: TargetId, now: Instant) -> bool {
        self.0.get(&target).is_none_or(|probe| now >= probe.next)
    }
}

pub(super) async fn run_as_leader(api: &Api) {
    loop {
        tokio::time::sleep(TICK).await;
        let mut targets: Vec<TargetId> = api.read_local(|state| state.all_backup_targets().map(|it| it.id).collect());
        {
            let mut probes = api.backups().probes();
            probes.0.retain(|target, _| targets.contains(target));
            targets.retain(|target| probes.is_due(*target, Instant::now()));
        }
        futures::future::join_all(targets.into_iter().map(|target| probe(api, target))).await;
    }
}

/// Starts or continues one probe. A probe that has no answer yet is still due at the next tick.
async fn probe(api: &Api, id: TargetId) {
    let usable = api.read_local(|state| {
        let target = state.backup_target(id).filter(|target| api.why_unusable(state, target).is_none())?;
        Some((target.clone(), messages::stored_access(state, target)))
    });
    let Some((target, access)) = usable else { return };
    let failure = match api.ask_worker(&target, access, Request::Probe).await {
        Ok(Ok(_)) => None,
        // Workers that do not run are reported separately.
        Ok(Err(Failure::NoWorker)) | Err(_) => return,
        Ok(Err(failure)) => Some(api.describe_failure(&target, failure).1),
    };
    api.backups().probes().record(id, failure, Instant::now());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_failures_in_a_row_are_reported_until_a_probe_succeeds() {
        let (mut probes, target, now) = (Probes::default(), TargetId(1), Instant::now());
        assert!(probes.is_due(target, now));
        let mut after = |failure: Option<&str>| {
            probes.record(target, failure.map(str::to_owned), now);
            (probes.failure(target).map(str::to_owned), probes.is_due(target, now + INTERVAL_AFTER_FAILURE))
        };
        assert_eq!(after(Some("timeout")), (None, true));
        assert_eq!(after(Some("refused")), (Some("refused".into()), true));
        assert_eq!(after(None), (None, false));
        assert_eq!(after(Some("timeout")), (None, true));
    }
}
