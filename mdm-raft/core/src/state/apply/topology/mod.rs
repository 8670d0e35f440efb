//! Creating and deleting domains, pools, SDSs and SDCs. Deleting is refused while anything uses the object.

mod chores;
mod device_adoption;
pub(super) mod device_registration;
pub(super) mod device_reset;
pub(super) mod fault_sets;
pub(super) mod maintenance;
mod nodes;
mod pool_thresholds;
pub(super) mod registration;

use pflex_proto::{
    ids::{DeviceId, SdcId},
    pb::EntityKind,
    rebuild_policy::RebuildPolicy,
};

use super::{CommandRejection, Context, Effect, audit::AuditEvent, cluster::rename, created, done, validate};
use crate::{
    command::{ErrorCode, proto},
    state::{
        erasure::{copies_of, first_min_in_sync, scheme_of},
        feature,
        limits::{MAX_COPIES, MAX_DOMAINS, MAX_PGS_PER_POOL, MAX_POOLS, MAX_SDCS, MAX_SDS},
        model::{
            Component, ControlDaemon, Device, Domain, HistoryRow, Kind, NodeMetadata, Pool, Sdc, Sds, Setting,
            Thresholds,
        },
    },
};

pub(super) fn in_use(kind: &str, name: &str, what: impl Into<String>) -> CommandRejection {
    CommandRejection::new(ErrorCode::InUse, format!("{kind} {name}"), what)
}

impl feature::Topology {
    pub(super) fn create_domain(&mut self, create: &proto::CreateDomain) -> Effect {
        let name = validate::name("domain", &create.name)?;
        if let Some(domain) = self.domain_by_name(&name) {
            return if create.if_not_exists {
                created(domain.id.get(), true)
            } else {
                Err(validate::exists("domain", &name))
            };
        }
        if self.domains.len() >= MAX_DOMAINS {
            return Err(validate::limit(format!("domain {name}"), MAX_DOMAINS, "domains"));
        }
        let id = self.allocate_id(|counters| {
            counters.domain = counters.domain.next();
            counters.domain
        });
        self.put(Domain { id, name });
        created(id.get(), false)
    }

    pub(super) fn create_domain_event(create: &proto::CreateDomain) -> AuditEvent {
        AuditEvent::new("domain.create", format!("domain {}", create.name), "created")
    }

    /// Creates a pool, which takes all unassigned devices of its domain.
    pub(super) fn create_pool(&mut self, create: &proto::CreatePool) -> Effect {
        let name = validate::name("pool", &create.name)?;
        if let Some(pool) = self.pool_by_name(&name) {
            return if create.if_not_exists {
                created(pool.id.get(), true)
            } else {
                Err(validate::exists("pool", &name))
            };
        }
        let object = format!("pool {name}");
        let domain = self.domain_or_only(&create.domain)?.id;
        let (erasure, compression) = self.erasure().check_coding(&object, domain, create)?;
        let copies = erasure.map_or(create.copies, copies_of);
        if copies == 0 || copies > MAX_COPIES {
            return Err(validate::invalid(object, format!("it can have 1 to {MAX_COPIES} copies, not {copies}")));
        }
        if !create.pg_count.is_power_of_two() || create.pg_count > self.pgs().max_pg_count() {
            let what = format!(
                "the number of placement groups must be a power of two up to {MAX_PGS_PER_POOL}, got {}",
                create.pg_count
            );
            return Err(validate::invalid(object, what));
        }
        let write_policy = validate::write_policy(create.write_policy)?;
        let min_in_sync =
            if create.min_in_sync == 0 { erasure.map_or(1, first_min_in_sync) } else { create.min_in_sync };
        if min_in_sync > 1 {
            super::pg::min_in_sync::check_range(&object, min_in_sync, copies)?;
            self.pgs().check_servers_enforce_minimum(&object, domain)?;
        }
        if self.pools.len() >= MAX_POOLS {
            return Err(validate::limit(object, MAX_POOLS, "pools"));
        }
        let id = self.allocate_id(|counters| {
            counters.pool = counters.pool.next();
            counters.pool
        });
        self.put(Pool {
            id,
            domain,
            name,
            copies,
            erasure,
            compression,
            min_in_sync,
            pg_count: create.pg_count,
            first_pg_count: create.pg_count,
            automatic_pgs: create.automatic_pgs,
            write_policy,
            used: false,
            rebalance_cancelled: false,
            thresholds: Thresholds::default(),
            fullness: None,
            placement_problem: None,
            frozen: std::collections::BTreeMap::new(),
            rebuild: RebuildPolicy::default(),
            scrub: None,
        });
        let adopted: Vec<DeviceId> = self
            .devices
            .values()
            .filter(|d| d.pool.is_none() && self.sds.get(d.sds).is_some_and(|sds| sds.domain == domain))
            .map(|device| device.id)
            .collect();
        for device in adopted {
            self.update::<Device>(device, |device| device.pool = Some(id));
        }
        self.pgs_mut().place_pool(id);
        created(id.get(), false)
    }

