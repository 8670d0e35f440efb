//! Labels, access limits, mappings with conditions, and commands that name objects by id.

use std::borrow::Cow;

use pflex_base::compat::labels;
use pflex_proto::pb::EntityKind;

use crate::{
    command::{Command, ErrorCode, PROPERTIES_VERSION, proto},
    state::{
        apply::{CommandRejection, Context, Effect, audit::AuditEvent, done, topology::in_use, validate},
        feature,
        limits::{MAX_LABEL_BYTES, MAX_LABELS},
        model::{Access, Entity, Properties},
    },
};

impl feature::Admin {
    /// Replaces ids in a command with current names, so that errors and audit events show the names that users know.
    pub(in crate::state::apply) fn with_names<'a>(&self, command: &'a Command) -> Cow<'a, Command> {
        match &command.body {
            Some(body) if command.version >= PROPERTIES_VERSION && body.refers_by_id() => {
                let body = Some(body.clone().resolved(|kind, name| self.resolve(kind, name)));
                Cow::Owned(Command { body, project: command.project.clone(), ..*command })
            }
            Some(_) | None => Cow::Borrowed(command),
        }
    }

    pub(in crate::state::apply) fn set_labels(&mut self, set: &proto::SetLabels) -> Effect {
        let kind = EntityKind::try_from(set.kind).unwrap_or_default();
        let mut row = self.named_properties(kind, &set.name)?;
        let object = format!("{} {}", kind.label(), set.name);
        // Older callers set attributes as labels, and may name only a part of a run history.
        row.labels.extend(labels::from_attributes(&row.attributes));
        for (key, value) in &set.labels {
            let key = validate::name("label", key)?;
            if value.len() > MAX_LABEL_BYTES || value.contains(char::is_control) {
                let what = format!("label {key}: a value has at most {MAX_LABEL_BYTES} bytes and no control character");
                return Err(validate::invalid(object, what));
            }
            row.labels.insert(key, value.clone());
        }
        if self.has_attributes() {
            row.migrate();
        }
        row.labels.retain(|_, value| !value.is_empty());
        if row.labels.len().max(set.labels.len()) > MAX_LABELS {
            return Err(CommandRejection::new(
                ErrorCode::Limit,
                object,
                format!("an object has at most {MAX_LABELS} labels"),
            ));
        }
        done(self.put_properties(row))
    }

    pub(in crate::state::apply) fn set_attributes(&mut self, set: &proto::SetAttributes) -> Effect {
        let kind = EntityKind::try_from(set.kind).unwrap_or_default();
        let mut row = self.named_properties(kind, &set.name)?;
        let change = set.attributes.clone().unwrap_or_default();
        let mut as_labels = labels::from_attributes(&change);
        let are_valid = as_labels.values().all(|it| it.len() <= MAX_LABEL_BYTES && !it.contains(char::is_control));
        labels::take_attributes(kind, &mut as_labels);
        if !are_valid || !as_labels.is_empty() {
            let what = format!("an attribute must suit its object, and have at most {MAX_LABEL_BYTES} printable bytes");
            return Err(validate::invalid(format!("{} {}", kind.label(), set.name), what));
        }
        row.migrate();
        row.change(change);
        done(self.put_properties(row))
    }

    /// Only a conversion and a schedule's run history have events. Other attributes accompany commands that have their
    /// own.
    pub(in crate::state::apply) fn set_attributes_event(&self, set: &proto::SetAttributes) -> Option<AuditEvent> {
        if set.attributes.as_ref()?.convert() {
            let what = "its conversion to a self-contained device was ordered";
            return Some(AuditEvent::new("device.convert", format!("device {}", set.name), what));
        }
        let now = set.attributes.as_ref()?.run_history.as_ref()?;
        let before = self.properties.changes().find_map(|(_, before, _)| before?.attributes().run_history.clone());
        let (kind, what) = match before.unwrap_or_default().number == now.number {
            true => ("schedule.progress", "its progress was recorded"),
            false => ("schedule.tick", "its snapshots are due"),
        };
        Some(AuditEvent::new(kind, format!("schedule {}", set.name), what))
    }

    pub(in crate::state::apply) fn set_labels_event(set: &proto::SetLabels) -> AuditEvent {
        let kind = EntityKind::try_from(set.kind).unwrap_or_default().label();
        let keys: Vec<&str> = set.labels.keys().map(String::as_str).collect();
        AuditEvent::new("label.set", format!("{kind} {}", set.name), format!("labels changed: {}", keys.join(", ")))
    }

    /// Sets a volume's access limit. Fails rather than downgrade a read-write mapping, so no IO token needs to be
    /// revoked.
    pub(in crate::state::apply) fn set_access_limit(&mut self, set: &proto::SetAccessLimit) -> Effect {
        let row = self.named_properties(EntityKind::Volume, &set.volume)?;
        let writer = self.mappings_of(row.of.id.into()).find(|mapping| mapping.access == Access::ReadWrite);
        if let Some(writer) = writer.filter(|_| set.read_only) {
            return Err(self.projects().naming(EntityKind::Sdc, writer.sdc.get(), |sdc| {
                let what = format!("it is mapped read-write to client {sdc}; unmap it or map it read-only first");
                in_use("volume", &set.volume, what)
            }));
        }
        done(self.put_properties(Properties { read_only: set.read_only, ..row }))
    }

    pub(in crate::state::apply) fn set_access_limit_event(set: &proto::SetAccessLimit) -> AuditEvent {
        let limit = if set.read_only { "read-only" } else { "read-write" };
        AuditEvent::new("volume.access-limit", format!("volume {}", set.volume), format!("its access limit is {limit}"))
    }

    pub(in crate::state::apply) fn map_volume_if(&mut self, context: Context, map: &proto::MapVolumeIf) -> Effect {
        let volume = self.named_volume(&map.volume)?.id;
        let sdc = self.named_sdc(&map.sdc)?.id;
        let exists = self.mapping(volume, sdc).is_some();
        if map.exists.is_some_and(|expected| expected != exists) {
            let (code, is) = if exists { (ErrorCode::AlreadyExists, "already") } else { (ErrorCode::NotFound, "not") };
            let what = format!("it is {is} mapped to client {}", map.sdc);
            return Err(CommandRejection::new(code, format!("volume {}", map.volume), what));
        }
        if let Some(other) = self.mappings_of(volume).find(|other| map.exclusive && other.sdc != sdc) {
            return Err(self.projects().naming(EntityKind::Sdc, other.sdc.get(), |sdc| {
                let what = format!("it is mapped to client {sdc}; unmap it first, or allow several clients");
                in_use("volume", &map.volume, what)
            }));
        }
        // The API waits for this, but the other client may have been unmapped since.
        if map.exclusive && self.volumes().former_writer(volume, sdc, validate::access(map.access)?).is_some() {
            return Err(in_use("volume", &map.volume, "it is being unmapped from another client; try again"));
        }
        let map = self.without_conditions(map);
        self.volumes_mut().map_volume(context, &map)
    }

    /// Converts a `map volume` command with preconditions to the plain command. Omitted rate limits keep their current
    /// values, or get the defaults in a new mapping.
    pub(in crate::state::apply) fn without_conditions(&self, map: &proto::MapVolumeIf) -> proto::MapVolume {
        let ends = self.volume_by_name(&map.volume).zip(self.sdc_by_name(&self.resolve(EntityKind::Sdc, &map.sdc)));
        let now = ends.and_then(|(volume, sdc)| self.mapping(volume.id, sdc.id));
        let (iops, bandwidth) =
            now.map_or_else(|| self.volumes().default_limits(&map.volume), |now| (now.iops_limit, now.bandwidth_limit));
        proto::MapVolume {
            volume: map.volume.clone(),
            sdc: map.sdc.clone(),
            access: map.access,
            iops_limit: map.iops_limit.unwrap_or(iops),
            bandwidth_limit: map.bandwidth_limit.unwrap_or(bandwidth),
            records_identity: map.records_identity,
        }
    }

    fn named_properties(&self, kind: EntityKind, name: &str) -> Result<Properties, CommandRejection> {
        let of: Entity = self.entity(kind, name).ok_or_else(|| validate::not_found(kind.label(), name))?;
        Ok(self.properties.get(of).cloned().unwrap_or_else(|| Properties::none(of)))
    }

    pub(in crate::state::apply) fn put_properties(&mut self, row: Properties) -> u64 {
        let of = row.of;
        if row == Properties::none(of) {
            self.remove::<Properties>(of);
        } else {
            self.put(row);
        }
        of.id
    }
}
