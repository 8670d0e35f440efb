//! Simulated machines, their leader, and the operator's commands. Node N has the address 10.0.0.N, server `sN` and MDM N.

use std::collections::{BTreeMap, BTreeSet};

use pflex_proto::{
    ids::{LogTime, MdmId, ProcessId, SdsId},
    pb::InstalledProgram,
};

use crate::{
    command::{Body, proto},
    health::{self, Finding},
    planner::{
        chores::{Scene, Step, records, requests, upgrade},
        primary_balance::BalancerState,
    },
    quorum::{MemberState, Quorum},
    state::{
        Node,
        model::{Kind, Upgrade},
        tests::{
            health::content_checks::begin,
            rebuild::jobs::complete_all_resyncs,
            testing::{
                leader_actions::run_planner,
                world::{GIB, World, create_sds, create_volume, host, lost, register_sds},
            },
        },
    },
};

pub(super) const OLD: &str = "0.7.0";
pub(super) const NEW: &str = "0.8.0";

pub(super) struct Site {
    pub(super) world: World,
    pub(super) machines: BTreeMap<u8, Machine>,
    /// What clients report, which no machine here runs.
    pub(super) clients: upgrade::Programs,
    /// A planted bug: the leader takes no step that changes the Raft group.
    pub(super) forgets_mdms: bool,
    voters: BTreeSet<u8>,
    balancer: BalancerState,
    processes: u8,
    ids: u64,
}

pub(super) struct Machine {
    pub(super) is_on: bool,
    pub(super) installed: &'static str,
    pub(super) address: String,
    pub(super) host_name: String,
    /// The server and the MDM. One that is missing starts while the machine is on.
    pub(super) daemons: BTreeMap<Kind, Process>,
    incarnation: u64,
}

pub(super) struct Process {
    pub(super) release: &'static str,
    id: u8,
    is_registered: bool,
}

impl Site {
    /// Returns a cluster with a volume in a pool of three copies, of which writes need two.
    pub(super) fn new(machines: u8) -> Self {
        let mut world = World::new();
        world.ok(Body::CreateDomain(proto::CreateDomain { name: "d".into(), if_not_exists: false }));
        let pool = proto::CreatePool { name: "p".into(), copies: 3, min_in_sync: 2, pg_count: 8, ..Default::default() };
        world.ok(Body::CreatePool(pool));
        world.ok(begin());
        let mut site = Self {
            world,
            machines: BTreeMap::new(),
            clients: upgrade::Programs::new(),
            forgets_mdms: false,
            voters: BTreeSet::new(),
            balancer: BalancerState::default(),
            processes: 0,
            ids: 0,
        };
        (1..=machines).for_each(|number| site.add(number));
        site.tick(true);
        site.world.ok(create_volume("v", GIB));
        site
    }

    pub(super) fn add(&mut self, number: u8) {
        self.world.ok(create_sds(&format!("s{number}")));
        self.voters.insert(number);
        let machine = Machine {
            is_on: true,
            installed: OLD,
            address: format!("10.0.0.{number}"),
            host_name: format!("host{number}"),
            daemons: BTreeMap::new(),
            incarnation: 0,
        };
        self.machines.insert(number, machine);
    }

    pub(super) fn machine(&mut self, number: u8) -> &mut Machine {
        self.machines.get_mut(&number).unwrap()
    }

    pub(super) fn power(&mut self, number: u8, is_on: bool) {
        let machine = self.machine(number);
        machine.is_on = is_on;
        machine.daemons.retain(|_, _| is_on);
    }

    pub(super) fn quorum(&self) -> Quorum {
        let state_of = |it: &Machine| match it.daemons.contains_key(&Kind::Mdm) {
            true => MemberState::Up,
            false => MemberState::Unreachable,
        };
        let mut quorum = Quorum::sample(&Vec::from_iter(self.machines.values().map(state_of)), &[]);
        quorum.members.retain(|member| self.voters.contains(&(member.id.get() as u8)));
        quorum.voter_sets = vec![quorum.members.iter().map(|member| member.id).collect()];
        quorum.leader = quorum.members.iter().find(|member| member.is_up()).map(|member| member.id);
        quorum.viewer = quorum.leader.unwrap_or(MdmId(1));
        for member in &mut quorum.members {
            member.node.api_address = format!("{}:8001", self.machines[&(member.id.get() as u8)].address);
            self.world.state.nodes().locate(member);
        }
        quorum
    }

    pub(super) fn has_quorum(&self) -> bool {
        let up = self.voters.iter().filter(|it| self.machines[it].daemons.contains_key(&Kind::Mdm));
        up.count() > self.voters.len() / 2
    }

    pub(super) fn node(&self, name: &str) -> Option<Node> {
        self.world.state.nodes().named(&self.quorum(), name).pop()
    }

    pub(super) fn findings(&self) -> Vec<Finding> {
        health::assess(health::Observations {
            state: &self.world.state,
            now: LogTime(self.world.now),
            quorum: &self.quorum(),
            devices: &Default::default(),
            unreadable_chunks: Default::default(),
            unreadable_examples: Vec::new(),
            reported: Vec::new(),
        })
    }

