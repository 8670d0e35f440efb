//! Explains the state of a volume.

use pflex_proto::ids::{LogTime, Revision};

use super::{Cause, Explanation, cause};
use crate::health::{Noun, ObjectState};
use crate::state::{
    capacity::fullness_warnings::capacity_causes,
    feature,
    model::{Volume, VolumeData},
};

impl feature::Causes {
    pub(super) fn why_volume(&self, volume: &Volume, now: LogTime) -> Explanation {
        let mut causes = Vec::new();
        let (object, mut state) = (format!("volume {}", volume.name), ObjectState::Ok);
        match self.pool(volume.pool) {
            Some(pool) => {
                state = self.pool_state(pool);
                causes.extend(self.pgs().describe_waiting_writes(pool).map(cause));
                causes.push(self.pool_cause(pool));
                // A clone has no such event, and rightly so: its data is older than itself.
                let created = self.last_event(&object, &["volume.create"]).map_or(Revision(0), |event| event.revision);
                causes.extend(self.forced_promotion_cause(pool, created));
                causes.extend(self.absent_holder_causes(pool, now));
                causes.extend(self.unhealthy_pg_causes(pool));
            }
            None => causes.push(cause("its pool no longer exists")),
        }
        causes.splice(0..0, self.pool(volume.pool).into_iter().flat_map(capacity_causes));
        let stalls: Vec<Cause> = self
            .health()
            .stalled_clients(volume)
            .map(|(sdc, unreachable)| {
                cause(format!("client {} {}", sdc.name, self.health().describe_unreachable(unreachable, now)))
            })
            .collect();
        if !stalls.is_empty() && state == ObjectState::Ok {
            state = ObjectState::Waiting;
        }
        causes.splice(0..0, stalls);
        let mapped: Vec<String> = self
            .mappings_of(volume.id)
            .filter_map(|mapping| self.sdc(mapping.sdc).map(|sdc| sdc.name.clone()))
            .collect();
        causes.push(match mapped.as_slice() {
            [] => cause("it is not mapped to any client; map it with `pflex volume map`"),
            names => {
                cause(format!("it is mapped to {}{}", names.join(", "), self.health().multi_writer_warning(volume.id)))
            }
        });
        if volume.data == VolumeData::Missing {
            causes.push(cause(
                "no server had data for it after the restore: it was never written, or was deleted after the backup",
            ));
        }
        causes.extend(self.last_change(&object));
        Explanation { object: Noun::Volume.named(&volume.name), state, causes }
    }
}
