//! Which wrapped key a standby volume has (safety rule S33). Only clients can tell whether a key opens.

use std::collections::{BTreeMap, HashMap};

use pflex_base::volume_wrapping_keys::wrapped_id;
use pflex_proto::ids::VolumeId;

use crate::state::{State, model::Volume};

/// Bounds each client's poll to about 100 KiB.
const MAX_TRIED_KEYS: usize = 1_024;

/// What one client with a key file has answered, by [`wrapped_id`].
pub type KeyReport = HashMap<u64, bool>;

/// The keys that primaries have offered after a rotation, and that this cluster has not taken.
#[derive(Default, Debug)]
pub struct DeclinedKeys(BTreeMap<VolumeId, Vec<u8>>);

impl DeclinedKeys {
    /// Returns the key of a volume's next recovery point. Both wrap the same data key, and the one that is `held` stays
    /// until a client opens the other and none loses access. `are_all`: each running client has had time to report.
    pub fn choose(
        &mut self,
        volume: VolumeId,
        held: &[u8],
        offered: Vec<u8>,
        reports: &[KeyReport],
        are_all: bool,
    ) -> Vec<u8> {
        let answers = || reports.iter().map(|report| (opens(report, held), opens(report, &offered)));
        let is_safe = are_all && answers().all(|(old, new)| old == Some(false) || new == Some(true));
        // The clients that use the volume may all be switched off.
        if held == offered || is_safe && answers().any(|(_, new)| new == Some(true)) {
            self.0.remove(&volume);
            return offered;
        }
        self.0.insert(volume, offered);
        held.to_vec()
    }

    pub(crate) fn has(&self, volume: VolumeId) -> bool {
        self.0.contains_key(&volume)
    }

    /// Returns the keys that clients should try, and forgets the volumes that are no longer standbys.
    pub fn to_try(&mut self, state: &State) -> Vec<Vec<u8>> {
        self.0.retain(|id, _| state.volume(*id).is_some_and(Volume::is_standby));
        let held = state.replications().all_replications().filter(|it| it.is_standby).flat_map(|replication| {
            let encrypted =
                state.replications().members_of(replication).filter(|(_, volume)| !volume.wrapped_key.is_empty());
            encrypted.map(|(_, volume)| &state.replications().newest_content(replication, volume).wrapped_key)
        });
        self.0.values().chain(held).take(MAX_TRIED_KEYS).cloned().collect()
    }
}

/// `None` if the client has not tried the key.
pub(crate) fn opens(report: &KeyReport, key: &[u8]) -> Option<bool> {
    report.get(&wrapped_id(key)).copied()
}
