//! Tests of NVMe hosts, gateways and claims.

use pflex_proto::{ids::SdcId, nvme::MAX_NSID, pb};
use rand::RngExt as _;
use rand_chacha::ChaCha8Rng;

use super::testing::world::{GIB, World, create_sdc, create_volume, delete, map, register_sdc, unmap};
use crate::command::{
    Body, ErrorCode,
    proto::{self, nvme_command::Action},
};

pub(super) const HOST: SdcId = SdcId(3);

pub(super) fn nvme(action: Action) -> Body {
    Body::Nvme(proto::NvmeCommand { action: Some(action) })
}

fn enable(client: &str, address: &str) -> Body {
    nvme(Action::EnableGateway(proto::EnableGateway {
        client: client.into(),
        address: address.into(),
        discovery_port: 0,
    }))
}

fn claim(gateway_id: u32, process: u8) -> Body {
    nvme(claim_of(HOST.get(), gateway_id, process, true))
}

fn claim_of(host_id: u32, gateway_id: u32, process: u8, reports_disconnects: bool) -> Action {
    Action::ClaimHost(proto::ClaimHost { gateway_id, host_id, process_id: vec![process; 16], reports_disconnects })
}

fn issue(process: u8) -> Body {
    let process_id = vec![process; 16];
    Body::IssueTokens(proto::IssueTokens { sdc_id: HOST.get(), process_id, volume_ids: vec![1], plans: Vec::new() })
}

/// Uses the clients of the other random commands, so that those map to hosts, rename them and remove gateways.
pub(super) fn random_command(rng: &mut ChaCha8Rng) -> Body {
    let name = format!("c{}", rng.random_range(1..=3));
    let keys = rng.random_bool(0.5).then(proto::HostKeys::default);
    let gateway_id = rng.random_range(1..=3);
    let host_id = rng.random_range(1..=3);
    let process = rng.random_range(1..=2);
    let networks = (1..gateway_id).map(|last| format!("192.0.2.{last}")).collect();
    nvme(match rng.random_range(0..10) {
        0 | 1 => Action::CreateHost(proto::CreateHost {
            name,
            nqn: format!("nqn.{host_id}"),
            keys,
            by_policy: process == 1,
            ..Default::default()
        }),
        6 if process == 1 => Action::SetHostPolicy(proto::SetHostPolicy { networks }),
        6 => Action::SetHostNetworks(proto::SetHostNetworks { name, networks }),
        2 => Action::SetHostKeys(proto::SetHostKeys { name, keys }),
        3 | 4 => return enable(&name, &format!("192.0.2.{gateway_id}")),
        5 => Action::DisableGateway(name),
        _ => claim_of(host_id, gateway_id, process, process == 1),
    })
}

/// The gateways `a` and `b`, and the host `h` with the volume `v`.
pub(super) fn cluster() -> World {
    let mut world = World::with_sds(2);
    let keys = Some(proto::HostKeys::default());
    let host = nvme(Action::CreateHost(proto::CreateHost {
        name: "h".into(),
        nqn: "nqn.h".into(),
        keys,
        ..Default::default()
    }));
    for body in [create_sdc("a"), create_sdc("b"), enable("a", "192.0.2.1"), enable("b", "[2001:db8::2]:4421"), host] {
        world.ok(body);
    }
    world.ok(create_volume("v", GIB));
    world.ok(map("v", "h"));
    world
}

#[test]
fn a_claim_revokes_the_tokens_of_the_one_before() {
    let mut world = cluster();
    let fence = |world: &World| {
        (world.state.volume_by_name("v").unwrap().epoch.get(), world.state.nvme().host(HOST).unwrap().claims)
    };
    let (epoch, _) = fence(&world);
    assert_eq!(world.refused(issue(1)), ErrorCode::Stale);
    for body in [claim(1, 1), claim(1, 1), issue(1), claim(2, 2), issue(2)] {
        world.ok(body);
    }
    assert_eq!(fence(&world), (epoch + 2, 2), "a repeated claim counts once");
    assert_eq!(world.refused(issue(1)), ErrorCode::Stale);

    world.ok(nvme(Action::DisableGateway("b".into())));
    assert_eq!(fence(&world), (epoch + 3, 3));
    assert_eq!((world.refused(issue(2)), world.refused(claim(2, 3))), (ErrorCode::Stale, ErrorCode::Precondition));
    assert_eq!(world.refused(register_sdc("h", 4)), ErrorCode::Invalid, "no daemon can take a host's place");
    assert_eq!(world.reloaded().nvme().host(HOST), world.state.nvme().host(HOST));
    assert!(world.reloaded().nvme().host_keys(HOST).is_some());
}

