//! The history of a volume, and of the pool under it.

use std::collections::BTreeMap;

use pflex_base::display::{names::format_names, size::format_size};
use pflex_proto::ids::{LogTime, Revision};

use super::{Cause, Explanation, cause};
use crate::health::{Noun, ObjectState};
use crate::state::{
    feature,
    model::{Volume, VolumeData},
};

/// Words the limits of a mapping, like `50 IOPS and 10 MiB/s`; `None` if it has none.
pub fn describe_limits(iops: u64, bytes_per_second: u64) -> Option<String> {
    match (iops, bytes_per_second) {
        (0, 0) => None,
        (iops, 0) => Some(format!("{iops} IOPS")),
        (0, bytes) => Some(format!("{}/s", format_size(bytes))),
        (iops, bytes) => Some(format!("{iops} IOPS and {}/s", format_size(bytes))),
    }
}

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
        causes.extend(self.limit_causes(volume));
        if volume.data == VolumeData::Missing {
            causes.push(cause(
                "no server had data for it after the restore: it was never written, or was deleted after the backup",
            ));
        }
        causes.extend(self.last_change(&object));
        Explanation { object: Noun::Volume.named(&volume.name), state: ObjectState::Ok, causes }
    }

    /// Names each limit once, with the clients that have it.
    fn limit_causes(&self, volume: &Volume) -> Vec<Cause> {
        let mut clients: BTreeMap<String, Vec<&str>> = BTreeMap::new();
        for mapping in self.mappings_of(volume.id) {
            let limits = describe_limits(mapping.iops_limit, mapping.bandwidth_limit);
            if let Some((limits, sdc)) = limits.zip(self.sdc(mapping.sdc)) {
                clients.entry(limits).or_default().push(&sdc.name);
            }
        }
        let describe = |(limits, names): (String, Vec<&str>)| {
            cause(format!(
                "it is limited to {limits} on {}; change that with `pflex volume limits`",
                format_names(&names)
            ))
        };
        clients.into_iter().map(describe).collect()
    }
}
