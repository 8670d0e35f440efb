//! The labels and limits that backups and replication carry with a volume's data.

use pflex_base::compat::labels;
use pflex_proto::{
    ids::VolumeId,
    pb::{Attributes, EntityKind, VolumeSettings},
};

use crate::state::{
    apply::validate,
    feature,
    limits::{MAX_LABEL_BYTES, MAX_LABELS},
    model::{Entity, Properties, Volume},
};

impl feature::Volumes {
    /// Returns what is backed up and replicated with a volume.
    pub fn settings_of(&self, volume: &Volume) -> VolumeSettings {
        let Properties { labels, read_only, attributes, .. } = self.migrated_properties(volume.id);
        VolumeSettings {
            labels,
            read_only,
            iops_limit: attributes.csi_iops_limit(),
            bandwidth_limit: attributes.csi_bandwidth_limit(),
            backup_schedule: self
                .backups()
                .backup_policy_of(volume)
                .map(|policy| policy.name.clone())
                .unwrap_or_default(),
        }
    }

    /// The volume must have no writer. The settings are not trusted, and a bad label must not hold back the data.
    pub(in crate::state::apply) fn adopt_settings(&mut self, volume: VolumeId, settings: &VolumeSettings) {
        let is_valid = |(key, value): &(String, String)| {
            validate::name("label", key).is_ok()
                && (1..=MAX_LABEL_BYTES).contains(&value.len())
                && !value.contains(char::is_control)
        };
        let mut row = Properties { read_only: settings.read_only, ..self.migrated_properties(volume) };
        row.labels = settings.labels.clone().into_iter().filter(is_valid).take(MAX_LABELS).collect();
        labels::take_attributes(EntityKind::Volume, &mut row.labels);
        row.change(Attributes {
            csi_iops_limit: Some(settings.iops_limit),
            csi_bandwidth_limit: Some(settings.bandwidth_limit),
            ..Attributes::default()
        });
        self.admin_mut().put_properties(row);
    }

    pub(super) fn migrated_properties(&self, volume: VolumeId) -> Properties {
        let of = Entity { kind: EntityKind::Volume, id: volume.get() };
        let mut row = self.properties_of(of).cloned().unwrap_or_else(|| Properties::none(of));
        row.migrate();
        row
    }
}
