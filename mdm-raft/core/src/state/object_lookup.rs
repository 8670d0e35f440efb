//! Objects of any kind by name or by id, and their properties.

use std::borrow::Cow;

use pflex_proto::{
    id_in_place_of_name,
    ids::VolumeId,
    pb::{Attributes, EntityKind},
};

use super::{
    State,
    model::{Access, Entity, PolicyId, Properties},
};
use crate::command::ATTRIBUTES_VERSION;

impl State {
    /// Looks up a cluster object, such as a volume or a pool, by name or by `id:N`.
    pub fn entity(&self, kind: EntityKind, name: &str) -> Option<Entity> {
        let id = id_in_place_of_name::id_of(name).or_else(|| self.id_of_name(kind, name))?;
        Some(Entity { kind, id }).filter(|entity| self.entity_name(*entity).is_some())
    }

    /// Returns an object's current name, or `None` if it does not exist.
    pub fn entity_name(&self, Entity { kind, id }: Entity) -> Option<String> {
        let short = u32::try_from(id).ok();
        Some(match kind {
            EntityKind::Unspecified => return None,
            EntityKind::Domain => self.domain(short?.into())?.name.clone(),
            EntityKind::Pool => self.pool(short?.into())?.name.clone(),
            EntityKind::FaultSet => self.fault_set(short?.into())?.name.clone(),
            EntityKind::Sds => self.sds(short?.into())?.name.clone(),
            EntityKind::Sdc => self.sdc(short?.into())?.name.clone(),
            EntityKind::Device => self.device(short?.into())?.id.to_string(),
            EntityKind::Volume => self.volume(id.into())?.name.clone(),
            EntityKind::Schedule => self.policies.get(PolicyId(id))?.name.clone(),
        })
    }

    /// Resolves `id:N` to the object's name. Names and unknown ids are returned unchanged.
    pub fn resolve(&self, kind: EntityKind, name: &str) -> String {
        id_in_place_of_name::id_of(name)
            .and_then(|id| self.entity_name(Entity { kind, id }))
            .unwrap_or_else(|| name.to_owned())
    }

    /// Returns the labels and access limit of one cluster object, if it has any.
    pub fn properties_of(&self, entity: Entity) -> Option<&Properties> {
        self.properties.get(entity)
    }

    /// Returns the labels and access limits of all objects of a kind, or of all kinds if it is unspecified.
    pub fn properties_of_kind(&self, kind: EntityKind) -> impl Iterator<Item = &Properties> {
        let from_first = self.properties.range(Entity { kind, id: 0 }..);
        from_first.take_while(move |row| kind == EntityKind::Unspecified || row.of.kind == kind)
    }

    /// Whether the access limit of a volume forbids read-write mappings.
    pub(super) fn is_limited_to_reading(&self, volume: VolumeId) -> bool {
        self.properties.get(Entity { kind: EntityKind::Volume, id: volume.get() }).is_some_and(|row| row.read_only)
    }

    /// Returns an object's attributes.
    pub fn attributes_of(&self, kind: EntityKind, id: u64) -> Cow<'_, Attributes> {
        self.properties_of(Entity { kind, id }).map(Properties::attributes).unwrap_or_default()
    }

    /// Whether the cluster stores attributes and revocations, which an MDM of release 0.4.0 would not.
    pub fn has_attributes(&self) -> bool {
        self.position().command_version_used >= ATTRIBUTES_VERSION
    }

    /// Removes the properties of the objects that the running command has removed, whichever command it is.
    pub(super) fn drop_orphaned_properties(&mut self) {
        macro_rules! follow {
            ($($table:ident: $kind:ident),*) => {$(
                for (id, ..) in self.$table.changes().filter(|(.., now)| now.is_none()) {
                    self.properties.remove(Entity { kind: EntityKind::$kind, id: id.0.into() });
                }
            )*};
        }
        follow!(domains: Domain, pools: Pool, fault_sets: FaultSet, sds: Sds, sdcs: Sdc, devices: Device);
        follow!(volumes: Volume, policies: Schedule);
    }

    /// Checks that properties belong to existing objects, and that no mapping exceeds an access limit.
    pub(super) fn check_properties(&self) -> Result<(), String> {
        for row in self.properties.values() {
            if self.entity_name(row.of).is_none() {
                return Err(format!("properties remain for the deleted object: {:?} {}", row.of.kind, row.of.id));
            }
            if row.read_only && self.mappings_of(row.of.id.into()).any(|mapping| mapping.access == Access::ReadWrite) {
                return Err(format!("volume {} is mapped beyond its access limit", row.of.id));
            }
        }
        Ok(())
    }

    fn id_of_name(&self, kind: EntityKind, name: &str) -> Option<u64> {
        Some(match kind {
            EntityKind::Unspecified => return None,
            EntityKind::Domain => self.domain_by_name(name)?.id.get().into(),
            EntityKind::Pool => self.pool_by_name(name)?.id.get().into(),
            EntityKind::FaultSet => self.fault_set_by_name(name)?.id.get().into(),
            EntityKind::Sds => self.sds_by_name(name)?.id.get().into(),
            EntityKind::Sdc => self.sdc_by_name(name)?.id.get().into(),
            EntityKind::Device => name.parse().ok()?,
            EntityKind::Volume => self.volume_by_name(name)?.id.get(),
            EntityKind::Schedule => self.snapshots().policy_by_name(name)?.id.0,
        })
    }
}
