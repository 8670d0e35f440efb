//! Standby volumes that belong to a project.

use pflex_proto::pb::EntityKind;

use super::site::{BLOCK, command, pair};
use crate::{
    command::{
        Body,
        proto::{self, replication_command::Action},
    },
    state::tests::{
        health::content_checks, projects::assign, snapshot::schedule_commands::set_policy,
        testing::world::create_project,
    },
};

#[test]
fn a_standby_is_charged_and_its_failover_joins_only_a_schedule_of_its_project() {
    let [mut primary, mut standby] = pair();
    standby.world.ok(content_checks::begin());
    primary.deliver(&mut standby, 1);
    create_project(Default::default(), &["db"]).into_iter().for_each(|body| drop(standby.world.ok(body)));
    assert_eq!(standby.world.state.projects().usage("shop").bytes, 8 * BLOCK);

    standby.world.ok(set_policy("nightly", 60, &[2]));
    standby.world.ok(assign("shop", EntityKind::Schedule, "nightly"));
    primary.take_point(&standby, 2);
    let mut offer = primary.offer(&standby, 2, None);
    if let Body::Replication(proto::ReplicationCommand { action: Some(Action::Step(step)) }) = &mut offer
        && let Some(proto::worker_step::Step::BeginReceive(begin)) = &mut step.step
    {
        let settings = pflex_proto::pb::VolumeSettings { backup_schedule: "nightly".into(), ..Default::default() };
        begin.volumes.iter_mut().for_each(|volume| volume.settings = Some(settings.clone()));
    }
    standby.world.ok(offer);
    standby.world.ok(standby.commit_command(2));
    standby.world.ok(command(Action::Failover("app".into())));
    assert_eq!(["db", "wal"].map(|name| standby.volume(name).policy.is_some()), [true, false]);
    assert_eq!(standby.world.state.projects().usage("shop").bytes, 8 * BLOCK);
}
