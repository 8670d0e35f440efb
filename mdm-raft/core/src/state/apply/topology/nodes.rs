//! Changes to a whole node: its fault set, its role as a witness, and its maintenance.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::ids::{FaultSetId, MdmId, SdsId};

use crate::{
    command::{
        ErrorCode,
        proto::{self, change_node::Change},
    },
    placement::FaultDomain,
    state::{
        apply::{CommandRejection, Context, Effect, audit::AuditEvent, done, validate},
        erasure::describe_fault_domains,
        feature,
        model::{ChoreKind, MdmHost, Pool, Sds},
        rows::config::{ConfigKey, ConfigRow},
    },
};

/// The daemons that a command names.
pub(super) struct Target<'a> {
    /// The key of the node's row; 0 if it has none.
    pub(super) id: u64,
    pub(super) name: &'a str,
    pub(super) servers: Vec<Sds>,
    pub(super) mdms: &'a [u64],
}

impl Target<'_> {
    pub(super) fn refusal(&self, what: impl Into<String>) -> CommandRejection {
        CommandRejection::new(ErrorCode::Precondition, format!("node {}", self.name), what)
    }
}

impl feature::Nodes {
    pub(in crate::state::apply) fn change_node(&mut self, context: Context, command: &proto::ChangeNode) -> Effect {
        let name = validate::text("node", "name", &command.name)?;
        let daemons = command.daemons.clone().unwrap_or_default();
        let server = |id: &u32| self.sds(SdsId(*id)).cloned().ok_or_else(|| validate::not_found("node", &name));
        let servers = daemons.sds_ids.iter().map(server).collect::<Result<_, _>>()?;
        let target = Target { id: command.node_id, name: &name, servers, mdms: &daemons.mdm_ids };
        self.check_chore_permits(&target, command)?;
        match &command.change {
            Some(Change::FaultSet(set)) => self.set_fault_set(&target, set)?,
            Some(Change::Witness(true)) if target.mdms.is_empty() => return Err(target.refusal("it runs no MDM")),
            Some(Change::Witness(witness)) => self.change_mdm_nodes(target.mdms, |node| node.witness = *witness),
            Some(Change::EnterMaintenance(seen)) => {
                self.enter_maintenance(context, &target, seen)?;
                self.begin_turn(context, &target);
            }
            Some(Change::ExitMaintenance(_)) => {
                self.exit_maintenance(context, &target)?;
                self.end_chore(&target, |kind| kind != ChoreKind::Removal);
            }
            Some(Change::BeginReturn(_)) => self.begin_return(context, &target),
            Some(Change::BeginRemoval(begin)) => self.begin_removal(context, &target, begin)?,
            Some(Change::CancelRemoval(_)) => self.cancel_removal(context, &target)?,
            Some(Change::EndRemoval(_)) => self.end_chore(&target, |kind| kind == ChoreKind::Removal),
            Some(Change::BeginRestart(begin)) => self.begin_restart(context, &target, begin)?,
            Some(Change::Obstacle(why)) => self.record_obstacle(&target, why),
            None => return Err(validate::invalid(format!("node {name}"), "the command changes nothing")),
        }
        done(0_u64)
    }

    pub(in crate::state::apply) fn change_node_event(&self, command: &proto::ChangeNode) -> Option<AuditEvent> {
        let before = self.node_records.get_before(command.node_id).and_then(|row| row.chore.as_ref());
        let (kind, what) = match command.change.as_ref()? {
            // The daemon's start is an event already.
            Change::ExitMaintenance(_) if before.is_some_and(|it| it.kind() == ChoreKind::Restart) => return None,
            Change::FaultSet(set) if set.is_empty() => ("node.fault-set", "is in no fault set".to_owned()),
            Change::FaultSet(set) => ("node.fault-set", format!("is in fault set {set}")),
            Change::Witness(true) => ("node.witness", "is a witness: its MDM hands leadership on".to_owned()),
            Change::Witness(false) => ("node.witness", "is no witness".to_owned()),
            Change::EnterMaintenance(_) => ("node.maintenance", "is in maintenance and may be stopped".to_owned()),
            Change::ExitMaintenance(_) => ("node.maintenance", "is no longer in maintenance".to_owned()),
            Change::BeginReturn(_) => ("node.maintenance", "leaves maintenance once it is back in service".to_owned()),
            Change::BeginRemoval(_) => ("node.remove", "is being removed".to_owned()),
            Change::CancelRemoval(_) => ("node.remove", "is no longer being removed".to_owned()),
            Change::EndRemoval(_) => ("node.remove", "was removed".to_owned()),
            Change::BeginRestart(begin) => {
                ("node.restart", format!("restarts {} for the upgrade", self.label_of(begin.daemon?)))
            }
            Change::Obstacle(why) if why.is_empty() => return None,
            Change::Obstacle(why) => ("node.remove", format!("cannot be removed now: {why}")),
        };
        Some(AuditEvent::new(kind, format!("node {}", command.name), what))
    }

