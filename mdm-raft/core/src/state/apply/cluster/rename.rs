//! Renames objects. Ids never change, so references are unaffected.
//!
//! An SDS or SDC registers under the name in its configuration file, which this command cannot change. So its former
//! name stays valid until it registers under the new one. Until then the former name is reserved, or two servers could
//! register as each other.

use pflex_proto::pb::EntityKind;

use crate::{
    command::{ErrorCode, proto},
    state::{
        apply::{CommandRejection, Effect, audit::AuditEvent, done, validate},
        feature, model,
        model::Cluster,
        rows::config::ConfigRow,
    },
};

/// Returns the error for a name that is still reserved as a component's former name.
pub(crate) fn reserved(kind: &str, name: &str, now: &str) -> CommandRejection {
    let what = format!(
        "this former name of {kind} {now} is reserved until its process registers as {now}; choose another \
             name, or change the name in its configuration file and restart it"
    );
    CommandRejection::new(ErrorCode::AlreadyExists, format!("{kind} {name}"), what)
}

impl feature::Admin {
    pub(in crate::state::apply) fn rename(&mut self, rename: &proto::Rename) -> Effect {
        let old = rename.name.as_str();
        /// Looks up the object, checks that no other object has the new name, and renames it.
        macro_rules! rename {
            ($row:ident, $named:ident, $by_name:ident, $kind:literal) => {{
                let id = self.$named(old)?.id;
                let name = validate::name($kind, &rename.new_name)?;
                if self.$by_name(&name).is_some_and(|other| other.id != id) {
                    return Err(validate::exists($kind, &name));
                }
                self.update::<model::$row>(id, |row| row.name = name);
                done(id.get())
            }};
            // The variant for an SDS or SDC, which also reserves the old name, because its process still registers
            // under that.
            ($row:ident, $named:ident, $by_name:ident, $formerly:ident, $kind:literal) => {{
                let id = self.$named(old)?.id;
                let name = validate::name($kind, &rename.new_name)?;
                if self.$by_name(&name).is_some_and(|other| other.id != id) {
                    return Err(validate::exists($kind, &name));
                }
                if let Some(other) = self.$formerly(&name).filter(|other| other.id != id) {
                    let refusal = |now: &str| reserved($kind, &name, now);
                    return Err(self.projects().naming(EntityKind::$row, other.id.get(), refusal));
                }
                self.update::<model::$row>(id, |row| {
                    let before = std::mem::replace(&mut row.name, name);
                    let known = row.former_name.take().unwrap_or(before);
                    row.former_name = Some(known).filter(|known| *known != row.name);
                });
                done(id.get())
            }};
        }
        match proto::Object::try_from(rename.kind) {
            Ok(proto::Object::Domain) => rename!(Domain, named_domain, domain_by_name, "domain"),
            Ok(proto::Object::Pool) => rename!(Pool, named_pool, pool_by_name, "pool"),
            Ok(proto::Object::FaultSet) => rename!(FaultSet, named_fault_set, fault_set_by_name, "fault-set"),
            Ok(proto::Object::Volume) => self.snapshots_mut().rename_volume(old, &rename.new_name),
            Ok(proto::Object::Sds) => rename!(Sds, named_sds, sds_by_name, sds_formerly, "sds"),
            Ok(proto::Object::Sdc) => rename!(Sdc, named_sdc, sdc_by_name, sdc_formerly, "sdc"),
            Ok(proto::Object::Device | proto::Object::Unspecified) | Err(_) => {
                Err(validate::invalid(old, format!("kind {} cannot be renamed", rename.kind)))
            }
        }
    }

    pub(in crate::state::apply) fn set_cluster_name(&mut self, set: &proto::SetClusterName) -> Effect {
        let Some(cluster) = self.cluster().cloned() else {
            return Err(CommandRejection::new(ErrorCode::NotBootstrapped, "cluster", "it is not bootstrapped yet"));
        };
        let name = if set.name.is_empty() { String::new() } else { validate::name("cluster", &set.name)? };
        self.put(ConfigRow::Cluster(Cluster { name, ..cluster }));
        done(0_u64)
    }

    pub(in crate::state::apply) fn set_cluster_name_event(set: &proto::SetClusterName) -> AuditEvent {
        let what = if set.name.is_empty() { "its name was removed".to_owned() } else { format!("named {}", set.name) };
        AuditEvent::new("cluster.rename", "cluster", what)
    }

    pub(in crate::state::apply) fn rename_event(rename: &proto::Rename) -> AuditEvent {
        let (kind, word) = match rename.kind() {
            proto::Object::Volume => ("volume.rename", "volume"),
            proto::Object::Pool => ("pool.rename", "pool"),
            proto::Object::FaultSet => ("fault-set.rename", "fault-set"),
            proto::Object::Domain => ("domain.rename", "domain"),
            proto::Object::Sds => ("sds.rename", "sds"),
            proto::Object::Sdc => ("sdc.rename", "sdc"),
            proto::Object::Device | proto::Object::Unspecified => ("object.rename", "object"),
        };
        AuditEvent::new(kind, format!("{word} {}", rename.new_name), format!("renamed from {}", rename.name))
    }
}
