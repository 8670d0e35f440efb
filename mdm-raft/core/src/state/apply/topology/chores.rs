//! The rows of nodes, the beginning and end of their chores, and the cluster's upgrade.
//!
//! A node has one chore at most. Its steps follow from the state (`planner::chores`), so any leader continues it.

use std::collections::BTreeSet;

use pflex_proto::ids::{NodeId, SdcId, SdsId};

use super::nodes::Target;
use crate::{
    command::{
        ErrorCode,
        proto::{self, change_node::Change},
        releases::command_version_of,
    },
    state::{
        State,
        apply::{CommandRejection, Context, Effect, audit::AuditEvent, done, validate},
        feature,
        model::{Chore, ChoreKind, Kind, NodeRecord, Sds, Severity, Upgrade, UpgradeState},
    },
};

/// An obstacle is the text of a refusal, which may list many objects.
const MAX_OBSTACLE_CHARS: usize = 512;
const RECOVERING: &str = "the cluster is recovering; try again after `pflex cluster end-recovery`";

impl feature::Nodes {
    pub(in crate::state::apply) fn record_nodes(&mut self, command: &proto::RecordNodes) -> Effect {
        if command.nodes.iter().any(|node| node.id == 0) {
            return Err(validate::invalid("node", "its id must not be 0"));
        }
        for node in &command.nodes {
            for server in node.daemons.iter().filter(|daemon| daemon.is(Kind::Sds)) {
                let id = SdsId(server.id as u32);
                if self.sds(id).is_some_and(|sds| sds.node != Some(NodeId(node.id))) {
                    self.update::<Sds>(id, |sds| sds.node = Some(NodeId(node.id)));
                }
            }
            let chore = self.chore_of(node.id).cloned();
            self.store(NodeRecord { chore, ..node.clone() });
        }
        done(0_u64)
    }

    /// What a backup has of them is stale, and the restored Raft group uses the ids of MDMs again.
    pub(in crate::state) fn forget_chores_and_mdms(&mut self) {
        for mut record in self.node_records.values().cloned().collect::<Vec<_>>() {
            record.daemons.retain(|daemon| !daemon.is(Kind::Mdm));
            self.store(NodeRecord { chore: None, ..record });
        }
        self.remove::<Upgrade>(0);
    }

    /// Refuses a change that does not go with the node's present chore.
    pub(super) fn check_chore_permits(
        &self,
        target: &Target<'_>,
        command: &proto::ChangeNode,
    ) -> Result<(), CommandRejection> {
        let chore = self.chore_of(target.id);
        let is_step = command.chore_revision != 0;
        if is_step && chore.is_none_or(|chore| chore.revision != command.chore_revision) {
            return Err(CommandRejection::new(
                ErrorCode::Stale,
                format!("node {}", target.name),
                "its chore has ended",
            ));
        }
        let name = target.name;
        let why = match (&command.change, chore.map(Chore::kind)) {
            (Some(Change::BeginRemoval(_) | Change::BeginRestart(_)), _) if !self.node_records.contains(target.id) => {
                "it has just changed; try again".to_owned()
            }
            (Some(Change::EnterMaintenance(_)), Some(ChoreKind::Removal)) => {
                format!("it is being removed; to keep it, run `pflex node remove {name} --cancel`")
            }
            (
                Some(Change::EnterMaintenance(_) | Change::ExitMaintenance(_) | Change::BeginRemoval(_)),
                Some(ChoreKind::Restart),
            ) if !is_step => "the upgrade is restarting one of its daemons; try again after that".to_owned(),
            _ => return Ok(()),
        };
        Err(target.refusal(why))
    }

    /// A repeated request does not make the turn younger.
    pub(super) fn begin_turn(&mut self, context: Context, target: &Target<'_>) {
        if self.chore_of(target.id).is_none_or(|chore| chore.kind() != ChoreKind::Turn) {
            self.set_chore(target, Some(new_chore(context, target, ChoreKind::Turn)));
        }
    }

    pub(super) fn begin_return(&mut self, context: Context, target: &Target<'_>) {
        if self.chore_of(target.id).is_some_and(|chore| chore.kind() == ChoreKind::Turn) {
            self.set_chore(target, Some(new_chore(context, target, ChoreKind::Return)));
        }
    }

