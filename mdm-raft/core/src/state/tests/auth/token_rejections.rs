//! Tests of the accounting of rejected IO tokens.

use std::net::Ipv4Addr;

use crate::{
    command::{Body, ErrorCode, proto},
    state::{
        limits::{MAX_REJECTION_SOURCES, REJECTION_SOURCE_RETENTION_MS},
        model::{RejectionCounts, RejectionSource, Severity},
        tests::testing::world::{World, create_sdc},
    },
};

/// Builds a report of `forged` forged IO tokens from 10.0.0.1.
pub(crate) fn rejection_report(sds_id: u32, sdc_id: u32, forged: u64) -> proto::NoteBadTokens {
    proto::NoteBadTokens { sds_id, sources: vec![source(sdc_id, [10, 0, 0, 1], forged)] }
}

fn source(sdc_id: u32, address: [u8; 4], forged: u64) -> proto::BadTokens {
    let address = Ipv4Addr::from(address).to_ipv6_mapped().octets().to_vec();
    proto::BadTokens { sdc_id, address, forged, ..Default::default() }
}

fn recorded_events(world: &World) -> Vec<(Severity, String)> {
    let events = world.state.events.values().filter(|event| event.kind == "token.refused");
    events.map(|event| (event.severity, format!("{} {}", event.object, event.what))).collect()
}

fn forged(world: &World) -> Vec<u64> {
    world.state.bad_tokens.values().map(|row| row.refused.forged).collect()
}

#[test]
fn a_source_gets_one_event_a_minute_across_all_servers() {
    let mut world = World::with_sds(2);
    world.ok(create_sdc("c"));
    world.ok(Body::NoteBadTokens(rejection_report(1, 1, 3)));
    let first = (Severity::Warning, "sdc c from 10.0.0.1, IO tokens were rejected: 3 forged".to_owned());
    assert_eq!(recorded_events(&world), [first]);
    for (after, sds) in [(0, 2), (20_000, 1), (39_999, 2)] {
        world.now += after;
        world.ok(Body::NoteBadTokens(rejection_report(sds, 1, 1)));
        assert_eq!(recorded_events(&world).len(), 1);
    }
    assert_eq!(forged(&world), [6], "rejections are counted without an event");
    world.now += 1;
    world.ok(Body::NoteBadTokens(rejection_report(1, 1, 1)));
    assert_eq!(
        recorded_events(&world)[1].1,
        "sdc c from 10.0.0.1, IO tokens were rejected: 4 forged",
        "the next event includes them"
    );
    assert_eq!(recorded_events(&world).len(), 2);
    assert_eq!(world.state.events.values().next_back().unwrap().who, "sds s1");
    assert_eq!(world.reloaded(), world.state);
}

#[test]
fn benign_rejections_are_no_warning() {
    let mut world = World::with_sds(1);
    let late = proto::BadTokens { expired: 2, revoked: 1, unknown_key: 1, ..source(7, [10, 0, 0, 1], 0) };
    world.ok(Body::NoteBadTokens(proto::NoteBadTokens { sds_id: 1, sources: vec![late] }));
    let words = "sdc #7 from 10.0.0.1, IO tokens were rejected: 1 signed with an unknown key, 2 expired, 1 revoked";
    assert_eq!(recorded_events(&world), [(Severity::Info, words.to_owned())]);
    for accused in [
        RejectionCounts { forged: 1, ..RejectionCounts::default() },
        RejectionCounts { replayed: 1, ..RejectionCounts::default() },
        RejectionCounts { foreign: 1, ..RejectionCounts::default() },
    ] {
        assert!(accused.is_suspicious(), "{accused:?}");
    }
}

#[test]
fn several_sources_of_a_report_are_one_event_and_one_source_named_twice_is_one() {
    let mut world = World::with_sds(1);
    let sources = vec![source(1, [10, 0, 0, 1], 1), source(2, [10, 0, 0, 2], 1), source(1, [10, 0, 0, 1], 1)];
    world.ok(Body::NoteBadTokens(proto::NoteBadTokens { sds_id: 1, sources }));
    assert_eq!(recorded_events(&world).len(), 1);
    let event = world.state.events.values().next_back().unwrap();
    let parts: Vec<_> = event.parts.iter().map(|part| part.what.as_str()).collect();
    let texts =
        ["from 10.0.0.1, IO tokens were rejected: 2 forged", "from 10.0.0.2, IO tokens were rejected: 1 forged"];
    assert_eq!(parts, texts);
}

#[test]
fn forged_client_ids_cannot_overflow_the_table() {
    let mut world = World::with_sds(1);
    let made_up = |from: u32, count: usize| {
        let sources = (from..).take(count).map(|sdc| source(sdc, [10, 0, 0, 1], 1)).collect();
        Body::NoteBadTokens(proto::NoteBadTokens { sds_id: 1, sources })
    };
    world.ok(made_up(1, MAX_REJECTION_SOURCES + 10));
    assert_eq!(world.state.bad_tokens.len(), MAX_REJECTION_SOURCES + 1);
    assert_eq!(world.state.bad_tokens.get(RejectionSource::OTHERS).unwrap().refused.forged, 10);
    world.ok(made_up(1, 1));
    assert_eq!(forged(&world)[1], 2, "a tracked source is not evicted");
    world.now += REJECTION_SOURCE_RETENTION_MS + 1;
    world.ok(made_up(1_000_000, 2));
    assert_eq!(world.state.bad_tokens.len(), 2, "a day later there is room again");
}

#[test]
fn invalid_reports_are_rejected() {
    let mut world = World::with_sds(1);
    assert_eq!(world.refused(Body::NoteBadTokens(rejection_report(9, 1, 1))), ErrorCode::NotFound);
    let mut short = rejection_report(1, 1, 1);
    short.sources[0].address.pop();
    assert_eq!(world.refused(Body::NoteBadTokens(short)), ErrorCode::Invalid);
    assert_eq!(world.state.bad_tokens.len(), 0);
}
