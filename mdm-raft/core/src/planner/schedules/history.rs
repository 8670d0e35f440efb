//! What the scheduler remembers of a schedule beyond its row: its clock, its newest run, and the levels of its
//! snapshots.

use std::collections::BTreeMap;

use pflex_base::compat::labels::levels_that_fit;
use pflex_proto::{
    ids::VolumeId,
    pb::{self, EntityKind},
};

use crate::{
    command::{Body, proto},
    state::{State, model::Policy},
};

/// The run history of one snapshot schedule. Times are on the schedule's clock, which counts outages.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RunHistory {
    /// The wall-clock time at which the snapshot schedule's own clock read zero; `None` until a leader has seen the
    /// schedule.
    pub origin_ms: Option<u64>,
    /// When the snapshot schedule's calendar was set. Runs that were due earlier do not count as missed.
    pub since_ms: u64,
    /// When the snapshot schedule's newest recorded run was due.
    pub due_ms: u64,
    /// The number of the schedule's newest recorded run: the N in its snapshots' names, `SCHEDULE.N`.
    pub number: u64,
    /// The number of the schedule's newest run in which every volume got its snapshot.
    pub done: u64,
    /// The retention level of each run's snapshots, by run number. An entry for a volume overrides the one for all.
    pub levels: BTreeMap<(u64, Option<VolumeId>), usize>,
}

impl RunHistory {
    /// Reads the history from the schedule's attributes.
    pub fn load(state: &State, policy: &Policy) -> Self {
        let pb::RunHistory { origin_ms, since_ms, due_ms, number, done, levels } = stored(state, policy);
        let levels = levels.iter().map(|it| ((it.run, it.volume_id.map(VolumeId)), it.level as usize)).collect();
        Self { origin_ms, since_ms, due_ms, number, done, levels }
    }

    /// Whether the snapshot schedule has recorded run `number`.
    pub fn has_run(state: &State, policy: &Policy, number: u64) -> bool {
        let attributes = state.attributes_of(EntityKind::Schedule, policy.id.0);
        attributes.run_history.iter().flat_map(|it| &it.levels).any(|level| level.run == number)
    }

    /// The retention level (such as hourly or daily) recorded for a volume's snapshot from scheduled run `number`.
    pub fn level(&self, number: u64, volume: VolumeId) -> Option<usize> {
        self.levels.get(&(number, Some(volume))).or_else(|| self.levels.get(&(number, None))).copied()
    }

    /// The command that stores the history, without the oldest levels unless it [`fits`](Self::fits); `None` if it is
    /// stored already.
    pub fn save(&self, state: &State, policy: &Policy) -> Option<Body> {
        let run_history = Some(self.message()).filter(|it| *it != stored(state, policy))?;
        let attributes = Some(pb::Attributes { run_history: Some(run_history), ..Default::default() });
        Some(Body::SetAttributes(proto::SetAttributes {
            kind: EntityKind::Schedule.into(),
            name: policy.name.clone(),
            attributes,
        }))
    }

    /// Whether the retention levels of all runs can be stored.
    pub fn fits(&self) -> bool {
        self.message().levels.len() == self.levels.len()
    }

    fn message(&self) -> pb::RunHistory {
        let Self { origin_ms, since_ms, due_ms, number, done, ref levels } = *self;
        let newest_first = levels.iter().rev().map(|(&(run, volume), &level)| pb::RunLevel {
            run,
            volume_id: volume.map(VolumeId::get),
            level: level as u64,
        });
        let mut levels: Vec<_> = newest_first.collect();
        levels.truncate(levels_that_fit(&levels));
        pb::RunHistory { origin_ms, since_ms, due_ms, number, done, levels }
    }
}

fn stored(state: &State, policy: &Policy) -> pb::RunHistory {
    state.attributes_of(EntityKind::Schedule, policy.id.0).run_history.clone().unwrap_or_default()
}