    pub(super) fn create_pool_event(create: &proto::CreatePool) -> AuditEvent {
        let what = match (scheme_of(create.erasure).ok().flatten(), create.min_in_sync) {
            (Some(scheme), _) => format!("created with erasure coding {scheme}"),
            (None, 0 | 1) => format!("created with {} copies", create.copies),
            (None, minimum) => format!("created with {} copies, of which writes need {minimum} in sync", create.copies),
        };
        AuditEvent::new("pool.create", format!("pool {}", create.name), what)
    }

    pub(super) fn create_sds(&mut self, create: &proto::CreateSds) -> Effect {
        let name = validate::name("sds", &create.name)?;
        if let Some(sds) = self.sds_by_name(&name) {
            return if create.if_not_exists {
                created(sds.id.get(), true)
            } else {
                Err(validate::exists("sds", &name))
            };
        }
        if let Some(sds) = self.sds_formerly(&name) {
            return Err(rename::reserved("sds", &name, &sds.name));
        }
        let domain = self.domain_or_only(&create.domain)?.id;
        if self.sds.len() >= MAX_SDS {
            return Err(validate::limit(format!("sds {name}"), MAX_SDS, "SDSs"));
        }
        let fault_set = match create.fault_set.as_str() {
            "" => None,
            set => Some(self.fault_set_or_new(domain, set)?),
        };
        let id = self.allocate_id(|counters| {
            counters.sds = counters.sds.next();
            counters.sds
        });
        self.put(Sds {
            id,
            name,
            domain,
            fault_set,
            registration: None,
            alive: false,
            former_name: None,
            awaited: false,
            proven_dead: false,
            maintenance: None,
            protected: None,
            node: None,
        });
        created(id.get(), false)
    }

    /// Returns whether creating an existing SDS or SDC is tolerated. The restore procedure of 0.3.0 adds newer ones
    /// again, and a catalog may already have restored them. This does not apply to joins, which would take over an
    /// existing component.
    pub(super) fn tolerates_existing_component(&self) -> bool {
        self.is_recovering() && self.recovery().catalog_recovery().is_some()
    }

    pub(super) fn create_sds_event(create: &proto::CreateSds) -> AuditEvent {
        let set = match create.fault_set.as_str() {
            "" => String::new(),
            set => format!(" in fault set {set}"),
        };
        AuditEvent::new("sds.create", format!("sds {}", create.name), format!("created{set}"))
    }

    pub(super) fn create_sdc(&mut self, create: &proto::CreateSdc) -> Effect {
        let name = validate::name("sdc", &create.name)?;
        match self.sdc_by_name(&name) {
            Some(sdc) if create.if_not_exists => created(sdc.id.get(), true),
            _ => created(self.add_sdc(name)?.get(), false),
        }
    }

    pub(super) fn add_sdc(&mut self, name: String) -> Result<SdcId, CommandRejection> {
        if self.sdc_by_name(&name).is_some() {
            return Err(validate::exists("sdc", &name));
        }
        if let Some(sdc) = self.sdc_formerly(&name) {
            return Err(self
                .projects()
                .naming(EntityKind::Sdc, sdc.id.get(), |now| rename::reserved("sdc", &name, now)));
        }
        if self.sdcs.len() >= MAX_SDCS {
            return Err(validate::limit(format!("sdc {name}"), MAX_SDCS, "SDCs"));
        }
        let id = self.allocate_id(|counters| {
            counters.sdc = counters.sdc.next();
            counters.sdc
        });
        let approved = self.settings().get(Setting::SdcApproval) == 0;
        self.put(Sdc { id, name, approved, ..Sdc::default() });
        Ok(id)
    }

    pub(super) fn create_sdc_event(create: &proto::CreateSdc) -> AuditEvent {
        AuditEvent::new("sdc.create", format!("sdc {}", create.name), "created")
    }

    pub(super) fn delete(&mut self, context: Context, delete: &proto::Delete) -> Effect {
        let name = delete.name.as_str();
        match proto::Object::try_from(delete.kind) {
            Ok(proto::Object::Domain) => self.delete_domain(name),
            Ok(proto::Object::Pool) => self.delete_pool(name),
            Ok(proto::Object::Sds) => self.delete_sds(name),
            Ok(proto::Object::Sdc) => self.delete_sdc(name),
            Ok(proto::Object::Volume) => self.volumes_mut().delete_volume(context, name),
            Ok(proto::Object::FaultSet) => self.delete_fault_set(name),
            Ok(proto::Object::Device | proto::Object::Unspecified) | Err(_) => {
                Err(validate::invalid(name, format!("kind {} cannot be deleted by name", delete.kind)))
            }
        }
    }

