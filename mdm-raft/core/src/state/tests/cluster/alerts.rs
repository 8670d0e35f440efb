//! What the consoles share about alerts.

use pflex_proto::pb::{AlertChanges, AlertChannel, AlertMark};

use crate::{
    command::{ALERT_AUTHOR_VERSION, Body, NODES_VERSION},
    state::tests::World,
};

fn webhook(url: &str) -> Vec<AlertChannel> {
    vec![AlertChannel { name: "webhook".into(), settings: url.into(), format: String::new() }]
}

#[test]
fn an_offer_never_replaces_a_channel_and_its_settings_are_not_printed() {
    let mut world = World::new();
    let mut after = |set, offered| {
        let body = Body::ChangeAlerts(AlertChanges { set, offered, ..AlertChanges::default() });
        assert!(body.since() == NODES_VERSION && !format!("{body:?}").contains("https"));
        world.ok(body);
        world.state.alerts().shared().unwrap().channels.clone()
    };
    assert_eq!(after(Vec::new(), webhook("https://a")), webhook("https://a"));
    assert_eq!(after(Vec::new(), webhook("https://b")), webhook("https://a"));
    assert_eq!(after(webhook(""), webhook("https://b")), webhook(""));
    assert_eq!(after(Vec::new(), webhook("https://b")), webhook(""), "a disabled channel stays so");
}

#[test]
fn the_event_names_who_changed_a_channel() {
    let mut world = World::new();
    let who = "key robot of alice".to_owned();
    let body = Body::ChangeAlerts(AlertChanges { set: webhook("https://a"), who, ..AlertChanges::default() });
    assert_eq!(body.since(), ALERT_AUTHOR_VERSION);
    world.ok(body);
    let event = world.state.events_after(Default::default()).next_back().unwrap();
    assert_eq!((event.kind.as_str(), event.who.as_str()), ("alert.channel", "key robot of alice"));
}

#[test]
fn marks_are_bounded() {
    let mut world = World::new();
    let marks = |count| (0..count).map(|n: u32| AlertMark { object: n.to_string(), ..AlertMark::default() }).collect();
    let change = |put, removed| Body::ChangeAlerts(AlertChanges { put, removed, ..AlertChanges::default() });
    world.ok(change(marks(8_192), Vec::new()));
    world.refused(change(marks(8_193), Vec::new()));
    world.ok(change(marks(8_193), marks(2)));
    assert_eq!(world.state.alerts().shared().unwrap().marks.len(), 8_191);
}