    /// Drains the servers. Whatever would refuse a later step is checked here, not after hours of draining.
    pub(super) fn begin_removal(
        &mut self,
        context: Context,
        target: &Target<'_>,
        begin: &proto::BeginRemoval,
    ) -> Result<(), CommandRejection> {
        if self.is_recovering() {
            return Err(target.refusal(RECOVERING));
        }
        let chore = match self.chore_of(target.id).filter(|chore| chore.kind() == ChoreKind::Removal) {
            Some(running) => Chore { obstacle: String::new(), ..running.clone() },
            None => Chore { daemons: begin.daemons.clone(), ..new_chore(context, target, ChoreKind::Removal) },
        };
        let mdms = Vec::from_iter(chore.daemons.iter().filter(|it| it.is(Kind::Mdm)).map(|it| it.id));
        let target = &Target { servers: self.servers_in(&chore), mdms: &mdms, ..*target };
        // Other nodes would get turns that count on this one, although it may be stopped at any moment.
        if target.servers.iter().any(|sds| sds.alive && sds.maintenance.is_some() && sds.protected.is_none()) {
            let name = target.name;
            return Err(target.refusal(format!("it is in maintenance; run `pflex node maintenance exit {name}` first")));
        }
        for client in chore.daemons.iter().filter(|daemon| daemon.is(Kind::Sdc)) {
            let mut volumes = self.mappings_to(SdcId(client.id as u32)).filter_map(|it| self.volume(it.volume));
            if let Some(volume) = volumes.find(|volume| !volume.is_internal()) {
                return Err(target.refusal(format!("volume {} is mapped to it; unmap it first", volume.name)));
            }
        }
        let devices = target.servers.iter().flat_map(|sds| self.devices_of(sds.id));
        let devices: BTreeSet<_> = devices.map(|device| device.id).collect();
        let fits = self.rebuild().check_can_evacuate(&devices, &begin.used, State::candidates_after_maintenance);
        fits.map_err(|why| target.refusal(why))?;
        // The drain comes first, so that the end of a protected maintenance leaves the devices empty.
        self.rebuild_mut().drain_devices(context, &devices);
        // Nothing is rebuilt for a server in maintenance.
        self.exit_maintenance(context, target)?;
        self.set_chore(target, Some(chore));
        Ok(())
    }

    pub(super) fn cancel_removal(&mut self, context: Context, target: &Target<'_>) -> Result<(), CommandRejection> {
        let Some(removal) = self.chore_of(target.id).filter(|chore| chore.kind() == ChoreKind::Removal) else {
            return Err(target.refusal("it is not being removed"));
        };
        for sds in self.servers_in(removal) {
            if self.devices_of(sds.id).any(|device| device.draining.is_some() && !device.drain_is_temporary) {
                let cancel = proto::Drain { sds: sds.name.clone(), cancel: true, ..proto::Drain::default() };
                self.rebuild_mut().drain(context, &cancel)?;
            }
        }
        self.set_chore(target, None);
        Ok(())
    }

    /// Gives one daemon a turn. The leader has judged the cluster without any other.
    pub(super) fn begin_restart(
        &mut self,
        context: Context,
        target: &Target<'_>,
        begin: &proto::BeginRestart,
    ) -> Result<(), CommandRejection> {
        let daemon = begin.daemon.ok_or_else(|| target.refusal("the command names no daemon"))?;
        let is_alone = self.with_chores().next().is_none() && self.in_maintenance() == proto::Daemons::default();
        if self.running_upgrade().is_none() || !is_alone {
            return Err(target.refusal("the upgrade has ended, or another chore has just begun"));
        }
        if let Some(sds) = self.sds(SdsId(daemon.id as u32)).filter(|_| daemon.is(Kind::Sds)) {
            let enter = proto::EnterMaintenance { name: sds.name.clone(), ..Default::default() };
            let is_whole = self.describe_degradation().is_none();
            // A pool without a replica to spare waits during any restart, as `pflex cluster upgrade-check` notes.
            if let (Err(refusal), false) = (self.topology_mut().enter_maintenance(context, &enter), is_whole) {
                return Err(refusal);
            }
        } else if daemon.is(Kind::Mdm) {
            self.change_mdm_nodes(&[daemon.id], |node| node.maintenance = true);
        }
        let process_id = begin.process_id.clone();
        let chore = Chore { daemons: vec![daemon], process_id, ..new_chore(context, target, ChoreKind::Restart) };
        self.set_chore(target, Some(chore));
        self.update::<Upgrade>(0, |upgrade| upgrade.restarts += 1);
        Ok(())
    }

