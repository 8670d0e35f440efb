//! Fault sets: SDSs that fail together. No two replicas of a placement group are in the same fault set (invariant I5).

use pflex_proto::ids::{DomainId, FaultSetId};

use super::in_use;
use crate::{
    command::{ErrorCode, proto},
    state::{
        apply::{CommandRejection, Effect, audit::AuditEvent, created, done, validate},
        feature,
        limits::MAX_FAULT_SETS,
        model::FaultSet,
    },
};

impl feature::Topology {
    pub(in crate::state::apply) fn create_fault_set(&mut self, create: &proto::CreateFaultSet) -> Effect {
        let name = validate::name("fault-set", &create.name)?;
        if let Some(set) = self.fault_set_by_name(&name) {
            return if create.if_not_exists {
                created(set.id.get(), true)
            } else {
                Err(validate::exists("fault-set", &name))
            };
        }
        let domain = self.domain_or_only(&create.domain)?.id;
        let id = self.new_fault_set(domain, name)?;
        created(id.get(), false)
    }

    pub(in crate::state::apply) fn create_fault_set_event(create: &proto::CreateFaultSet) -> AuditEvent {
        AuditEvent::new("fault-set.create", format!("fault-set {}", create.name), "created")
    }

    /// Returns the fault set with this name in `domain`, creating it if necessary.
    pub(in crate::state::apply) fn fault_set_or_new(
        &mut self,
        domain: DomainId,
        name: &str,
    ) -> Result<FaultSetId, CommandRejection> {
        let name = validate::name("fault-set", name)?;
        match self.fault_set_by_name(&name) {
            Some(set) if set.domain == domain => Ok(set.id),
            Some(_) => {
                let what = "it is in a different protection domain than the server";
                Err(CommandRejection::new(ErrorCode::Invalid, format!("fault-set {name}"), what))
            }
            None => self.new_fault_set(domain, name),
        }
    }

    fn new_fault_set(&mut self, domain: DomainId, name: String) -> Result<FaultSetId, CommandRejection> {
        if self.fault_sets.len() >= MAX_FAULT_SETS {
            return Err(validate::limit(format!("fault-set {name}"), MAX_FAULT_SETS, "fault sets"));
        }
        let id = self.allocate_id(|counters| {
            counters.fault_set = counters.fault_set.next();
            counters.fault_set
        });
        self.put(FaultSet { id, domain, name });
        Ok(id)
    }

    pub(in crate::state::apply) fn delete_fault_set(&mut self, name: &str) -> Effect {
        let id = self.named_fault_set(name)?.id;
        if let Some(sds) = self.sds_in(id).next() {
            let what = format!("it contains server {}; remove that first with `pflex sds remove`", sds.name);
            return Err(in_use("fault-set", name, what));
        }
        if let Some((mdm, _)) = self.nodes().mdm_nodes().find(|(_, host)| host.fault_set_id == id.get()) {
            let what = format!("it contains MDM {mdm}; run `pflex node set mdm{mdm} --no-fault-set` first");
            return Err(in_use("fault-set", name, what));
        }
        self.remove::<FaultSet>(id);
        done(id.get())
    }
}
