//! Tests of the rows of nodes, of their chores, and of the upgrade.

mod interleavings;
mod site;

use pflex_proto::{ids::ProcessId, pb::InstalledProgram};

use self::site::{NEW, OLD, Site};
use super::{
    recovery::{
        catalogs::{returns, without_backup},
        restored,
    },
    testing::world::{create_sdc, host, map},
};
use crate::{
    command::{Body, proto},
    health::{Code, Severity},
    quorum::{MemberState, Quorum},
    state::model::{ChoreKind, Kind, UpgradeState},
};

fn finding(site: &Site, code: Code) -> Option<String> {
    site.findings().iter().find(|finding| finding.code == code).map(|finding| finding.text())
}

fn layout(site: &Site) -> Vec<String> {
    let nodes = site.world.state.nodes().all(&site.quorum());
    let names = nodes.iter().map(|node| Vec::from_iter(node.daemons.iter().map(|it| it.name.as_str())).join(" "));
    names.collect()
}

/// Adds the client `cN` to machine N.
fn add_client(site: &mut Site, number: u8, program: Option<InstalledProgram>) {
    let name = format!("c{number}");
    site.world.ok(create_sdc(&name));
    site.world.ok(Body::RegisterComponent(proto::RegisterComponent {
        kind: proto::Kind::Sdc.into(),
        name,
        process_id: vec![200 + number; 16],
        addresses: Some(proto::Addresses { control: format!("10.0.0.{number}:8004"), ..Default::default() }),
        version: OLD.into(),
        host: Some(host(number)),
        ..Default::default()
    }));
    site.clients.insert(ProcessId::from_bytes([200 + number; 16]), program);
    site.pass(1);
}

#[test]
fn a_node_keeps_its_id_and_its_turn_through_a_new_address_or_host_name() {
    let mut site = Site::new(4);
    add_client(&mut site, 2, None);
    let id = site.node("s2").unwrap().id.unwrap();
    site.run("node maintenance enter s2").unwrap();
    for (address, host_name) in [("10.0.0.22", "host2"), ("10.0.0.22", "renamed")] {
        site.power(2, false);
        site.pass(2);
        site.machine(2).address = address.into();
        site.machine(2).host_name = host_name.into();
        site.power(2, true);
        site.pass(2);
        let node = site.node(&id.to_hex()).unwrap();
        assert_eq!((node.address.as_str(), node.chore_kind()), (address, Some(ChoreKind::Turn)));
        // The client has not registered again, so in the end nothing ties it to the node.
        assert_eq!(node.daemons.len(), if host_name == "host2" { 3 } else { 2 });
    }
}

#[test]
fn a_new_machine_at_the_address_of_a_dead_one_is_another_node_and_outlives_its_removal() {
    let mut site = Site::new(4);
    site.power(2, false);
    site.pass(2);
    site.add(5);
    site.machine(5).address = "10.0.0.2".into();
    site.pass(2);
    assert_eq!(layout(&site), ["s1 mdm1", "s2 mdm2", "s5 mdm5", "s3 mdm3", "s4 mdm4"]);
    site.run("node remove s2").unwrap();
    site.pass(40);
    assert_eq!(layout(&site), ["s1 mdm1", "s5 mdm5", "s3 mdm3", "s4 mdm4"]);
}

#[test]
fn a_repeated_removal_spares_a_newcomer_with_the_address_and_the_host_name_of_the_node() {
    let mut site = Site::new(4);
    site.power(2, false);
    site.pass(2);
    site.run("node remove s2").unwrap();
    site.add(5);
    site.machine(5).address = "10.0.0.2".into();
    site.machine(5).host_name = "host2".into();
    site.tick(false);
    assert_eq!(layout(&site)[1], "s2 s5 mdm2 mdm5");
    site.run("node remove 10.0.0.2").unwrap();
    site.pass(40);
    assert_eq!(layout(&site), ["s1 mdm1", "s5 mdm5", "s3 mdm3", "s4 mdm4"]);
    assert!(site.world.state.all_devices().all(|device| device.draining.is_none()));
}

#[test]
fn ids_return_from_the_disks_and_a_backup_brings_back_no_chore() {
    let mut site = Site::new(4);
    site.run("node remove s4").unwrap();
    let lost = &site.world;
    for mut world in [restored(&lost.state.dump()), without_backup(lost)] {
        returns(&mut world, [1], &lost.state);
        assert_eq!(world.state.nodes().with_chores().count(), 0);
        let node = world.state.nodes().named(&Quorum::sample(&[MemberState::Up], &[]), "s1").remove(0);
        assert!(node.id.is_some() && node.id == site.node("s1").unwrap().id);
    }
}

#[test]
fn a_turn_lasts_until_the_replicas_are_in_sync_but_not_for_a_node_that_stays_down() {
    let mut site = Site::new(4);
    for comes_back in [true, false] {
        site.run("node maintenance enter s2").unwrap();
        site.power(2, false);
        site.pass(2);
        site.power(2, comes_back);
        site.tick(false);
        site.run("node maintenance exit s2").unwrap();
        site.tick(false);
        assert_eq!(site.node("s2").unwrap().is_in_maintenance, comes_back);
        assert_eq!(finding(&site, Code::NodeChore).is_some_and(|it| it.contains("resyncing")), comes_back);
        site.pass(2);
        assert!(!site.node("s2").unwrap().is_in_maintenance);
    }
}

