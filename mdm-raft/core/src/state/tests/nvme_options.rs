//! Tests of hosts' networks and identifiers, and of the host policy.

use pflex_proto::pb::{self, HostIdentifiers};

use super::{
    nvme::{HOST, cluster, nvme},
    testing::world::{World, create_sdc, delete, map, register_sds, unmap},
};
use crate::{
    command::{
        Body, ErrorCode, HOST_OPTIONS_VERSION,
        proto::{self, nvme_command::Action},
    },
    messages,
    state::{limits::MAX_HOST_NETWORKS, model::NvmeHost},
};

fn texts(networks: &[&str]) -> Vec<String> {
    networks.iter().map(ToString::to_string).collect()
}

fn policy(networks: &[&str]) -> Body {
    nvme(Action::SetHostPolicy(proto::SetHostPolicy { networks: texts(networks) }))
}

fn limit(name: &str, networks: &[&str]) -> Body {
    nvme(Action::SetHostNetworks(proto::SetHostNetworks { name: name.into(), networks: texts(networks) }))
}

fn create(change: impl FnOnce(&mut proto::CreateHost)) -> Body {
    let mut create = proto::CreateHost { name: "n".into(), nqn: "nqn.n".into(), ..Default::default() };
    change(&mut create);
    nvme(Action::CreateHost(create))
}

fn by_policy(name: &str, nqn: &str) -> Body {
    create(|it| (it.name, it.nqn, it.by_policy) = (name.into(), nqn.into(), true))
}

fn host(world: &World, name: &str) -> NvmeHost {
    world.reloaded().sdc_by_name(name).unwrap().nvme_host.clone().unwrap()
}

#[test]
fn only_commands_with_options_need_the_new_version() {
    assert_eq!(create(|_| ()).since(), 9);
    let options =
        [create(|it| it.identifiers = 1), create(|it| it.networks = texts(&["::1"])), by_policy("n", "nqn.n")];
    for body in options.into_iter().chain([policy(&[]), limit("n", &[])]) {
        assert_eq!(body.since(), HOST_OPTIONS_VERSION, "{body:?}");
    }
}

#[test]
fn a_host_keeps_the_networks_that_the_policy_had() {
    let mut world = cluster();
    let differing = |world: &World| world.state.nvme().hosts_differing_from_policy().count();
    assert_eq!(world.refused(by_policy("n", "nqn.n")), ErrorCode::Precondition);
    world.ok(policy(&["2001:DB8::/32", "192.0.2.7", "192.0.2.7/32"]));
    assert_eq!(world.reloaded().nvme().host_policy(), ["192.0.2.7/32", "2001:db8::/32"]);
    world.ok(create(|it| (it.by_policy, it.networks) = (true, texts(&["0.0.0.0/0"]))));
    let created = host(&world, "n");
    assert_eq!((created.identifiers(), created.requires_authentication), (HostIdentifiers::Powerflex, false));
    assert_eq!((&created.networks[..], differing(&world)), (world.state.nvme().host_policy(), 0));
    for networks in [&["192.0.2.7"][..], &[]] {
        world.ok(policy(networks));
        assert_eq!((host(&world, "n"), differing(&world)), (created.clone(), 1));
    }
    assert_eq!(world.refused(by_policy("m", "nqn.m")), ErrorCode::Precondition);
}

#[test]
fn the_policy_numbers_a_taken_name_but_never_takes_over_an_nqn() {
    let mut world = cluster();
    let longest = "x".repeat(63);
    for body in [policy(&["::1"]), by_policy("a", "nqn.1"), by_policy("a", "nqn.2"), create_sdc(&longest)] {
        world.ok(body);
    }
    world.ok(by_policy(&longest, "nqn.3"));
    let names = ["a-2", "a-3", &format!("{}-2", &longest[2..])].map(|name| host(&world, name).nqn);
    assert_eq!(names, ["nqn.1", "nqn.2", "nqn.3"]);
    assert_eq!(world.refused(by_policy("h", "nqn.h")), ErrorCode::Precondition);
}

#[test]
fn invalid_options_are_refused() {
    let mut world = cluster();
    for wrong in [&[""][..], &["::1", "192.0.2.7/24"], &["::1"; MAX_HOST_NETWORKS + 1]] {
        for body in [policy(wrong), limit("h", wrong), create(|it| it.networks = texts(wrong))] {
            assert_eq!(world.refused(body), ErrorCode::Invalid, "{wrong:?}");
        }
    }
    assert_eq!(world.refused(create(|it| it.identifiers = 2)), ErrorCode::Invalid);
    assert_eq!(world.refused(limit("a", &["::1"])), ErrorCode::NotFound);
}