    /// Writes no row unless something changes, because older MDMs apply the removal of a member too.
    pub(in crate::state::apply) fn change_mdm_nodes(&mut self, ids: &[u64], change: impl Fn(&mut MdmHost)) {
        let before: BTreeMap<_, _> = self.mdm_nodes().collect();
        let mut nodes = before.clone();
        ids.iter().for_each(|id| change(nodes.entry(MdmId(*id)).or_default()));
        nodes.retain(|_, node| *node != MdmHost::default());
        match nodes {
            same if same == before => {}
            none if none.is_empty() => drop(self.remove::<ConfigRow>(ConfigKey::MdmHosts)),
            nodes => self.put(ConfigRow::MdmHosts(nodes)),
        }
    }

    /// The leader has judged the quorum without the daemons that it has `seen` in maintenance.
    fn enter_maintenance(
        &mut self,
        context: Context,
        target: &Target<'_>,
        seen: &proto::Daemons,
    ) -> Result<(), CommandRejection> {
        let now = self.in_maintenance();
        if now.sds_ids.iter().any(|id| !seen.sds_ids.contains(id))
            || now.mdm_ids.iter().any(|id| !seen.mdm_ids.contains(id))
        {
            return Err(target.refusal("another node has just entered maintenance; try again"));
        }
        match target.servers.as_slice() {
            [] => self.change_mdm_nodes(target.mdms, |node| node.maintenance = true),
            [sds] => {
                let enter = proto::EnterMaintenance { name: sds.name.clone(), ..Default::default() };
                self.topology_mut().enter_maintenance(context, &enter)?;
            }
            [..] => return Err(target.refusal("it runs several servers; use `pflex sds maintenance` for each")),
        }
        Ok(())
    }

    pub(super) fn exit_maintenance(&mut self, context: Context, target: &Target<'_>) -> Result<(), CommandRejection> {
        for sds in target.servers.iter().filter(|sds| sds.maintenance.is_some() || sds.protected.is_some()) {
            self.topology_mut().exit_maintenance(context, &proto::ExitMaintenance { name: sds.name.clone() })?;
        }
        self.change_mdm_nodes(target.mdms, |node| node.maintenance = false);
        Ok(())
    }

    fn set_fault_set(&mut self, target: &Target<'_>, name: &str) -> Result<(), CommandRejection> {
        if target.servers.is_empty() && target.mdms.is_empty() {
            return Err(target.refusal("only a node with a server or an MDM has a fault set"));
        }
        if self.is_recovering() {
            return Err(target.refusal("the cluster is recovering; try again after `pflex cluster end-recovery`"));
        }
        let existing = self.fault_set_by_name(name).map(|set| (set.id, set.domain));
        let ids: BTreeSet<SdsId> = target.servers.iter().map(|sds| sds.id).collect();
        let devices = ids.iter().flat_map(|id| self.devices_of(*id));
        let pools: BTreeSet<_> = devices.filter_map(|device| device.pool).collect();
        let set = if name.is_empty() {
            None
        } else {
            let domain = match (target.servers.first(), existing) {
                (Some(sds), _) => sds.domain,
                (None, Some((_, domain))) => domain,
                (None, None) => self.domain_or_only("")?.id,
            };
            if target.servers.iter().any(|sds| sds.domain != domain) {
                return Err(target.refusal("its servers are in different protection domains"));
            }
            // No fault set has the id 0.
            let future = FaultDomain::Set(existing.map_or(FaultSetId(0), |(id, _)| id));
            let mut pools = pools.iter().filter_map(|id| self.pool(*id));
            if let Some(why) = pools.find_map(|pool| self.describe_shortage(pool, &ids, future)) {
                return Err(target.refusal(why));
            }
            Some(self.topology_mut().fault_set_or_new(domain, name)?)
        };
        self.change_mdm_nodes(target.mdms, |node| node.fault_set_id = set.map_or(0, FaultSetId::get));
        if target.servers.iter().any(|sds| sds.fault_set != set) {
            ids.iter().for_each(|id| self.update::<Sds>(*id, |sds| sds.fault_set = set));
            // In pools with data, the planner separates the replicas that now share the fault set.
            for pool in pools {
                self.rebuild_mut().resume_auto_rebalance(pool);
                self.pgs_mut().place_pool(pool);
            }
        }
        Ok(())
    }

    /// Explains why a pool could no longer keep its replicas apart if the servers `moved` were in `future`.
    fn describe_shortage(&self, pool: &Pool, moved: &BTreeSet<SdsId>, future: FaultDomain) -> Option<String> {
        let devices = || self.all_devices().filter(|device| device.pool == Some(pool.id) && device.draining.is_none());
        let servers = || devices().filter_map(|device| self.sds(device.sds));
        let before: BTreeSet<_> = servers().map(Sds::fault_domain).collect();
        let after: BTreeSet<_> =
            servers().map(|sds| if moved.contains(&sds.id) { future } else { sds.fault_domain() }).collect();
        (after.len() < before.len().min(pool.width()) && self.pgs_of(pool.id).next().is_some()).then(|| {
            let left = describe_fault_domains(after.len());
            let needed = pool.width();
            format!("pool {} would be left with {left}, and needs {needed}; add servers elsewhere first", pool.name)
        })
    }
}
