//! Records the MDMs' leaderships and membership.

use std::collections::{BTreeMap, BTreeSet};

use pflex_base::display::format_ms;
use pflex_proto::{
    ids::{MdmId, StoreUuid},
    mdm_history_position::LeadershipMark,
};

use crate::{
    command::{ErrorCode, proto},
    state::{
        apply::{CommandRejection, Context, Effect, audit::AuditEvent, done, validate},
        feature,
        limits::MAX_MDM_IDS,
        model::{Kind, MdmHost, Severity},
        rows::config::{ConfigKey, ConfigRow},
    },
};

impl feature::Admin {
    /// Records the start of a new Raft leadership, to which all following revisions belong.
    pub(in crate::state::apply) fn begin_leadership(
        &mut self,
        context: Context,
        begin: &proto::BeginLeadership,
    ) -> Effect {
        if begin.mark == 0 {
            return Err(validate::invalid(
                "cluster",
                "the leadership mark (the id of one MDM leader's term) must not be 0",
            ));
        }
        // Commands without `since_last_command` keep their original meaning, because an MDM may replay them from the
        // Raft log.
        let from = if begin.since_last_command { context.previous.next() } else { context.revision };
        self.recovery_mut().record_leadership(from, LeadershipMark(begin.mark));
        if let Some(election) = &begin.election {
            self.audit_mut().put_event(context, election_event(election));
        }
        done(0_u64)
    }

    /// Records the store UUID of each MDM. Rejects an MDM id that belongs to another store.
    pub(in crate::state::apply) fn record_mdms(&mut self, context: Context, record: &proto::RecordMdms) -> Effect {
        let mut stores = self.mdm_stores();
        for entry in &record.stores {
            let id = MdmId(entry.id);
            let object = format!("mdm {}", entry.id);
            let store = StoreUuid::from_slice(&entry.store)
                .map_err(|why| validate::invalid(object.clone(), format!("its store id is not a UUID: {why}")))?;
            match stores.insert(id, store) {
                Some(before) if before != store => {
                    let what = "this MDM id belongs to another store; an MDM that lost its store must rejoin under a \
                         new id: run `pflex cluster replace-node`";
                    return Err(CommandRejection::new(ErrorCode::AlreadyExists, object, what));
                }
                Some(_) | None => {}
            }
        }
        if stores.len() > MAX_MDM_IDS {
            return Err(validate::limit("mdm", MAX_MDM_IDS, "ids"));
        }
        validate::text("mdm", "reason", &record.what)?;
        self.put(ConfigRow::MdmStores(stores));
        // Without a CA, MDMs have no certificates to reject. Skipping this also keeps the state identical on MDMs of an
        // older build, which has no CA support.
        if !self.authorities.is_empty() {
            self.update_removed_mdms(record);
        }
        let mut spares = self.spare_mdms();
        spares.extend(record.spares.iter().copied().map(MdmId));
        spares.retain(|id| !record.removed.contains(&id.get()));
        if spares != self.spare_mdms() {
            self.put(ConfigRow::SpareMdms(spares));
        }
        self.update_successors(record);
        // A voter that was a spare before changes no row when it becomes one again.
        if !record.spares.is_empty() {
            self.audit_mut().put_event(context, Self::record_mdms_event(record));
        }
        self.nodes_mut().change_mdm_nodes(&record.removed, |host| *host = MdmHost::default());
        for id in &record.removed {
            let name = format!("mdm{id}");
            let registered =
                self.control_daemons.values().find(|daemon| daemon.component.kind == Kind::Mdm && daemon.name == name);
            if let Some(component) = registered.map(|daemon| daemon.component) {
                self.topology_mut().remove_component_rows(component);
            }
        }
        done(0_u64)
    }

    /// Returns the MDMs that are spares whenever they have no vote. An MDM stays in this set while it votes, so that a
    /// change of roles is a single change of the Raft membership.
    pub fn spare_mdms(&self) -> BTreeSet<MdmId> {
        match self.config.get(ConfigKey::SpareMdms) {
            Some(ConfigRow::SpareMdms(spares)) => spares.clone(),
            _ => BTreeSet::new(),
        }
    }

    /// Returns the new MDM of each unfinished replacement, by the old one. The Raft membership does not show whether a
    /// voter has got its vote in another's place.
    pub fn mdm_successors(&self) -> BTreeMap<MdmId, MdmId> {
        match self.config.get(ConfigKey::MdmSuccessors) {
            Some(ConfigRow::MdmSuccessors(successors)) => successors.clone(),
            _ => BTreeMap::new(),
        }
    }

    fn update_successors(&mut self, record: &proto::RecordMdms) {
        let mut successors = self.mdm_successors();
        let old = MdmId(record.replaced);
        if record.replaced != 0 && self.mdm_stores().contains_key(&old) {
            successors.insert(old, MdmId(record.successor));
        }
        successors.retain(|old, new| !record.removed.contains(&old.get()) && !record.removed.contains(&new.get()));
        if successors != self.mdm_successors() {
            self.put(ConfigRow::MdmSuccessors(successors));
        }
    }

    /// Updates the set of removed MDMs, which are rejected until they are added again.
    fn update_removed_mdms(&mut self, record: &proto::RecordMdms) {
        let mut removed = match self.config.get(ConfigKey::RemovedMdms) {
            Some(ConfigRow::RemovedMdms(removed)) => removed.clone(),
            _ => BTreeSet::new(),
        };
        for member in &record.stores {
            removed.remove(&MdmId(member.id));
        }
        removed.extend(record.removed.iter().copied().map(MdmId));
        self.put(ConfigRow::RemovedMdms(removed));
    }

    pub(in crate::state::apply) fn record_mdms_event(record: &proto::RecordMdms) -> AuditEvent {
        AuditEvent::new("cluster.members", "cluster", record.what.clone())
    }
}

fn election_event(election: &proto::Election) -> AuditEvent {
    use proto::election::Cause;
    let proto::Election { old_leader: old, new_leader: new, term, .. } = election;
    let gap = format_ms(election.gap_ms);
    let (kind, severity, cause) = match election.cause() {
        Cause::Unspecified | Cause::Start => ("mdm.election", Severity::Info, "the MDMs started".to_owned()),
        Cause::Transfer => ("mdm.election", Severity::Info, format!("MDM {old} handed over; gap {gap}")),
        Cause::LeaderDown => ("mdm.election", Severity::Warning, format!("MDM {old} went down; gap {gap}")),
        Cause::Timeout => ("mdm.election", Severity::Warning, format!("MDM {old} fell silent; gap {gap}")),
        Cause::QuorumLost => {
            ("mdm.outage", Severity::Critical, format!("there was no quorum for {gap}, since MDM {old} led"))
        }
    };
    AuditEvent::new(kind, "cluster", format!("MDM {new} is the leader in term {term}: {cause}")).with_severity(severity)
}