#[test]
fn a_host_with_powerflex_identifiers_always_has_secrets_or_networks() {
    let mut world = cluster();
    let no_secrets = || nvme(Action::SetHostKeys(proto::SetHostKeys { name: "n".into(), keys: None }));
    assert_eq!(world.refused(create(|it| it.identifiers = 1)), ErrorCode::Invalid);
    world.ok(create(|it| (it.identifiers, it.keys) = (1, Some(Default::default()))));
    assert_eq!(world.refused(no_secrets()), ErrorCode::Invalid);
    world.ok(limit("n", &["::1"]));
    world.ok(no_secrets());
    assert_eq!(world.refused(limit("n", &[])), ErrorCode::Invalid);
}

#[test]
fn networks_are_not_changed_while_a_catalog_would_lose_them() {
    let mut world = cluster();
    let Body::RegisterComponent(register) = register_sds(1, 9, 2) else { unreachable!() };
    world.ok(Body::RegisterComponent(proto::RegisterComponent { version: "0.4.0".into(), ..register }));
    assert_eq!(world.refused(limit("h", &["::1"])), ErrorCode::Precondition);
    world.ok(register_sds(1, 10, 3));
    world.ok(limit("h", &["::1"]));
}

#[test]
fn a_host_that_is_created_again_does_not_reuse_nsids() {
    let mut world = cluster();
    world.ok(policy(&["::1"]));
    for expected in 1..=3 {
        for body in [by_policy("n", "nqn.n"), map("v", "n")] {
            world.ok(body);
        }
        assert_eq!(host(&world, "n").namespaces, [(expected, 1)].into());
        for body in [unmap("v", "n"), delete(proto::Object::Sdc, "n")] {
            world.ok(body);
        }
    }
}

#[test]
fn a_catalog_never_lifts_a_limit_that_it_does_not_know_to_be_lifted() {
    // The restored networks, those of the catalog (none from release 0.4.0), whether it is in time, and the result.
    let one = &["::1/128"][..];
    let other = &["::2/128"][..];
    let any = &[][..];
    for (restored, listed, recovering, expected) in [
        (any, Some(one), true, one),
        (any, Some(one), false, one),
        (one, Some(other), true, other),
        (one, Some(other), false, one),
        (one, Some(any), true, any),
        (one, Some(any), false, one),
        (one, None, true, one),
    ] {
        let mut world = cluster();
        world.ok(Body::AdoptFormat(proto::AdoptFormat {}));
        world.state.nvme_mut().update_host(HOST, |host| host.networks = texts(restored));
        let host = listed.map(|it| pb::HostRecord { networks: texts(it), ..Default::default() });
        world.state.nvme_mut().adopt_host(&pb::Sdc { id: HOST.get(), host, ..Default::default() }, recovering).unwrap();
        let host = world.state.nvme().host(HOST).unwrap();
        assert_eq!(host.networks, expected, "{restored:?} {listed:?} {recovering}");
        assert!(host.requires_authentication);
    }
}

#[test]
fn a_catalog_brings_back_a_newer_host_and_its_need_for_secrets() {
    let mut lost = cluster();
    lost.ok(create(|it| (it.identifiers, it.networks, it.keys) = (1, texts(&["::1"]), Some(Default::default()))));
    let listed = messages::sdc(lost.state.sdc_by_name("n").unwrap());
    let mut world = cluster();
    world.ok(create_sdc("n"));
    let plain = listed.host.clone().map(|it| pb::HostRecord { identifiers: 0, networks: Vec::new(), ..it });
    world.state.nvme_mut().adopt_host(&pb::Sdc { host: plain, ..listed.clone() }, true).unwrap();
    assert_eq!(world.state.nvme().all_hosts().count(), 1, "an MDM of release 0.4.0 must get the same rows");
    world.state.nvme_mut().adopt_host(&listed, true).unwrap();
    assert!(world.state.has_attributes(), "a downgrade would lift the limit");
    let adopted = world.state.sdc_by_name("n").unwrap().nvme_host.clone().unwrap();
    assert!(adopted.claims > 0, "its earlier writes have ids");
    assert_eq!(NvmeHost { claims: 0, ..adopted }, host(&lost, "n"));
}
