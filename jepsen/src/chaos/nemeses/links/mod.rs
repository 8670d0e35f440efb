//! Generates faults of links, and lets the oracle of [`pflex_testing::links`] say which clients must be served.
//!
//! Each round deals the processes out to at least five machines, so the leader may be anywhere. A process has a network
//! namespace of its own, and a fault between two machines breaks the links between all their processes.

pub(super) mod half_outage;
pub(super) mod outage;
mod repair;
mod status;

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use pflex_testing::links::{Fault, Hosts, Port, Site, describe, is_acceptable, random_faults};
use rand::{RngExt as _, seq::SliceRandom as _};
use serde_json::Value;

use super::{Nemesis, NemesisKind, Round, application::Application, hosts_unavailable, outages::network, steps};
use crate::{
    cluster::{Cluster, ClusterError, Process, Role, default_ports, links::Link},
    network::PacketAction,
};

pub(super) const KIND: NemesisKind = NemesisKind {
    name: "links",
    description: "generates cuts and loss by direction and port; an oracle says which clients must be served",
    needs_hosts: true,
    unavailable: hosts_unavailable,
    create,
};

const MIN_MACHINES: usize = 5;
/// The longest wait on the side that continues, unless the run's `stall_limit` is higher.
const MAX_WAIT: Duration = Duration::from_secs(10);
/// A client must get through all its data once the faults are this old.
const SETTLED: Duration = Duration::from_secs(8);
/// How long that may take, in addition to one wait.
const PASS_TIME: Duration = Duration::from_secs(4);

/// The machine of each process.
type Machines = BTreeMap<Process, usize>;

struct Links {
    applications: Vec<(Process, Application)>,
    /// The data shards of a coded pool.
    data_shards: Option<usize>,
}

fn create(cluster: &mut Cluster) -> Result<Box<dyn Nemesis>, ClusterError> {
    let data_shards = cluster.features().erasure.map(|scheme| scheme.data as usize);
    if data_shards.is_none() {
        // With two copies, few faults would leave a choice.
        cluster.expect("pool set-copies default 3 --wait --timeout 240s", &[])?;
    }
    Ok(Box::new(Links { applications: Vec::new(), data_shards }))
}

impl Nemesis for Links {
    fn round(&mut self, round: &mut Round<'_>) -> Result<(), ClusterError> {
        // Not sooner, because a coded run first waits until the whole pool is sealed.
        for client in round.cluster.processes_of(Role::Sdc).into_iter().skip(self.applications.len()) {
            self.applications.push((client, Application::start(round.cluster, "links", client)?));
        }
        if self.data_shards.is_none() {
            let minimum = steps::pick(round, &["1", "2"]);
            round.cluster.expect("pool set-min-in-sync default", &[minimum])?;
        }
        let (count, machines) = deal(round);
        let mut so_far = Vec::new();
        let mut served = Hosts::new();
        for _ in 0..steps::pick(round, &[1, 1, 2]) {
            // Without a quorum the replicas are unknown, and the oracle would demand nothing.
            let Ok(site) = self.site(round.cluster, count, &machines) else { break };
            let faults = random_faults(count, &mut |bound| round.random.random_range(0..bound));
            // A link is not trusted again at once, so the earlier faults still count.
            so_far.extend(&faults);
            let choices = site.choices(&so_far);
            round.journal.note(format!("break {}", describe(&faults)));
            round.cluster.set_broken(&links(&machines, &faults))?;
            let longest;
            (served, longest) = self.watch(round, &machines, &choices);
            if !choices.is_empty() && !(round.stop)() {
                let text =
                    format!("the clients on {served:?} are served, within {longest:.1?}; due are any of {choices:?}");
                round.expect(is_acceptable(&choices, &served), text);
                let named = status::check(round, &site, &machines, &faults, &so_far);
                round.expect(named.is_ok(), named.unwrap_or_else(|why| why));
            }
        }
        self.heal(round, &machines, &served)?;
        let failed = self.applications.iter().find_map(|(client, it)| Some(format!("{client}: {}", it.failure()?)));
        failed.map_or(Ok(()), |why| Err(ClusterError::Unexpected(why)))
    }

    fn end_io(&mut self) {
        self.applications.drain(..).for_each(|(_, application)| application.end());
    }
}

