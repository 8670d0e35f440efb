//! Named network partition scenarios, each with the behaviour that the product must show while real clients read and
//! write. [`scenario_steps`] provides the steps and assertions that they are written in.
//!
//! A scenario breaks links, waits for the expected state, heals the network, and waits until the cluster is healthy.
//! The clients' history is checked with the rest of the run.

mod scenario_steps;

use std::time::Duration;

use crate::{
    cluster::{ClusterError, Process, Role, default_ports},
    nemesis::{Direction, NetworkFault, Peers, Side},
    network::PacketAction,
};
pub use scenario_steps::{Outcome, ScenarioContext};

/// One named network partition scenario of the Jepsen tests.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// The name that selects this network partition scenario on the command line.
    pub name: &'static str,
    /// A description of the scenario's network partition and of how the cluster must behave.
    pub description: &'static str,
    run: fn(&mut ScenarioContext<'_, '_>) -> Result<(), ClusterError>,
}

/// Longer than the heartbeat timeout (3 s) plus a new leader's grace period, so that every consequence of a broken link
/// has begun by then.
const LONG: Duration = Duration::from_secs(12);
const SHORT: Duration = Duration::from_secs(6);

/// All network partition scenarios, in the order in which they run.
pub const SCENARIOS: [Scenario; 9] = [
    Scenario {
        name: "raft-links",
        description: "the leader loses only its Raft links: a new leader is elected, no server goes down, and IO \
             continues",
        run: |scene| raft_links(scene, PacketAction::Dropped),
    },
    Scenario {
        name: "raft-rejected",
        description: "a firewall rejects the leader's Raft links: a new leader is elected, no server goes down, and IO \
             continues",
        run: |scene| raft_links(scene, PacketAction::Refused),
    },
    Scenario { name: "one-way", description: "one server receives nothing from another: IO continues", run: one_way },
    Scenario {
        name: "one-way-machines",
        description: "a machine with an MDM and a server receives nothing from the leader's machine, which also has a \
             server: IO continues",
        run: one_way_machines,
    },
    Scenario {
        name: "data-rejected",
        description: "a firewall rejects the data port between two servers: no server is declared down, and IO \
             continues",
        run: data_rejected,
    },
    Scenario {
        name: "client-reaches-one",
        description: "a client reaches one server of three: IO continues where that server has a replica, and status \
             names the client",
        run: client_reaches_one,
    },
    Scenario {
        name: "server-without-mdms",
        description: "a server is partitioned from the MDMs only: it is declared down, and IO continues",
        run: server_without_mdms,
    },
    Scenario {
        name: "minority",
        description: "the leader and a server are partitioned from the rest: the majority elects a leader and \
             serves IO",
        run: minority,
    },
    Scenario {
        name: "client-in-minority",
        description: "a client is partitioned with the leader and a server: its IO stalls without an error, and \
             then resumes",
        run: client_in_minority,
    },
];

impl Scenario {
    /// Returns the network partition scenario with this name.
    pub fn named(name: &str) -> Option<Self> {
        SCENARIOS.into_iter().find(|check| check.name == name)
    }
}

fn raft_links(context: &mut ScenarioContext<'_, '_>, action: PacketAction) -> Result<(), ClusterError> {
    let old = context.leader()?;
    context.partition(
        &[old],
        &NetworkFault { port: Some(default_ports::RAFT), action, ..NetworkFault::from(Peers::Every(Role::Mdm)) },
    )?;
    context
        .expect_eventually("another MDM is the leader", |cluster| cluster.leader().is_ok_and(|leader| leader != old));
    context.expect_throughout(LONG, "all servers are active", |cluster| {
        cluster.down_servers().is_ok_and(|down| down.is_empty())
    });
    context.expect_io_continues();
    Ok(())
}

fn one_way(context: &mut ScenarioContext<'_, '_>) -> Result<(), ClusterError> {
    let receiver = context.server(0);
    context.partition(
        &[receiver],
        &NetworkFault { direction: Direction::In, ..NetworkFault::from(Peers::One(context.server(1))) },
    )?;
    context.hold_for(SHORT);
    context.expect_io_continues();
    Ok(())
}

fn one_way_machines(context: &mut ScenarioContext<'_, '_>) -> Result<(), ClusterError> {
    let leader_index = context.leader()?.index;
    let receiver = (leader_index + 1) % 3;
    let fault = NetworkFault { direction: Direction::In, ..NetworkFault::from(Peers::Machine(leader_index)) };
    context.partition(&[Process { role: Role::Mdm, index: receiver }, context.server(receiver)], &fault)?;
    context.hold_for(LONG);
    context.expect_io_continues();
    Ok(())
}

fn data_rejected(context: &mut ScenarioContext<'_, '_>) -> Result<(), ClusterError> {
    let (one, other) = (context.server(1), context.server(2));
    context.partition(
        &[one],
        &NetworkFault {
            port: Some(default_ports::DATA),
            action: PacketAction::Refused,
            ..NetworkFault::from(Peers::One(other))
        },
    )?;
    context.expect_throughout(SHORT, "all servers are active", |cluster| {
        cluster.down_servers().is_ok_and(|down| down.is_empty())
    });
    context.expect_io_continues();
    Ok(())
}

fn client_reaches_one(context: &mut ScenarioContext<'_, '_>) -> Result<(), ClusterError> {
    let (client, reached) = (context.client(), context.server(2));
    let held = context.blocks_of(reached)?;
    context.partition(&[client], &NetworkFault::from(Peers::AllBut(reached)))?;
    context.expect_eventually("status names the client", |cluster| {
        cluster.health().is_err_and(|error| error.to_string().contains(&client.to_string()))
    });
    // Use a separate reader: all clients may by now be stuck on blocks that are unreachable.
    context.expect_readable(&held);
    Ok(())
}

fn server_without_mdms(context: &mut ScenarioContext<'_, '_>) -> Result<(), ClusterError> {
    let server = context.server(0);
    context.partition(&[server], &NetworkFault::from(Peers::Every(Role::Mdm)))?;
    context.expect_eventually("the server is down", |cluster| {
        cluster.down_servers().is_ok_and(|down| down == [server.to_string()])
    });
    context.hold_for(SHORT);
    context.expect_io_continues();
    Ok(())
}

fn minority(context: &mut ScenarioContext<'_, '_>) -> Result<(), ClusterError> {
    let old = context.leader()?;
    let side = Side { mdms: 1 << old.index, servers: 0b010, clients: 0 };
    context.partition_in_two(side)?;
    context
        .expect_eventually("another MDM is the leader", |cluster| cluster.leader().is_ok_and(|leader| leader != old));
    context
        .expect_eventually("the server is down", |cluster| cluster.down_servers().is_ok_and(|down| down == ["sds2"]));
    context.hold_for(SHORT);
    // Two stalls: the leader election, then the new leader's grace period before it declares the server down.
    context.expect_io_continues_after(2);
    Ok(())
}

fn client_in_minority(context: &mut ScenarioContext<'_, '_>) -> Result<(), ClusterError> {
    let old = context.leader()?;
    context.partition_in_two(Side { mdms: 1 << old.index, servers: 0b001, clients: 0b1 })?;
    context
        .expect_eventually("another MDM is the leader", |cluster| cluster.leader().is_ok_and(|leader| leader != old));
    context.hold_for(LONG);
    context.expect_no_io_errors();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_check_has_a_name_of_its_own() {
        for check in SCENARIOS {
            assert_eq!(Scenario::named(check.name).map(|found| found.description), Some(check.description));
        }
        assert!(Scenario::named("raft").is_none());
    }
}