    /// Runs an operator's command, given without `pflex`.
    pub(super) fn run(&mut self, command: &str) -> Result<(), String> {
        if !self.has_quorum() {
            return Err("no quorum".into());
        }
        let quorum = self.quorum();
        let scene = Scene::new(&self.world.state, &quorum, LogTime(self.world.now));
        let node = |name: &str| self.node(name).ok_or("no such node");
        let body = match Vec::from_iter(command.split(' '))[..] {
            ["node", "maintenance", "enter", name] => {
                node(name)?.command(requests::enter_maintenance(&scene, &node(name)?)?)
            }
            ["node", "maintenance", "exit", name] => {
                node(name)?.command(requests::exit_maintenance(&scene, &node(name)?))
            }
            ["node", "remove", name] => node(name)?.command(requests::remove(&scene, &node(name)?, name, Vec::new())?),
            ["node", "remove", name, "--cancel"] => {
                node(name)?.command(proto::change_node::Change::CancelRemoval(true))
            }
            ["cluster", "upgrade", ref flags @ ..] => {
                let with_clients = flags == ["--clients"];
                upgrade::change(Upgrade { release: NEW.into(), with_clients, ..Upgrade::default() })
            }
            _ => panic!("no such command: {command}"),
        };
        self.apply(body)
    }

    /// Lets a second pass. Resyncs complete only with `resyncs`.
    pub(super) fn tick(&mut self, resyncs: bool) {
        self.world.now += 1_000;
        self.start_daemons();
        if !self.has_quorum() {
            return;
        }
        self.register_daemons();
        self.stop_for_upgrade();
        self.detect_failures();
        self.lead();
        run_planner(&mut self.world, &mut self.balancer);
        if resyncs {
            complete_all_resyncs(&mut self.world);
        }
    }

    pub(super) fn pass(&mut self, seconds: usize) {
        (0..seconds).for_each(|_| self.tick(true));
    }

    fn apply(&mut self, body: Body) -> Result<(), String> {
        let outcome = self.world.apply(body);
        self.world.activate_all();
        outcome.error().map_or(Ok(()), |error| Err(error.to_string()))
    }

    fn start_daemons(&mut self) {
        for machine in self.machines.values_mut().filter(|machine| machine.is_on) {
            for kind in [Kind::Sds, Kind::Mdm] {
                machine.daemons.entry(kind).or_insert_with(|| {
                    self.processes += 1;
                    Process { release: machine.installed, id: self.processes, is_registered: false }
                });
            }
        }
    }

    fn register_daemons(&mut self) {
        let mut commands = Vec::new();
        for (number, machine) in &mut self.machines {
            for (kind, process) in machine.daemons.iter_mut().filter(|(_, process)| !process.is_registered) {
                process.is_registered = true;
                machine.incarnation += 1;
                let Body::RegisterComponent(mut register) = register_sds(*number, process.id, machine.incarnation)
                else {
                    unreachable!()
                };
                register.version = process.release.into();
                register.host = Some(proto::Host { name: machine.host_name.clone(), ..host(*number) });
                register.addresses.as_mut().unwrap().data = format!("{}:9700", machine.address);
                if *kind == Kind::Mdm {
                    register.kind = proto::Kind::Mdm.into();
                    register.name = format!("mdm{number}");
                    register.devices.clear();
                }
                if *kind == Kind::Sds || self.voters.contains(number) {
                    commands.push(Body::RegisterComponent(register));
                }
            }
        }
        // A server that was removed is refused.
        commands.into_iter().for_each(|register| drop(self.apply(register)));
    }

    fn stop_for_upgrade(&mut self) {
        for machine in self.machines.values_mut() {
            machine.daemons.retain(|_, process| !self.world.state.nodes().is_to_restart(process.process_id()));
        }
    }

    fn detect_failures(&mut self) {
        let is_gone = |id: SdsId| !self.machines[&(id.get() as u8)].daemons.contains_key(&Kind::Sds);
        let gone = self.world.state.live_sds().filter(|(sds, _)| is_gone(sds.id));
        for verdict in Vec::from_iter(gone.map(|(sds, process)| lost(sds.id.get() as u8, process.as_bytes()[0]))) {
            self.world.ok(verdict);
        }
    }

    /// Keeps nothing from one call to the next, like a leader that changes all the time.
    fn lead(&mut self) {
        let quorum = self.quorum();
        let state = self.world.state.clone();
        let scene = Scene::new(&state, &quorum, LogTime(self.world.now));
        let new_id = || {
            self.ids += 1;
            self.ids
        };
        if let Some(record) = records::command(&scene, new_id) {
            return self.apply(record).unwrap();
        }
        let mut programs = self.clients.clone();
        for machine in self.machines.values() {
            for process in machine.daemons.values() {
                let is_replaced = process.release != machine.installed;
                let program = InstalledProgram { is_replaced, version: machine.installed.into(), ..Default::default() };
                programs.insert(process.process_id(), Some(program));
            }
        }
        let upgrading = state.nodes().running_upgrade().map(|running| upgrade::progress(&scene, running, &programs));
        for step in scene.tasks().map(|task| scene.progress(&task)).chain(upgrading).filter_map(|it| it.step) {
            match step {
                Step::Propose(body) => drop(self.apply(*body)),
                Step::RemoveMdm(id) => self.remove_mdm(id),
            }
        }
    }

    /// Has the guard of the service: the others must be a quorum without those that may stop.
    fn remove_mdm(&mut self, id: MdmId) {
        let mut quorum = self.quorum();
        quorum.voter_sets[0].remove(&id);
        if !self.forgets_mdms && quorum.survives_loss_of(|member| member.is_down() || member.is_in_maintenance) {
            self.voters.remove(&(id.get() as u8));
            self.world.ok(Body::RecordMdms(proto::RecordMdms { removed: vec![id.get()], ..Default::default() }));
        }
    }
}

impl Process {
    fn process_id(&self) -> ProcessId {
        ProcessId::from_bytes([self.id; 16])
    }
}
