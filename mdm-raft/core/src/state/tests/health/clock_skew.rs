//! Tests of wall clock skew warnings.

use crate::{
    command::{Body, proto},
    state::{
        model::{Severity, Status},
        tests::{
            health,
            testing::world::{World, create_sdc, register_sdc},
        },
    },
};

fn skew_report(verdicts: &[(proto::Kind, u32, i64)]) -> Body {
    let verdict = |(kind, id, ahead_ms): &(proto::Kind, u32, i64)| proto::ClockVerdict {
        kind: (*kind).into(),
        id: *id,
        ahead_ms: *ahead_ms,
    };
    Body::JudgeClock(proto::JudgeClock { verdicts: verdicts.iter().map(verdict).collect() })
}

fn recorded_events(world: &World) -> Vec<(Severity, String)> {
    let events = world.state.events.values().filter(|event| event.kind == "component.clock");
    events.map(|event| (event.severity, format!("{} {}", event.object, event.what))).collect()
}

#[test]
fn clock_skew_is_reported_and_survives_status_changes_until_corrected() {
    let mut world = World::with_sds(2);
    world.ok(create_sdc("c"));
    world.ok(register_sdc("c", 1));
    world.ok(skew_report(&[(proto::Kind::Sdc, 1, -12_340), (proto::Kind::Sdc, 9, 5_000)]));
    let words = "its clock is 12.3 s behind the leader's; IO is not affected, but its log timestamps are off; check \
                 NTP on its host";
    assert_eq!(
        recorded_events(&world),
        [(Severity::Warning, format!("sdc c {words}"))],
        "an unknown component is skipped"
    );
    world.ok(skew_report(&[(proto::Kind::Sdc, 1, -12_340)]));
    assert_eq!(recorded_events(&world).len(), 1, "a repeated report creates no event");

    world.ok(health::set(vec![health::entry(proto::Kind::Sdc, 1, proto::Status::Stale)]));
    assert_eq!(recorded_events(&world).len(), 1);
    let off: Vec<_> = world.state.skewed_clocks().map(|(component, ahead)| (component.id, ahead)).collect();
    assert_eq!(off, [(1, -12_340)]);
    assert_eq!(world.reloaded(), world.state);

    world.ok(skew_report(&[(proto::Kind::Sdc, 1, 0), (proto::Kind::Sds, 1, 70_000), (proto::Kind::Sds, 2, 70_000)]));
    assert_eq!(world.state.skewed_clocks().count(), 2);
    let last = recorded_events(&world).pop().unwrap();
    assert_eq!(last.0, Severity::Warning);
    assert!(last.1.contains("sdc c its clock agrees") && last.1.contains("sds s2 its clock is 70 s ahead"), "{last:?}");
    let component = crate::state::model::Component { kind: crate::state::model::Kind::Sds, id: 1 };
    assert_eq!(
        world.state.health_of(component).unwrap().status,
        Status::Active,
        "clock skew does not affect the status"
    );
}