impl Links {
    fn site(&self, cluster: &Cluster, hosts: usize, machines: &Machines) -> Result<Site, ClusterError> {
        let of = |role| machines.iter().filter(move |(it, _)| it.role == role).map(|(_, machine)| *machine).collect();
        let servers = |devices: &Value| -> Hosts {
            let names = devices.as_array().into_iter().flatten().filter_map(|it| it.as_str()?.split('/').next());
            names.filter_map(|name| machine_of(machines, name)).collect()
        };
        let pools = cluster.rows("pool list -o json --timeout 5s", &[])?;
        let minimum = pools.iter().filter_map(|pool| pool["min_in_sync"].as_u64()).max().unwrap_or(1) as usize;
        let mut data = Vec::new();
        for pg in cluster.rows("pg list -o json --timeout 5s", &[])? {
            data.push((servers(&pg["in_sync"]), minimum));
            data.extend(self.data_shards.map(|needed| (servers(&pg["complete"]), needed)));
        }
        Ok(Site { hosts, mdms: of(Role::Mdm), servers: of(Role::Sds), clients: of(Role::Sdc), data })
    }

    /// The repair must not stop the clients that were `served`, nor take a server down.
    fn heal(&self, round: &mut Round<'_>, machines: &Machines, served: &Hosts) -> Result<(), ClusterError> {
        self.applications.iter().for_each(|(_, application)| application.reset());
        network::heal(round)?;
        // A run that allows longer stalls is on a loaded machine, where the times below would say nothing.
        if round.options.parameters.stall_limit >= repair::WATCHED {
            return Ok(());
        }
        let returned = repair::watch_servers(round);
        let continuing = self.applications.iter().filter(|(client, _)| served.contains(&machines[client]));
        let longest = continuing.map(|(_, application)| application.longest_wait()).max().unwrap_or_default();
        if !(round.stop)() {
            round.expect(returned.is_ok(), returned.unwrap_or_else(|why| why));
            round.expect(longest <= max_wait(round), format!("the repair makes served clients wait {longest:.1?}"));
        }
        Ok(())
    }

    /// Returns the machines whose clients are served, and the longest wait among those.
    fn watch(&self, round: &Round<'_>, machines: &Machines, choices: &[Hosts]) -> (Hosts, Duration) {
        let began = Instant::now();
        let limit = max_wait(round);
        self.applications.iter().for_each(|(_, application)| application.reset());
        round.hold(SETTLED);
        let marks: Vec<_> = self.applications.iter().map(|(_, application)| application.operations()).collect();
        loop {
            round.hold(Duration::from_millis(250));
            let all = self.applications.iter().zip(&marks);
            let through = all.filter(|((_, application), mark)| application.has_passed_since(**mark));
            let waits = through.map(|((client, application), _)| (machines[client], application.longest_wait()));
            let waits: BTreeMap<_, _> = waits.filter(|(_, wait)| *wait <= limit).collect();
            let served = waits.keys().copied().collect();
            if is_acceptable(choices, &served) || began.elapsed() > SETTLED + limit + PASS_TIME || (round.stop)() {
                return (served, waits.into_values().max().unwrap_or_default());
            }
        }
    }
}

fn max_wait(round: &Round<'_>) -> Duration {
    MAX_WAIT.max(round.options.parameters.stall_limit)
}

/// Returns the number of machines, and the machine of each process. No machine has two processes of one role.
fn deal(round: &mut Round<'_>) -> (usize, Machines) {
    let roles = [Role::Mdm, Role::Sds, Role::Sdc].map(|role| round.cluster.processes_of(role));
    let count = roles.iter().map(Vec::len).fold(MIN_MACHINES, usize::max);
    let mut machines = Machines::new();
    for processes in roles {
        let mut order = Vec::from_iter(0..count);
        order.shuffle(round.random);
        machines.extend(processes.into_iter().zip(order));
    }
    let placed: Vec<_> = machines.iter().map(|(process, machine)| format!("{process}@{machine}")).collect();
    round.journal.note(format!("machines: {}", placed.join(" ")));
    (count, machines)
}

fn machine_of(machines: &Machines, name: &str) -> Option<usize> {
    machines.iter().find(|(process, _)| process.to_string() == name).map(|(_, machine)| *machine)
}

fn links(machines: &Machines, faults: &[Fault]) -> Vec<Link> {
    let on = |machine| machines.iter().filter(move |(_, own)| **own == machine).map(|(process, _)| *process);
    let mut links = Vec::new();
    for fault in faults {
        let port = fault.port.map(|port| match port {
            Port::Raft => default_ports::RAFT,
            Port::Api => default_ports::API,
            Port::Data => default_ports::DATA,
        });
        let action = match fault.loss_percent {
            100 => PacketAction::Dropped,
            percent => PacketAction::Lost { percent },
        };
        links.extend(on(fault.from).flat_map(|from| on(fault.to).map(move |to| Link { from, to, port, action })));
    }
    links
}
