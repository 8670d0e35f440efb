//! Named network partition scenarios, each with the behaviour that the product must show while real clients read and
//! write. [`scene`] provides the steps and assertions that they are written in.
//!
//! A scenario breaks links, waits for the expected state, heals the network, and waits until the cluster is healthy.
//! The clients' history is checked with the rest of the run.

mod scene;

use std::time::Duration;

use crate::{
    cluster::{ClusterError, Process, Role, port},
    nemesis::{Cut, Peers, Side, Way},
    network::Fate,
};
pub use scene::{Outcome, Scene};

/// One network partition scenario.
#[derive(Clone, Copy, Debug)]
pub struct Check {
    /// The name on the command line.
    pub name: &'static str,
    /// A description of the fault and the expected behaviour.
    pub promise: &'static str,
    run: fn(&mut Scene<'_, '_>) -> Result<(), ClusterError>,
}

/// Longer than the heartbeat timeout (3 s) plus a new leader's grace period, so that every consequence of a broken link
/// has begun by then.
const LONG: Duration = Duration::from_secs(12);
const SHORT: Duration = Duration::from_secs(6);

/// All scenarios, in the order in which they run.
pub const CHECKS: [Check; 9] = [
    Check {
        name: "raft-links",
        promise: "the leader loses only its Raft links: a new leader is elected, no server goes down, and IO continues",
        run: |scene| raft_links(scene, Fate::Dropped),
    },
    Check {
        name: "raft-rejected",
        promise: "a firewall rejects the leader's Raft links: the same",
        run: |scene| raft_links(scene, Fate::Refused),
    },
    Check { name: "one-way", promise: "one server receives nothing from another: IO continues", run: one_way },
    Check {
        name: "one-way-machines",
        promise: "a machine with an MDM and a server receives nothing from the leader's machine, which also has a \
             server: IO continues",
        run: one_way_machines,
    },
    Check {
        name: "data-rejected",
        promise: "a firewall rejects the data port between two servers: no server is declared down, and IO continues",
        run: data_rejected,
    },
    Check {
        name: "client-reaches-one",
        promise: "a client reaches one server of three: IO continues where that server has a replica, and status names \
             the client",
        run: client_reaches_one,
    },
    Check {
        name: "server-without-mdms",
        promise: "a server is partitioned from the MDMs only: it is declared down, and IO continues",
        run: server_without_mdms,
    },
    Check {
        name: "minority",
        promise: "the leader and a server are partitioned from the rest: the majority elects a leader and serves IO",
        run: minority,
    },
    Check {
        name: "client-in-minority",
        promise: "a client is partitioned with the leader and a server: its IO stalls without an error, and then resumes",
        run: client_in_minority,
    },
];

impl Check {
    /// Returns the scenario with this name.
    pub fn named(name: &str) -> Option<Self> {
        CHECKS.into_iter().find(|check| check.name == name)
    }
}

fn raft_links(scene: &mut Scene<'_, '_>, fate: Fate) -> Result<(), ClusterError> {
    let old = scene.leader()?;
    scene.cut(&[old], &Cut { port: Some(port::RAFT), fate, ..Cut::from(Peers::Every(Role::Mdm)) })?;
    scene.comes("another MDM is the leader", |cluster| cluster.leader().is_ok_and(|leader| leader != old));
    scene.stays(LONG, "all servers are active", |cluster| cluster.lost_servers().is_ok_and(|lost| lost.is_empty()));
    scene.io_goes_on();
    Ok(())
}

fn one_way(scene: &mut Scene<'_, '_>) -> Result<(), ClusterError> {
    let deaf = scene.server(0);
    scene.cut(&[deaf], &Cut { way: Way::In, ..Cut::from(Peers::One(scene.server(1))) })?;
    scene.lasts(SHORT);
    scene.io_goes_on();
    Ok(())
}

fn one_way_machines(scene: &mut Scene<'_, '_>) -> Result<(), ClusterError> {
    let heard = scene.leader()?.index;
    let deaf = (heard + 1) % 3;
    let cut = Cut { way: Way::In, ..Cut::from(Peers::Machine(heard)) };
    scene.cut(&[Process { role: Role::Mdm, index: deaf }, scene.server(deaf)], &cut)?;
    scene.lasts(LONG);
    scene.io_goes_on();
    Ok(())
}

fn data_rejected(scene: &mut Scene<'_, '_>) -> Result<(), ClusterError> {
    let (one, other) = (scene.server(1), scene.server(2));
    scene.cut(&[one], &Cut { port: Some(port::DATA), fate: Fate::Refused, ..Cut::from(Peers::One(other)) })?;
    scene.stays(SHORT, "all servers are active", |cluster| cluster.lost_servers().is_ok_and(|lost| lost.is_empty()));
    scene.io_goes_on();
    Ok(())
}

fn client_reaches_one(scene: &mut Scene<'_, '_>) -> Result<(), ClusterError> {
    let (client, reached) = (scene.client(), scene.server(2));
    let held = scene.blocks_of(reached)?;
    scene.cut(&[client], &Cut::from(Peers::AllBut(reached)))?;
    scene.comes("status names the client", |cluster| {
        cluster.health().is_err_and(|complaint| complaint.to_string().contains(&client.to_string()))
    });
    // Use a separate reader: all clients may by now be stuck on blocks that are unreachable.
    scene.reads(&held);
    Ok(())
}

fn server_without_mdms(scene: &mut Scene<'_, '_>) -> Result<(), ClusterError> {
    let server = scene.server(0);
    scene.cut(&[server], &Cut::from(Peers::Every(Role::Mdm)))?;
    scene.comes("the server is down", |cluster| cluster.lost_servers().is_ok_and(|lost| lost == [server.to_string()]));
    scene.lasts(SHORT);
    scene.io_goes_on();
    Ok(())
}

fn minority(scene: &mut Scene<'_, '_>) -> Result<(), ClusterError> {
    let old = scene.leader()?;
    let side = Side { mdms: 1 << old.index, servers: 0b010, clients: 0 };
    scene.cut_in_two(side)?;
    scene.comes("another MDM is the leader", |cluster| cluster.leader().is_ok_and(|leader| leader != old));
    scene.comes("the server is down", |cluster| cluster.lost_servers().is_ok_and(|lost| lost == ["sds2"]));
    scene.lasts(SHORT);
    // Two stalls: the leader election, then the new leader's grace period before it declares the server down.
    scene.io_goes_on_after(2);
    Ok(())
}

fn client_in_minority(scene: &mut Scene<'_, '_>) -> Result<(), ClusterError> {
    let old = scene.leader()?;
    scene.cut_in_two(Side { mdms: 1 << old.index, servers: 0b001, clients: 0b1 })?;
    scene.comes("another MDM is the leader", |cluster| cluster.leader().is_ok_and(|leader| leader != old));
    scene.lasts(LONG);
    scene.no_io_fails();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_check_has_a_name_of_its_own() {
        for check in CHECKS {
            assert_eq!(Check::named(check.name).map(|found| found.promise), Some(check.promise));
        }
        assert!(Check::named("raft").is_none());
    }
}
