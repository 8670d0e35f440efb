//! The one judgement of the cluster's health: [`assess`] turns observations into findings. Pure.
//!
//! `status`, `why`, the metrics and the console's alerts render these findings, and judge nothing themselves.

mod attribution;
pub mod backups;
mod chores;
mod components;
mod erasure;
pub mod fault_sets;
mod finding;
mod losses;
mod networks;
mod object;
mod pools;
mod quorum;
mod recovery;
pub mod standbys;
mod trees;
mod verification;
mod why;

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

pub use finding::Finding;
pub use object::{Noun, Object, ObjectState};
pub use pflex_erasure::MAX_DAMAGED_TREES;
pub use pflex_proto::health::{Code, Severity};
use pflex_proto::{
    ids::{DeviceId, LogTime},
    pb::UnreadableChunk,
};
pub use why::{cluster_state, judge};

use crate::{
    quorum::Quorum,
    state::{DeviceReports, State, model::Volume, remote_host},
};

/// Everything that an MDM knows at one moment.
pub struct Observations<'a> {
    pub state: &'a State,
    pub now: LogTime,
    pub quorum: &'a Quorum,
    pub devices: &'a DeviceReports,
    /// For each primary's device, the chunks that no replica can read.
    pub unreadable_chunks: BTreeMap<DeviceId, u64>,
    /// Some of those chunks.
    pub unreadable_examples: Vec<UnreadableChunk>,
    /// From the parts with timers of their own: stall detection, rollback detection, schedules, backups, replication
    /// and NVMe.
    pub reported: Vec<Finding>,
}

impl Observations<'_> {
    const fn since(&self, then: LogTime) -> Duration {
        Duration::from_millis(self.now.get().saturating_sub(then.get()))
    }
}

/// Returns all findings, the most severe first.
pub fn assess(seen: Observations<'_>) -> Vec<Finding> {
    let mut found = quorum::findings(seen.quorum, Duration::from_secs(seen.state.auth().grace_s().into()));
    found.extend(recovery::findings(seen.state));
    found.extend(seen.state.health().data_losses().iter().map(|loss| losses::finding(&seen, loss)));
    found.extend(components::findings(&seen));
    found.extend(verification::findings(&seen));
    found.extend(seen.state.all_pools().flat_map(|pool| pools::findings(&seen, pool)));
    found.extend(fault_sets::findings(seen.state, seen.quorum));
    found.extend(networks::findings(seen.state));
    found.extend(chores::findings(&seen));
    found.extend(seen.state.large_trees().filter_map(|tree| trees::finding(&seen, tree)));
    for finding in seen.reported {
        // The lag of an MDM that is down adds nothing.
        if finding.code != Code::MdmLagging || !found.iter().any(|known| known.object == finding.object) {
            found.push(finding);
        }
    }
    attribution::attribute(&mut found, seen.state, seen.quorum);
    found.sort_by_key(|finding| Reverse(finding.severity));
    found
}

/// Why a volume is not protected.
struct Gap<'a> {
    volume: &'a Volume,
    severity: Severity,
    /// Follows the volume's name.
    cause: String,
    remedy: String,
}

/// Sums up the gaps of a schedule, target or replication in one finding for each severity.
fn unprotected(object: &Object, gaps: &[Gap<'_>]) -> Vec<Finding> {
    let finding = |severity| {
        let gaps: Vec<_> = gaps.iter().filter(|gap| gap.severity == severity).collect();
        let Gap { volume, cause, remedy, .. } = gaps.first()?;
        let others = if gaps.len() > 1 { format!(" (one of {} volumes)", gaps.len()) } else { String::new() };
        let finding =
            Finding::new(Code::VolumeUnprotected, severity, object, format!("volume {}{others} {cause}", volume.name));
        Some(Finding {
            related: gaps.iter().map(|gap| Noun::Volume.named(&gap.volume.name)).collect(),
            ..finding.with_remedy(remedy)
        })
    };
    [Severity::Warning, Severity::Info].into_iter().filter_map(finding).collect()
}
