//! Stall detection on the leader: finds maps, Raft logs, IO, jobs and MDM disks that are stuck although every process
//! is alive.
//!
//! Once a second the leader samples heartbeats and health reports, and `detector` turns the samples into findings. They
//! are soft state: `status`, `why` and the metrics show them, nothing acts on them, and a new leader restarts the
//! timers.

mod detector;
mod events;
mod job_progress;

use std::{collections::BTreeSet, time::Duration};

use pflex_mdm_core::{
    health::Finding,
    state::{
        State,
        model::{Component, Kind, Setting},
    },
};
use tokio::time::MissedTickBehavior;

use self::{
    detector::{Detector, Sample},
    events::IoEvents,
};
use super::findings::Health;

const INTERVAL: Duration = Duration::from_secs(1);
/// How often the leader assesses health unasked, so that it knows since when each finding has held.
const DATING_INTERVAL_S: u64 = 10;
/// Health reports older than this are ignored; failure detection reports the silent component.
pub(crate) const REPORT_VALID: Duration = Duration::from_secs(25);

impl Health {
    /// Runs stall detection until this MDM shuts down.
    pub(crate) async fn detect_stalls(self) {
        let mut ticks = tokio::time::interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // Time is counted in ticks, so that a pause of this process does not count as another component's stall.
        let mut now = Duration::ZERO;
        let mut term = None;
        let mut detector = Detector::default();
        let mut events = IoEvents::default();
        while self.mdm.shutdown().run_until_cancelled(ticks.tick()).await.is_some() {
            now += INTERVAL;
            let leader = self.mdm.group().leader().get();
            let leading = leader.is_leader.then_some(leader.term);
            if std::mem::replace(&mut term, leading) != leading {
                (detector, events) = Default::default();
            }
            let mut stalls = Vec::new();
            if leading.is_some() {
                let group = self.mdm.group().status();
                let voters =
                    group.matched.iter().filter(|(id, _)| group.voters.iter().any(|voters| voters.contains(id)));
                let members = voters.map(|(id, matched)| (*id, matched.map_or(0, |matched| matched.index))).collect();
                stalls = self.mdm.read_local(|state| {
                    let sample = Sample { last_log: group.last_log.unwrap_or(0), members, ..self.sample(state) };
                    detector.observe(now, state, &sample)
                });
                let others = self
                    .mdm
                    .read_local(|state| [self.gateways.nvme_findings(state), self.links.link_findings(state)].concat());
                for event in events.observe(now, stalls.iter().chain(&others)) {
                    let service = self.clone();
                    // Sampling must go on without a quorum. The next leader records the events again.
                    tokio::spawn(async move { drop(service.mdm.propose_own(event).await) });
                }
            }
            log_changes(&self.mdm.reports().stalls(), &stalls);
            self.mdm.reports().set_stalls(stalls);
            if leading.is_some() && now.as_secs().is_multiple_of(DATING_INTERVAL_S) {
                self.findings(&self.mdm.group().quorum());
            }
        }
    }

    fn sample(&self, state: &State) -> Sample {
        // A server without a device has no data thread that could confirm a cluster map revision, so it never counts as
        // lagging.
        let with_devices: BTreeSet<_> = state.all_devices().filter(|d| d.alive).map(|d| d.sds).collect();
        let servers =
            state.live_sds().filter(|(sds, _)| with_devices.contains(&sds.id)).filter_map(|(sds, process)| {
                let applied = self.mdm.liveness().applied(sds.id, process)?;
                Some((Component { kind: Kind::Sds, id: sds.id.get() }, applied.get()))
            });
        let reports = self.mdm.reports().progress_reports(REPORT_VALID);
        let clients = reports.iter().filter_map(|(component, report)| Some((*component, report.map_revision?)));
        Sample {
            timeout: Duration::from_millis(state.settings().get(Setting::HealthStale)),
            map_revision: self.mdm.feed().newest().get(),
            maps: servers.chain(clients).collect(),
            black_holes: self.mdm.liveness().streams_without_heartbeats(),
            jobs: self.sample_jobs(state),
            reports,
            ..Sample::default()
        }
    }
}

fn log_changes(before: &[Finding], after: &[Finding]) {
    let lacks = |all: &[Finding], one: &Finding| !all.iter().any(|it| (it.code, &it.object) == (one.code, &one.object));
    for stall in after.iter().filter(|stall| lacks(before, stall)) {
        tracing::warn!("{}: {}", stall.object, stall.text());
    }
    for stall in before.iter().filter(|stall| lacks(after, stall)) {
        tracing::info!("{}: the {} warning has cleared", stall.object, stall.code.as_str());
    }
}