#[test]
fn a_node_that_dies_in_its_turn_is_reported_and_removed_without_the_rebuild_delay() {
    let mut site = Site::new(4);
    site.run("node maintenance enter s2").unwrap();
    assert!(site.run("node remove s2").unwrap_err().contains("it is in maintenance"));
    site.power(2, false);
    site.pass(2);
    assert_eq!(finding(&site, Code::MaintenanceOverdue), None);
    site.world.now += 3_600_000;
    assert!(finding(&site, Code::MaintenanceOverdue).unwrap().contains("`pflex node remove s2`"));
    site.run("node remove s2").unwrap();
    assert!(finding(&site, Code::NodeChore).unwrap().contains("replicas left"));
    for _ in 0..40 {
        if site.world.state.sds_by_name("s2").is_some() {
            site.tick(true);
        }
    }
    let findings = site.findings();
    assert!(findings.iter().any(|it| it.code == Code::MdmDown && it.is_planned), "the rest raises an alert of its own");
    site.pass(40);
    assert_eq!(layout(&site), ["s1 mdm1", "s3 mdm3", "s4 mdm4"]);
    assert!(site.findings().iter().all(|finding| finding.severity == Severity::Info));
}

#[test]
fn a_removal_is_refused_for_a_mapped_volume_and_can_be_cancelled() {
    let mut site = Site::new(4);
    add_client(&mut site, 3, None);
    site.world.ok(map("v", "c3"));
    assert!(site.run("node remove s3").unwrap_err().contains("volume v is mapped to it"));

    site.run("node remove s2").unwrap();
    assert!(site.run("node maintenance enter s2").unwrap_err().contains("--cancel"));
    site.world.ok(Body::Drain(proto::Drain { sds: "s2".into(), cancel: true, ..Default::default() }));
    assert!(finding(&site, Code::ChoreStuck).unwrap().contains("is not draining; run `pflex node remove s2` again"));
    site.run("node remove s2").unwrap();
    site.run("node remove s2 --cancel").unwrap();
    site.pass(10);
    assert!(site.node("s2").unwrap().chore.is_none() && site.world.state.all_devices().all(|it| it.draining.is_none()));
}

#[test]
fn the_costs_of_a_chore_count_the_other_turns() {
    let mut site = Site::new(5);
    let costs = |site: &Site| site.world.state.nodes().costs_of_turn(&site.quorum(), &site.node("s1").unwrap());
    assert_eq!(costs(&site), ["the quorum survives 1 further failure", "pool p survives 1 further failure"]);
    site.run("node maintenance enter s2").unwrap();
    assert_eq!(costs(&site)[0], "the quorum survives no further failure");

    let site = Site::new(4);
    let costs = site.world.state.nodes().costs_of_removal(&site.quorum(), &site.node("s1").unwrap());
    assert_eq!(costs, ["pool p has no spare server or fault set to rebuild on"]);
}

#[test]
fn an_upgrade_restarts_nothing_until_the_release_is_installed_everywhere_and_spares_connected_clients() {
    let mut site = Site::new(3);
    let busy = InstalledProgram { is_replaced: true, version: NEW.into(), has_connections: true, ..Default::default() };
    add_client(&mut site, 1, Some(busy));
    add_client(&mut site, 2, None);
    site.machine(1).installed = NEW;
    site.machine(2).installed = NEW;
    let upgrade = |site: &mut Site, command| {
        site.run(command).unwrap();
        site.pass(40);
        site.world.state.nodes().upgrade().unwrap().clone()
    };
    assert_eq!(upgrade(&mut site, "cluster upgrade").restarts, 0);
    assert!(finding(&site, Code::UpgradeStopped).unwrap().contains("server s3 on node s3 would run 0.7.0"));

    site.machine(3).installed = NEW;
    let finished = upgrade(&mut site, "cluster upgrade");
    assert_eq!((finished.state(), finished.restarts), (UpgradeState::Finished, 6));
    let left_out = Vec::from_iter(finished.left_out.iter().map(|line| line.split(':').next().unwrap()));
    assert_eq!(left_out, ["client c1", "client c2"]);
    assert!(
        site.machines.values().all(|it| it.daemons[&Kind::Sds].release == NEW && it.daemons[&Kind::Mdm].release == NEW)
    );

    // This client never comes back.
    upgrade(&mut site, "cluster upgrade --clients");
    assert!(site.world.state.nodes().is_to_restart(ProcessId::from_bytes([201; 16])));
    assert!(site.run("node maintenance enter s2").unwrap_err().contains("the upgrade is restarting a daemon"));
    site.world.now += 300_000;
    site.pass(3);
    assert!(finding(&site, Code::UpgradeStopped).unwrap().contains("client c1 is not back"));
    assert_eq!(site.world.state.nodes().with_chores().count(), 0);
}
