//! Reduces the journal to what the report shows: rounds with their stalls, leaders, throughput and latency.
//!
//! A *wait* lasts from a client's request until that client next gets an answer, so it spans errors, reconnections and
//! retries: a client that fails fast is stalled all the same. A round's *stall* is the whole length of the longest wait
//! that overlaps the round, from its first fault until the cluster is healthy. An answer is the outcome `Ok`,
//! which includes the MDM's rejection of a command.

use std::collections::{BTreeMap, HashMap};

use super::series::Series;
use crate::chaos::journal::{Entry, Event, Outcome};

/// The prefix of the names of the `metadata` workload's reads.
const METADATA_READ: &str = "list-";

/// A kind of operation whose stalls are measured. Indexes the arrays of this module.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Traffic {
    BlockIo,
    MetadataWrites,
}

impl Traffic {
    pub(super) const ALL: [Self; 2] = [Self::BlockIo, Self::MetadataWrites];

    pub(super) const fn title(self) -> &'static str {
        match self {
            Self::BlockIo => "Block IO",
            Self::MetadataWrites => "Metadata writes",
        }
    }

    fn of(workload: &str, operation: &str) -> Option<Self> {
        match workload {
            "registers" => Some(Self::BlockIo),
            "metadata" if !operation.starts_with(METADATA_READ) => Some(Self::MetadataWrites),
            _ => None,
        }
    }
}

#[derive(Default)]
pub(super) struct Summary {
    /// The time of the journal's last entry.
    pub(super) end_us: u64,
    pub(super) rounds: Vec<Round>,
    /// When each MDM began to lead; `None` for a time without a leader.
    pub(super) leaders: Vec<(u64, Option<String>)>,
    /// Every entry that is not part of an operation.
    pub(super) events: Vec<Entry>,
    /// The number of operations of unknown outcome, by workload.
    pub(super) unknown: BTreeMap<String, u64>,
    pub(super) series: [Series; 2],
}

#[derive(Default)]
pub(super) struct Round {
    pub(super) nemesis: String,
    pub(super) begin_us: u64,
    /// When the faults were undone.
    pub(super) end_us: Option<u64>,
    pub(super) healthy_us: Option<u64>,
    pub(super) notes: Vec<String>,
    /// The operations of all workloads that ended during the round.
    pub(super) operations: u64,
    pub(super) leader_changes: u64,
    /// `None` if no wait overlapped the round.
    pub(super) stall_us: [Option<u64>; 2],
}

impl Summary {
    /// Returns the rounds of each nemesis, ordered by name.
    pub(super) fn by_nemesis(&self) -> BTreeMap<&str, Vec<&Round>> {
        let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for round in &self.rounds {
            groups.entry(round.nemesis.as_str()).or_default().push(round);
        }
        groups
    }

    /// Returns the kinds of traffic that the run had.
    pub(super) fn traffic(&self) -> Vec<Traffic> {
        Traffic::ALL.into_iter().filter(|traffic| !self.series[*traffic as usize].intervals.is_empty()).collect()
    }

    fn current_round(&mut self) -> Option<&mut Round> {
        self.rounds.last_mut().filter(|round| round.healthy_us.is_none())
    }

    fn add_wait(&mut self, wait: &Wait, until_us: u64) {
        let overlapping = (self.rounds.iter_mut().rev())
            .skip_while(|round| round.begin_us > until_us)
            .take_while(|round| round.healthy_us.is_none_or(|healthy_us| healthy_us >= wait.since_us));
        for round in overlapping {
            let stall_us = &mut round.stall_us[wait.traffic as usize];
            *stall_us = (*stall_us).max(Some(until_us.saturating_sub(wait.since_us)));
        }
    }
}

/// Returns the median (the lower one of two) and the maximum.
pub(super) fn p50_and_max(values: impl Iterator<Item = u64>) -> Option<(u64, u64)> {
    let mut values: Vec<_> = values.collect();
    values.sort_unstable();
    let max = *values.last()?;
    Some((values[(values.len() - 1) / 2], max))
}

/// A workload's name and a client's number.
type Client = (String, u32);

struct Wait {
    traffic: Traffic,
    since_us: u64,
    /// When the client's last request ended without an answer; `None` while a request is in flight.
    failed_us: Option<u64>,
}

#[derive(Default)]
pub(super) struct SummaryBuilder {
    summary: Summary,
    in_flight: HashMap<u64, Client>,
    waits: HashMap<Client, Wait>,
    last_leader: Option<String>,
}

impl SummaryBuilder {
    pub(super) fn add(&mut self, entry: Entry) {
        let at_us = entry.at_us;
        self.summary.end_us = self.summary.end_us.max(at_us);
        match (&entry.event, self.summary.current_round()) {
            (Event::Invoke { workload, client, operation, .. }, _) => {
                let traffic = Traffic::of(workload, operation);
                return self.invoke(entry.index, (workload.clone(), *client), traffic, at_us);
            }
            (Event::Complete { invoke, outcome, .. }, _) => return self.complete(*invoke, *outcome, at_us),
            (Event::FaultBegin { nemesis }, _) => {
                self.summary.rounds.push(Round { nemesis: nemesis.clone(), begin_us: at_us, ..Round::default() });
            }
            (Event::FaultEnd, Some(round)) => round.end_us = Some(at_us),
            (Event::Healthy, Some(round)) => round.healthy_us = Some(at_us),
            (Event::Note { text }, Some(round)) => round.notes.push(text.clone()),
            (Event::FaultEnd | Event::Healthy | Event::Note { .. }, None) => {}
            (Event::Leader { name }, round) => {
                if let Some(name) = name
                    && self.last_leader.replace(name.clone()).is_some_and(|last| last != *name)
                    && let Some(round) = round
                {
                    round.leader_changes += 1;
                }
                self.summary.leaders.push((at_us, name.clone()));
            }
        }
        self.summary.events.push(entry);
    }

    /// Ends the waits that never got an answer at the client's last error, or else at the end of the run.
    pub(super) fn finish(mut self) -> Summary {
        for wait in self.waits.values() {
            self.summary.add_wait(wait, wait.failed_us.unwrap_or(self.summary.end_us));
        }
        self.summary
    }

    fn invoke(&mut self, index: u64, client: Client, traffic: Option<Traffic>, at_us: u64) {
        if let Some(wait) = self.waits.get_mut(&client) {
            wait.failed_us = None;
        } else if let Some(traffic) = traffic {
            self.waits.insert(client.clone(), Wait { traffic, since_us: at_us, failed_us: None });
        }
        self.in_flight.insert(index, client);
    }

    fn complete(&mut self, invoke: u64, outcome: Outcome, at_us: u64) {
        let Some(client) = self.in_flight.remove(&invoke) else { return };
        if let Some(round) = self.summary.current_round() {
            round.operations += 1;
        }
        if outcome == Outcome::Unknown {
            *self.summary.unknown.entry(client.0.clone()).or_default() += 1;
        }
        let Some(wait) = self.waits.remove(&client) else { return };
        let series = &mut self.summary.series[wait.traffic as usize];
        if outcome == Outcome::Ok {
            series.add_answer(at_us, at_us.saturating_sub(wait.since_us));
            self.summary.add_wait(&wait, at_us);
        } else {
            series.add_error(at_us);
            self.waits.insert(client, Wait { failed_us: Some(at_us), ..wait });
        }
    }
}