    pub(super) fn delete_event(delete: &proto::Delete) -> AuditEvent {
        let (kind, word) = match delete.kind() {
            proto::Object::Domain => ("domain.delete", "domain"),
            proto::Object::Pool => ("pool.delete", "pool"),
            proto::Object::Sds => ("sds.delete", "sds"),
            proto::Object::Sdc => ("sdc.delete", "sdc"),
            proto::Object::Volume => ("volume.delete", "volume"),
            proto::Object::FaultSet => ("fault-set.delete", "fault-set"),
            proto::Object::Device | proto::Object::Unspecified => ("object.delete", "object"),
        };
        AuditEvent::new(kind, format!("{word} {}", delete.name), "deleted")
    }

    fn delete_domain(&mut self, name: &str) -> Effect {
        let id = self.named_domain(name)?.id;
        if let Some(pool) = self.pools.values().find(|pool| pool.domain == id) {
            return Err(in_use("domain", name, format!("it contains pool {}; delete that first", pool.name)));
        }
        if let Some(sds) = self.sds.values().find(|sds| sds.domain == id) {
            return Err(in_use("domain", name, format!("it contains server {}; remove that first", sds.name)));
        }
        if let Some(set) = self.fault_sets.values().find(|set| set.domain == id) {
            return Err(in_use("domain", name, format!("it contains fault set {}; delete that first", set.name)));
        }
        self.remove::<Domain>(id);
        done(id.get())
    }

    /// Deletes a pool and its placement groups, whose ids are never reused. Its devices remain, unassigned.
    fn delete_pool(&mut self, name: &str) -> Effect {
        let id = self.named_pool(name)?.id;
        if let Some(volume) = self.first_volume_in(id) {
            return Err(in_use("pool", name, format!("it contains volume {}; delete that first", volume.name)));
        }
        if let Some((_, moving)) = self.volumes().all_moves().find(|(_, moving)| moving.to_pool == id) {
            return Err(in_use(
                "pool",
                name,
                format!("volume {} is being moved to it", self.volumes().name_of_move(moving)),
            ));
        }
        self.pgs_mut().remove_pgs_of(id);
        let devices: Vec<DeviceId> = self.devices.values().filter(|d| d.pool == Some(id)).map(|d| d.id).collect();
        for device in devices {
            self.update::<Device>(device, |device| device.pool = None);
        }
        self.remove::<Pool>(id);
        done(id.get())
    }

    fn delete_sds(&mut self, name: &str) -> Effect {
        let id = self.named_sds(name)?.id;
        let devices: Vec<DeviceId> = self.devices_of(id).map(|device| device.id).collect();
        if !devices.is_empty() {
            self.check_not_recovering(&format!("sds {name}"))?;
        }
        for device in self.devices_of(id) {
            let left = self.rebuild().replicas_on(device.id);
            if device.draining.is_none() || left > 0 {
                let copies = if left == 0 { String::new() } else { format!(" with {left} replicas") };
                let what = format!(
                    "it has device {} ({}){copies}; empty it with `pflex sds drain {name}`, or remove its \
                         devices first",
                    device.id, device.path
                );
                return Err(in_use("sds", name, what));
            }
        }
        // The remaining devices of the server being removed are all drained and empty.
        devices.into_iter().for_each(|device| drop(self.remove::<Device>(device)));
        self.remove::<Sds>(id);
        self.remove_component_rows(Component { kind: Kind::Sds, id: id.get() });
        done(id.get())
    }

    fn delete_sdc(&mut self, name: &str) -> Effect {
        let id = self.named_sdc(name)?.id;
        let is_internal = |volume| self.volumes.get(volume).is_some_and(|volume| volume.is_internal());
        if let Some(mapping) = self.mappings_to(id).find(|it| !is_internal(it.volume)) {
            return Err(self.projects().naming(EntityKind::Volume, mapping.volume.get(), |volume| {
                in_use("sdc", name, format!("volume {volume} is mapped to it; unmap it first"))
            }));
        }
        let transferred: Vec<_> = self.mappings_to(id).map(|mapping| mapping.volume).collect();
        transferred.into_iter().for_each(|volume| self.volumes_mut().map_only_to(volume, None));
        self.remove::<Sdc>(id);
        self.remove_component_rows(Component { kind: Kind::Sdc, id: id.get() });
        done(id.get())
    }

    /// Removes the node, health, host metadata and registration history of a deleted component.
    pub(in crate::state) fn remove_component_rows(&mut self, component: Component) {
        self.remove::<ControlDaemon>(component);
        self.health_mut().forget_component(component);
        self.remove::<NodeMetadata>(component);
        let history: Vec<_> = self
            .history
            .range((component, 0)..=(component, u64::MAX))
            .map(|row| (row.component, row.registration.count))
            .collect();
        for key in history {
            self.remove::<HistoryRow>(key);
        }
    }
}
