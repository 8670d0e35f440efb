//! The history of a volume, and of the pool under it.

use pflex_proto::ids::{LogTime, Revision};

use super::{Explanation, cause};
use crate::health::{Noun, ObjectState};
use crate::state::{
    feature,
    model::{Volume, VolumeData},
};

impl feature::Causes {
    pub(super) fn why_volume(&self, volume: &Volume, now: LogTime) -> Explanation {
        let object = format!("volume {}", volume.name);
        let mut causes = Vec::new();
        match self.pool(volume.pool) {
            Some(pool) => {
                causes.push(self.pool_cause(pool));
                // A clone has no such event, and rightly so: its data is older than itself.
                let created = self.last_event(&object, &["volume.create"]).map_or(Revision(0), |event| event.revision);
                causes.extend(self.forced_promotion_cause(pool, created));
                causes.extend(self.absent_holder_causes(pool, now));
                causes.extend(self.unhealthy_pg_causes(pool));
            }
            None => causes.push(cause("its pool no longer exists")),
        }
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
        Explanation { object: Noun::Volume.named(&volume.name), state: ObjectState::Ok, causes }
    }
}
