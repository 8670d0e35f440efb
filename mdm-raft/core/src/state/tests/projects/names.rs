//! A project gets the warnings about its own objects, and no name of another's.

use super::*;
use crate::state::tests::{
    snapshot::{lifecycle::delete_volume, schedule_commands::set_policy},
    testing::world::unmap,
};

fn schedule_failure(schedule: &str) -> Body {
    let kind = proto::record_event::Kind::ScheduleFailure.into();
    Body::RecordEvent(proto::RecordEvent {
        kind,
        object: format!("schedule {schedule}"),
        what: "full".into(),
        who: None,
    })
}

fn clients_are(statuses: &[(u32, proto::Status)]) -> Body {
    let entry = |(id, status): &(u32, proto::Status)| proto::SetComponentStatus {
        kind: proto::Kind::Sdc.into(),
        id: *id,
        status: (*status).into(),
        why: "heartbeats".into(),
    };
    Body::SetStatuses(proto::SetStatuses { entries: statuses.iter().map(entry).collect() })
}

#[test]
fn a_project_gets_the_warnings_about_its_schedule_and_its_client() {
    let mut world = cluster(&Default::default());
    world.ok_in("shop", set_policy("often", 1, &[2]));
    world.ok_in("shop", create_sdc("app"));
    world.ok(register_sdc("app", 1));
    for body in [schedule_failure("often"), clients_are(&[(2, proto::Status::Down)])] {
        world.ok(body);
        let event = world.last_event();
        assert_eq!((event.project.as_str(), event.severity), ("shop", Severity::Warning), "{event:?}");
    }
}

#[test]
fn no_refusal_and_no_event_names_the_snapshot_or_the_client_of_another_project() {
    let mut world = cluster(&Default::default());
    world.ok_in("bank", create_volume("db", GIB));
    world.cut_in("bank", begin(&[("db", "before-merger")]));
    world.ok_in("bank", delete_volume("db"));
    world.ok_in("bank", create_sdc("payroll-host"));
    world.ok_in("shop", create_volume("logs", GIB));
    world.ok(map("logs", "payroll-host"));
    let mapped = world.last_event().clone();

    let taken = world.refusal_in("shop", create_volume("db", GIB));
    assert!(taken.code() == ErrorCode::AlreadyExists && !taken.what.contains("merger"), "{taken}");
    assert!(world.refusal_in("bank", create_volume("db", GIB)).what.contains("db@before-merger"));
    let in_use = world.refusal_in("shop", delete(proto::Object::Volume, "logs"));
    assert_eq!(in_use.what, "it is mapped to client id:2; unmap it first");
    assert!(world.refusal_in("", delete_volume("logs")).what.contains("payroll-host"));
    assert_eq!((mapped.project.as_str(), mapped.what.as_str()), ("shop", "mapped to client id:2, read-write"));
    world.ok(unmap("logs", "payroll-host"));
    assert_eq!(world.last_event().what, "unmapped from client id:2");
}

#[test]
fn of_an_event_about_the_clients_of_several_projects_each_sees_its_own() {
    let mut world = cluster(&Default::default());
    for (process, project) in (1..).zip(PROJECTS) {
        world.ok_in(project, create_sdc(project));
        world.ok(register_sdc(project, process));
    }
    world.ok(clients_are(&[(2, proto::Status::Down)]));
    let revisions = (world.state.revision(), u64::MAX.into());
    world.ok(clients_are(&[(2, proto::Status::Active), (3, proto::Status::Down)]));
    let state = world.reloaded();
    let seen = |project, least, object| {
        let events = state.find_events_of(project, revisions, least, object);
        Vec::from_iter(events.map(|event| format!("{} {}", event.object, event.what)))
    };
    assert_eq!(seen("shop", Severity::Warning, None), ["sdc shop is down: heartbeats"]);
    assert_eq!(seen("bank", Severity::Info, None), ["sdc bank is active: heartbeats"]);
    assert!(
        seen("bank", Severity::Warning, None).is_empty() && seen("bank", Severity::Info, Some("sdc shop")).is_empty()
    );
}

#[test]
fn refusals_and_events_are_those_of_release_0_6_0_while_it_may_be_a_member() {
    let mut world = upgrading(&Default::default());
    world.ok_in("bank", create_sdc("payroll-host"));
    world.ok_in("shop", create_volume("logs", GIB));
    world.ok(map("logs", "payroll-host"));
    assert_eq!(world.last_event().what, "mapped to client payroll-host, read-write");
    assert_eq!(
        world.refusal_in("shop", delete_volume("logs")).what,
        "it is mapped to client payroll-host; unmap it first"
    );
    world.ok_in("shop", set_policy("often", 1, &[2]));
    world.ok(schedule_failure("often"));
    assert_eq!(world.last_event().project, "");
}
