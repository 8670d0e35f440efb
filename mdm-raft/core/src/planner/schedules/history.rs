//! What the scheduler remembers of a schedule beyond its row: its clock, its newest run, and the levels of its
//! snapshots.
//!
//! It is stored in reserved labels of the schedule. Release 0.3.0 replicates and keeps labels without reading them, so
//! a cluster can still go back to that release; a new row would prevent that. Values are decimal numbers:
//!
//! | label | value |
//! |---|---|
//! | `pflex.origin` | [`RunHistory::origin_ms`] |
//! | `pflex.since` | [`RunHistory::since_ms`] |
//! | `pflex.due` | `DUE_MS:NUMBER` |
//! | `pflex.done` | [`RunHistory::done`] |
//! | `pflex.levels.N` | entries `NUMBER:LEVEL`, or `NUMBER:LEVEL:VOLUME` for one volume, with spaces between them |

use std::collections::BTreeMap;

use pflex_proto::{ids::VolumeId, pb::EntityKind};

use crate::{
    command::{Body, proto},
    state::{
        State,
        limits::{MAX_LABEL_BYTES, MAX_LABELS},
        model::{Entity, Policy},
    },
};

/// The label of a snapshot schedule that stores the due time and number of its newest run.
pub const DUE: &str = "pflex.due";
const ORIGIN: &str = "pflex.origin";
const SINCE: &str = "pflex.since";
const DONE: &str = "pflex.done";
const LEVELS: &str = "pflex.levels.";
/// Enough for over 200 entries, where a schedule keeps 125 runs at most. Beyond it the oldest are forgotten.
const MAX_LEVEL_LABELS: usize = 10;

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
    /// Reads the history from the schedule's labels. A value that does not parse counts as absent.
    pub fn load(state: &State, policy: &Policy) -> Self {
        let mut history = Self::default();
        for (key, value) in stored_labels(state, policy) {
            match (key.as_str(), parse_numbers(value)) {
                (ORIGIN, [Some(ms), ..]) => history.origin_ms = Some(ms),
                (SINCE, [Some(ms), ..]) => history.since_ms = ms,
                (DUE, [Some(ms), Some(number), _]) => (history.due_ms, history.number) = (ms, number),
                (DONE, [Some(number), ..]) => history.done = number,
                (key, _) if key.starts_with(LEVELS) => history.levels.extend(value.split(' ').filter_map(parse_entry)),
                _unknown => {}
            }
        }
        history
    }

    /// Whether the snapshot schedule has recorded run `number`, without parsing its whole history.
    pub fn has_run(state: &State, policy: &Policy, number: u64) -> bool {
        let prefix = format!("{number}:");
        let levels = stored_labels(state, policy).filter(|(key, _)| key.starts_with(LEVELS));
        levels.flat_map(|(_, value)| value.split(' ')).any(|entry| entry.starts_with(&prefix))
    }

    /// The retention level (such as hourly or daily) recorded for a volume's snapshot from scheduled run `number`.
    pub fn level(&self, number: u64, volume: VolumeId) -> Option<usize> {
        self.levels.get(&(number, Some(volume))).or_else(|| self.levels.get(&(number, None))).copied()
    }

    /// The Raft command that stores a snapshot schedule's run history; `None` if it is stored already.
    pub fn save(&self, state: &State, policy: &Policy) -> Option<Body> {
        let mut labels = self.labels();
        for (key, value) in stored_labels(state, policy) {
            // The run history is stored in labels of the snapshot schedule; an empty value removes a label.
            if labels.entry(key.clone()).or_default().as_str() == value {
                labels.remove(key);
            }
        }
        let (kind, name) = (EntityKind::Schedule.into(), policy.name.clone());
        (!labels.is_empty()).then_some(Body::SetLabels(proto::SetLabels { kind, name, labels }))
    }

    /// Whether the retention levels of all runs fit into the snapshot schedule's labels ([`save`](Self::save)).
    pub fn fits(&self) -> bool {
        self.level_labels().len() <= MAX_LEVEL_LABELS
    }

    /// Encodes the retention levels of a snapshot schedule's runs as label values, newest first.
    fn level_labels(&self) -> Vec<String> {
        let mut chunks: Vec<String> = Vec::new();
        for ((number, volume), level) in self.levels.iter().rev() {
            let entry = format!("{number}:{level}{}", volume.map(|id| format!(":{id}")).unwrap_or_default());
            match chunks.last_mut().filter(|chunk| chunk.len() + 1 + entry.len() <= MAX_LABEL_BYTES) {
                Some(chunk) => chunk.extend([" ", &entry]),
                None => chunks.push(entry),
            }
        }
        chunks
    }

    fn labels(&self) -> BTreeMap<String, String> {
        let levels = (0..MAX_LEVEL_LABELS).map(|n| format!("{LEVELS}{n}")).zip(self.level_labels());
        let others = [
            (ORIGIN, self.origin_ms.map(|ms| ms.to_string())),
            (SINCE, (self.since_ms != 0).then(|| self.since_ms.to_string())),
            (DUE, (self.number != 0).then(|| format!("{}:{}", self.due_ms, self.number))),
            (DONE, (self.done != 0).then(|| self.done.to_string())),
        ];
        others.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).chain(levels).collect()
    }
}

/// Whether a label stores a snapshot schedule's run history. Users neither see nor change such labels.
pub fn is_reserved(kind: EntityKind, key: &str) -> bool {
    kind == EntityKind::Schedule && ([ORIGIN, SINCE, DUE, DONE].contains(&key) || key.starts_with(LEVELS))
}

pub(super) fn has_free_label(state: &State, policy: &Policy) -> bool {
    let row = state.properties_of(Entity { kind: EntityKind::Schedule, id: policy.id.0 });
    row.is_none_or(|row| row.labels.len() < MAX_LABELS)
}

fn stored_labels<'a>(state: &'a State, policy: &Policy) -> impl Iterator<Item = (&'a String, &'a String)> + use<'a> {
    let row = state.properties_of(Entity { kind: EntityKind::Schedule, id: policy.id.0 });
    row.into_iter().flat_map(|row| &row.labels).filter(|(key, _)| is_reserved(EntityKind::Schedule, key))
}

fn parse_numbers(text: &str) -> [Option<u64>; 3] {
    let mut parts = text.split(':');
    std::array::from_fn(|_| parts.next()?.parse().ok())
}

fn parse_entry(text: &str) -> Option<((u64, Option<VolumeId>), usize)> {
    let [number, level, volume] = parse_numbers(text);
    Some(((number?, volume.map(VolumeId)), level?.try_into().ok()?))
}