    pub(super) fn record_obstacle(&mut self, target: &Target<'_>, why: &str) {
        let obstacle = why.chars().take(MAX_OBSTACLE_CHARS).collect();
        let chore = self.chore_of(target.id).map(|chore| Chore { obstacle, ..chore.clone() });
        self.set_chore(target, chore);
    }

    pub(super) fn end_chore(&mut self, target: &Target<'_>, ends: impl Fn(ChoreKind) -> bool) {
        if self.chore_of(target.id).is_some_and(|chore| ends(chore.kind())) {
            self.set_chore(target, None);
        }
    }

    pub(in crate::state::apply) fn change_upgrade(
        &mut self,
        context: Context,
        change: &proto::ChangeUpgrade,
    ) -> Effect {
        let asked = change.upgrade.clone().unwrap_or_default();
        let refuse = |what: String| Err(CommandRejection::new(ErrorCode::Precondition, "upgrade", what));
        if asked.state() != UpgradeState::Running {
            // A stopped upgrade can only be given up.
            let is_open = |it: &&Upgrade| match it.state() {
                UpgradeState::Running => true,
                UpgradeState::Stopped => asked.state() == UpgradeState::Cancelled,
                UpgradeState::Cancelled | UpgradeState::Finished => false,
            };
            let Some(open) = self.upgrade().filter(is_open).filter(|it| it.revision == asked.revision) else {
                return refuse("none is in progress".to_owned());
            };
            let Upgrade { state, problem, left_out, .. } = asked;
            self.put(Upgrade { state, problem, left_out, ..open.clone() });
            return done(0_u64);
        }
        let release = validate::text("upgrade", "release", &asked.release)?;
        if release.is_empty() {
            return Err(validate::invalid("upgrade", "the request names no release"));
        }
        if self.is_recovering() {
            return refuse(RECOVERING.to_owned());
        }
        if command_version_of(&release).is_some_and(|version| version < self.position().command_version_used) {
            return refuse(format!("release {release} cannot read what this cluster stores"));
        }
        let with_clients = asked.with_clients;
        match self.running_upgrade() {
            Some(running) if running.release != release => {
                return refuse(format!("one to {} is running; see `pflex cluster upgrade --cancel`", running.release));
            }
            Some(running) => self.put(Upgrade { with_clients, ..running.clone() }),
            None => self.put(Upgrade { release, with_clients, revision: context.revision.get(), ..Upgrade::default() }),
        }
        done(0_u64)
    }

    pub(in crate::state::apply) fn change_upgrade_event(&self) -> Option<AuditEvent> {
        let upgrade = self.upgrade()?;
        let (what, severity) = match upgrade.state() {
            UpgradeState::Running => ("has begun".to_owned(), Severity::Info),
            UpgradeState::Stopped => (format!("has stopped: {}", upgrade.problem), Severity::Warning),
            UpgradeState::Cancelled => ("was cancelled".to_owned(), Severity::Info),
            UpgradeState::Finished => ("has finished".to_owned(), Severity::Info),
        };
        let what = format!("the upgrade to {} {what}", upgrade.release);
        Some(AuditEvent::new("cluster.upgrade", "cluster", what).with_severity(severity))
    }

    fn servers_in(&self, chore: &Chore) -> Vec<Sds> {
        let servers = chore.daemons.iter().filter(|daemon| daemon.is(Kind::Sds));
        servers.filter_map(|daemon| self.sds(SdsId(daemon.id as u32)).cloned()).collect()
    }

    fn set_chore(&mut self, target: &Target<'_>, chore: Option<Chore>) {
        if let Some(record) = self.node_records.get(target.id).filter(|record| record.chore != chore) {
            self.store(NodeRecord { chore, ..record.clone() });
        }
    }

    /// A removal or a restart names its own daemons, so it outlasts the node's.
    fn store(&mut self, record: NodeRecord) {
        if record.daemons.is_empty() && record.chore.as_ref().is_none_or(|chore| chore.daemons.is_empty()) {
            self.remove::<NodeRecord>(record.id);
        } else {
            self.put(record);
        }
    }
}

fn new_chore(context: Context, target: &Target<'_>, kind: ChoreKind) -> Chore {
    Chore {
        kind: kind.into(),
        name: target.name.to_owned(),
        revision: context.revision.get(),
        log_time_ms: context.log_time.get(),
        wall_ms: context.wall_time_ms,
        ..Chore::default()
    }
}