#[test]
fn namespaces_follow_the_mappings_and_secrets_go_with_their_host() {
    let mut world = cluster();
    for body in [create_volume("w", GIB), map("w", "h"), unmap("v", "h"), map("v", "h"), map("v", "h")] {
        world.ok(body);
    }
    assert_eq!(world.state.nvme().host(HOST).unwrap().namespaces, [(2, 2), (3, 1)].into());
    for body in [unmap("v", "h"), unmap("w", "h"), delete(proto::Object::Sdc, "h")] {
        world.ok(body);
    }
    assert!(world.state.nvme().host_keys(HOST).is_none());
}

#[test]
fn a_volume_that_is_mapped_again_gets_its_former_nsid() {
    let mut world = cluster();
    world.ok(Body::AdoptFormat(proto::AdoptFormat {}));
    world.ok(unmap("v", "h"));
    world.state.nvme_mut().update_host(HOST, |host| host.last_namespace = MAX_NSID);
    for body in [create_volume("w", GIB), map("w", "h"), map("v", "h")] {
        world.ok(body);
    }
    assert_eq!(world.state.nvme().host(HOST).unwrap().namespaces, [(1, 1), (2, 2)].into());
}

#[test]
fn a_host_is_known_to_be_connected_only_through_a_gateway_that_reports_disconnects() {
    let mut world = cluster();
    world.ok(Body::AdoptFormat(proto::AdoptFormat {}));
    let set = |claims, is_connected| {
        nvme(Action::SetHostConnected(proto::SetHostConnected { host_id: HOST.get(), claims, is_connected }))
    };
    let from_release_0_4_0 = nvme(claim_of(HOST.get(), 2, 2, false));
    for (step, (body, expected)) in [
        (claim(1, 1), Some(true)),
        (set(1, false), Some(false)),
        (set(1, true), Some(true)),
        (from_release_0_4_0, None),
        (set(1, false), None),
    ]
    .into_iter()
    .enumerate()
    {
        world.ok(body);
        assert_eq!(world.state.nvme().host(HOST).unwrap().is_connected, expected, "step {step}");
    }
}

#[test]
fn nsids_wrap_around_and_skip_those_in_use() {
    let mut world = cluster();
    world.state.nvme_mut().update_host(HOST, |host| host.last_namespace = MAX_NSID - 1);
    for body in [create_volume("w", GIB), map("w", "h"), create_volume("x", GIB), map("x", "h")] {
        world.ok(body);
    }
    assert_eq!(world.state.nvme().host(HOST).unwrap().namespaces, [(1, 1), (MAX_NSID, 2), (2, 3)].into());
}

#[test]
fn the_nsids_of_a_catalog_win_during_a_recovery_but_not_after_it() {
    for (recovering, expected) in [(true, [(1, 2), (8, 1)]), (false, [(1, 1), (2, 2)])] {
        let mut world = cluster();
        world.ok(create_volume("w", GIB));
        world.ok(map("w", "h"));
        let mut catalog = pb::Sdc { id: HOST.get(), ..Default::default() };
        catalog.nvme.get_or_insert_default().last_namespace = 7;
        // Only the first is valid: volume 9 is not mapped, and 0 is no NSID.
        for (id, volume_id) in [(1, 2), (5, 9), (0, 1)] {
            catalog.namespaces.push(pb::NamespaceId { id, volume_id });
        }
        world.state.nvme_mut().adopt_namespaces(&catalog, recovering);
        assert_eq!(world.state.nvme().host(HOST).unwrap().namespaces, expected.into(), "recovering: {recovering}");
    }
}

#[test]
fn a_gateway_needs_an_ip_address_of_its_own() {
    let mut world = cluster();
    for address in ["", "0.0.0.0", "gateway.example.com", "192.0.2.2:0"] {
        assert_eq!(world.refused(enable("b", address)), ErrorCode::Invalid, "{address}");
    }
    assert_eq!(world.refused(enable("b", "192.0.2.1:4421")), ErrorCode::Precondition, "the discovery port is taken");
    world.ok(enable("b", "192.0.2.2"));
    assert_eq!(world.state.nvme().all_gateways().map(|(_, gateway)| gateway.index).collect::<Vec<_>>(), [0, 1]);
}
