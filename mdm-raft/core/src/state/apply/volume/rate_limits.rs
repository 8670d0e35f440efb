//! The IOPS and bandwidth limits of mappings, and those that stay with a volume.

use pflex_base::display::size::format_size;
use pflex_proto::{
    ids::VolumeId,
    pb::{Attributes, EntityKind},
};

use crate::{
    command::{ErrorCode, PROJECTS_VERSION, proto},
    state::{
        apply::{CommandRejection, Effect, audit::AuditEvent, done},
        feature,
        model::Mapping,
    },
};

impl feature::Volumes {
    /// Changes the limits of a mapping or of a volume. IO tokens stay valid, and clients get the limits from the
    /// cluster map.
    pub(in crate::state::apply) fn limit_mapping(&mut self, limit: &proto::LimitMapping) -> Effect {
        let volume = self.named_volume(&limit.volume)?.id;
        if limit.sdc.is_empty() && self.position().command_version_used >= PROJECTS_VERSION {
            return self.limit_volume(volume, limit);
        }
        let sdc = self.named_sdc(&limit.sdc)?.id;
        let Some(mapping) = self.mapping(volume, sdc).cloned() else {
            let object = format!("volume {}", limit.volume);
            return Err(CommandRejection::new(
                ErrorCode::NotFound,
                object,
                format!("it is not mapped to client {}", limit.sdc),
            ));
        };
        self.put(limited(mapping, limit));
        done(volume.get())
    }

    fn limit_volume(&mut self, volume: VolumeId, limit: &proto::LimitMapping) -> Effect {
        let mut row = self.migrated_properties(volume);
        row.change(Attributes {
            csi_iops_limit: limit.iops_limit,
            csi_bandwidth_limit: limit.bandwidth_limit,
            ..Attributes::default()
        });
        self.admin_mut().put_properties(row);
        let mappings: Vec<Mapping> = self.mappings_of(volume).cloned().collect();
        mappings.into_iter().for_each(|mapping| self.put(limited(mapping, limit)));
        done(volume.get())
    }

    /// Returns the limits of a new mapping that is given none: the volume's, or else its project's.
    pub(in crate::state::apply) fn default_limits(&self, volume: &str) -> (u64, u64) {
        // An MDM of release 0.5.0 would make the mapping without them.
        let is_supported = self.position().command_version_used >= PROJECTS_VERSION;
        let Some(volume) = self.volume_by_name(volume).filter(|_| is_supported) else { return (0, 0) };
        let own = self.attributes_of(EntityKind::Volume, volume.id.get());
        let project = self.projects().by_name(&volume.project);
        let iops = own.csi_iops_limit.or(project.map(|project| project.iops_limit));
        let bandwidth = own.csi_bandwidth_limit.or(project.map(|project| project.bandwidth_limit));
        (iops.unwrap_or(0), bandwidth.unwrap_or(0))
    }

    /// `MapVolume` cannot tell an omitted limit from none, so 0 stands for the default.
    pub(in crate::state::apply) fn with_default_limits(&self, map: &proto::MapVolume) -> proto::MapVolume {
        let (iops, bandwidth) = self.default_limits(&map.volume);
        let or = |given: u64, default: u64| if given == 0 { default } else { given };
        proto::MapVolume {
            iops_limit: or(map.iops_limit, iops),
            bandwidth_limit: or(map.bandwidth_limit, bandwidth),
            ..map.clone()
        }
    }

    pub(in crate::state::apply) fn limit_mapping_event(limit: &proto::LimitMapping) -> AuditEvent {
        let limits = [limit.iops_limit.map(describe_iops), limit.bandwidth_limit.map(describe_bandwidth)];
        let limits = limits.into_iter().flatten().collect::<Vec<_>>().join(", ");
        let whose = if limit.sdc.is_empty() { "all clients".to_owned() } else { format!("client {}", limit.sdc) };
        let what = format!("limits of {whose} set to {limits}");
        AuditEvent::new("volume.limits", format!("volume {}", limit.volume), what)
    }
}

fn limited(mapping: Mapping, limit: &proto::LimitMapping) -> Mapping {
    Mapping {
        iops_limit: limit.iops_limit.unwrap_or(mapping.iops_limit),
        bandwidth_limit: limit.bandwidth_limit.unwrap_or(mapping.bandwidth_limit),
        ..mapping
    }
}

pub(super) fn describe_iops(limit: u64) -> String {
    if limit == 0 { "unlimited IOPS".to_owned() } else { format!("{limit} IOPS") }
}

pub(super) fn describe_bandwidth(limit: u64) -> String {
    if limit == 0 { "unlimited bandwidth".to_owned() } else { format!("{}/s", format_size(limit)) }
}
