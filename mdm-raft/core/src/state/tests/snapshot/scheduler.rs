//! Tests of the snapshot scheduler with the real state: runs and retention stay correct through changes, outages and
//! leader changes.

use pflex_proto::{ids::LogTime, pb::ProjectChange};

use super::{
    barrier::{abandon, begin, end, take_snapshots},
    lifecycle::{delete_volume, volume},
    schedule_commands::{assign_policy, delete_policy, rename_policy, set_policy},
};
use crate::{
    command::{Body, Command, ErrorCode, SNAPSHOTS_VERSION, compat, proto},
    planner::schedules::{Clocks, RunHistory, Scheduler, next_in_ms, prepare_change, retention},
    state::{
        model::Policy,
        tests::testing::world::{GIB, World, create_project, create_volume, lost, returned},
    },
};

const MINUTE: u64 = 60_000;
/// 2024-03-29T00:00Z, two days before Europe's clocks go forward.
const START_MS: u64 = 1_711_670_400_000;

/// A test cluster with volumes `v` and `w` on snapshot schedule `s`, and an MDM leader.
struct Cluster {
    world: World,
    scheduler: Scheduler,
    /// The test cluster's wall clock minus its log time.
    skew_ms: u64,
    /// Whether the servers complete snapshot barriers.
    barriers_end: bool,
    /// Number of the oldest snapshot barriers that never end.
    stuck_barriers: usize,
    ticks: usize,
}

impl Cluster {
    fn new(every_minutes: u32, keep: &[u32]) -> Self {
        let mut world = World::with_sds(2);
        world.ok(set_policy("s", every_minutes, keep));
        for name in ["v", "w"] {
            world.ok(create_volume(name, GIB));
            world.ok(assign_policy(name, "s"));
        }
        let mut cluster = Self {
            world,
            scheduler: Scheduler::default(),
            skew_ms: START_MS,
            barriers_end: true,
            stuck_barriers: 0,
            ticks: 0,
        };
        cluster.settle();
        cluster
    }

    fn clocks(&self) -> Clocks {
        Clocks { log: LogTime(self.world.now), wall_ms: self.skew_ms + self.world.now }
    }

    fn policy(&self) -> &Policy {
        self.world.state.snapshots().all_policies().next().unwrap()
    }

    /// Runs the leader's snapshot scheduler and barrier driver until neither has work left.
    fn settle(&mut self) {
        for _ in 0..20 {
            let state = &self.world.state;
            let clocks = self.clocks();
            let step = self.scheduler.step(state, state.snapshots().all_policies().next().unwrap(), clocks);
            let finish = |barrier| {
                if retention::barrier_deletes_too_much(state, barrier) {
                    abandon(barrier.id.0)
                } else {
                    end(barrier.id.0, 1)
                }
            };
            let Some(body) = step.or_else(|| {
                state.snapshots().all_barriers().nth(self.stuck_barriers).filter(|_| self.barriers_end).map(finish)
            }) else {
                return;
            };
            let body = self.in_format(body);
            self.ticks += usize::from(matches!(body, Body::RunTick(_)));
            let outcome = self.world.command(&Command::internal(clocks.wall_ms, body));
            assert_eq!(outcome.error(), None);
        }
        panic!("the scheduler does not settle");
    }

    fn in_format(&self, body: Body) -> Body {
        if self.world.state.has_attributes() {
            return body;
        }
        let body = compat::in_old_format(&self.world.state, body);
        assert!(body.since() <= SNAPSHOTS_VERSION, "release 0.3.0 cannot apply {body:?}");
        body
    }

    fn wait_ms(&mut self, ms: u64) {
        self.world.now += ms;
        self.settle();
    }

    fn run(&mut self, minutes: u64) {
        (0..minutes).for_each(|_| self.wait_ms(MINUTE));
    }

    /// It also ends an upgrade, so that the run history moves from labels to an attribute.
    fn new_leader(&mut self) {
        self.world.ok(Body::AdoptFormat(proto::AdoptFormat {}));
        self.scheduler = Scheduler::default();
        self.settle();
    }

    /// Simulates a power outage of the whole cluster: the wall clock advances and log time does not.
    fn power_off(&mut self, minutes: u64) {
        self.skew_ms += minutes * MINUTE;
        self.new_leader();
    }

    /// Changes a snapshot schedule in the way that the API does.
    fn set(&mut self, body: Body) {
        let Body::SetPolicy(set) = &body else { panic!("{body:?}") };
        let new = self.world.state.snapshots().preview_policy(set).unwrap();
        if let Some(prepare) = prepare_change(&self.world.state, self.policy(), &new, self.clocks()).unwrap() {
            self.world.ok(self.in_format(prepare));
        }
        self.world.ok(body);
    }

    fn rename(&mut self, name: &str, new_name: &str) {
        let kind = proto::Object::Volume.into();
        self.world.ok(Body::Rename(proto::Rename { kind, name: name.into(), new_name: new_name.into() }));
    }

    /// The numbers of the schedule's snapshots, oldest first, with a `*` for each retention level above the first.
    fn kept(&self, name: &str) -> String {
        let state = &self.world.state;
        let policy = self.policy();
        let kept = retention::retained(state, policy, &RunHistory::load(state, policy), volume(&self.world, name));
        kept.iter().rev().map(|one| format!("{}{}", one.number, "*".repeat(one.level))).collect::<Vec<_>>().join(" ")
    }

    fn lost_with(&self, keep: &[u32]) -> Vec<&str> {
        retention::deleted_by_retention(&self.world.state, self.policy(), keep)
            .iter()
            .map(|row| row.name.as_str())
            .collect()
    }

    fn failure(&self) -> &str {
        self.scheduler.failure().map_or("", |failure| &failure.why)
    }
}

fn with_calendar(every_minutes: u32, keep: &[u32], at: &str) -> Body {
    let Body::SetPolicy(set) = set_policy("s", every_minutes, keep) else { unreachable!() };
    let calendar = proto::Calendar { at: at.into(), on: String::new(), time_zone: "Europe/Berlin".into() };
    Body::SetPolicy(proto::SetPolicy { calendar: Some(calendar), ..set })
}

#[test]
fn an_undisturbed_schedule_keeps_the_ticks_and_commands_of_the_release_before() {
    let mut cluster = Cluster::new(5, &[3, 2]);
    cluster.run(60);
    assert_eq!((cluster.kept("v").as_str(), cluster.ticks), ("40 45* 50 55 60*", 12));
    assert_eq!(next_in_ms(&cluster.world.state, cluster.policy(), cluster.clocks()), 5 * MINUTE - 1_000);
}

#[test]
fn raising_a_retention_number_deletes_nothing() {
    let mut cluster = Cluster::new(1, &[2, 10]);
    cluster.run(10);
    assert_eq!(cluster.kept("v"), "2* 4* 6* 7 8* 9 10*");
    assert_eq!(cluster.lost_with(&[3, 10]), [""; 0]);
    cluster.set(set_policy("s", 1, &[3, 10]));
    cluster.run(4);
    assert_eq!(cluster.kept("v"), "2* 4* 6* 8* 10* 11 12* 13 14");
    cluster.set(set_policy("s", 7, &[3, 10, 2]));
    cluster.run(7);
    assert_eq!(cluster.kept("w"), "2* 4* 6* 8* 10* 11 12* 13 14 21*");
}

#[test]
fn a_lower_retention_deletes_what_the_preview_named_and_only_with_the_next_snapshot() {
    let mut cluster = Cluster::new(1, &[2, 10]);
    cluster.run(10);
    assert_eq!(cluster.lost_with(&[2, 3]), ["v@s.2", "v@s.4", "w@s.2", "w@s.4"]);
    assert_eq!(cluster.lost_with(&[7]), [""; 0], "a level that is removed joins the last one");
    cluster.set(set_policy("s", 1, &[2, 3]));
    cluster.settle();
    assert_eq!(cluster.kept("v"), "2* 4* 6* 7 8* 9 10*");
    cluster.run(1);
    assert_eq!(cluster.kept("v"), "6* 8* 9 10* 11");
}

#[test]
fn a_renamed_snapshot_stays_also_if_it_is_renamed_while_its_successor_is_being_taken() {
    let mut cluster = Cluster::new(1, &[2]);
    cluster.run(2);
    cluster.barriers_end = false;
    cluster.run(1);
    cluster.rename("v@s.1", "v@release");
    cluster.barriers_end = true;
    cluster.settle();
    cluster.wait_ms(10_000);
    assert_eq!(cluster.kept("w"), "2 3");
    cluster.rename("w@s.3", "w@s.3.keep");
    cluster.rename("v", "db");
    cluster.run(6);
    assert_eq!([cluster.kept("db"), cluster.kept("w")], ["8 9", "8 9"]);
    for name in ["db@release", "w@s.3.keep"] {
        assert!(retention::owner(&cluster.world.state, volume(&cluster.world, name)).is_none());
    }
}

#[test]
fn a_power_outage_is_caught_up_once_at_the_highest_level_that_was_missed() {
    let mut cluster = Cluster::new(10, &[3, 5]);
    cluster.run(12);
    cluster.power_off(3);
    assert_eq!(cluster.kept("v"), "10", "no tick was missed");
    cluster.power_off(30);
    assert_eq!(cluster.kept("v"), "10 40*");
    cluster.new_leader();
    cluster.run(4);
    assert_eq!(cluster.kept("v"), "10 40*");
    cluster.run(31);
    assert_eq!(cluster.kept("v"), "40* 50 60* 70 80", "the ticks keep their wall-clock times");
    assert_eq!(
        volume(&cluster.world, "v@s.80").created_by_barrier,
        volume(&cluster.world, "w@s.80").created_by_barrier
    );
}

#[test]
fn an_outage_of_the_mdms_before_the_first_snapshot_is_caught_up_too() {
    let mut cluster = Cluster::new(10, &[3, 5]);
    cluster.world.now += 45 * MINUTE;
    cluster.new_leader();
    assert_eq!(cluster.kept("v"), "40*");
}

#[test]
fn an_outage_of_the_servers_is_reported_and_caught_up_when_they_return() {
    let mut cluster = Cluster::new(10, &[3]);
    cluster.barriers_end = false;
    cluster.run(10);
    for server in [1, 2] {
        cluster.world.ok(lost(server, server));
    }
    let barrier = cluster.world.state.snapshots().all_barriers().next().unwrap().id;
    cluster.world.ok(abandon(barrier.0));
    cluster.settle();
    assert_eq!(cluster.failure(), "");
    cluster.new_leader();
    cluster.run(1);
    assert!(cluster.failure().contains("pool p has unavailable placement groups"), "{}", cluster.failure());
    for server in [1, 2] {
        cluster.world.ok(returned(server, server, 1));
    }
    cluster.barriers_end = true;
    cluster.run(1);
    assert_eq!((cluster.kept("v").as_str(), cluster.failure()), ("10", ""));
}

#[test]
fn a_group_waits_for_a_volume_that_is_busy_at_the_tick() {
    let mut cluster = Cluster::new(1, &[3]);
    cluster.world.ok(begin(&[("w", "by-hand")]));
    cluster.run(1);
    assert!(volume(&cluster.world, "v@s.1").created_by_barrier == volume(&cluster.world, "w@s.1").created_by_barrier);
    cluster.world.ok(delete_volume("w@s.1"));
    cluster.new_leader();
    assert_eq!(cluster.kept("w"), "", "a snapshot that a user deleted is not missing");
}

#[test]
fn a_volume_at_the_limit_is_reported_and_gets_the_level_that_it_missed() {
    let mut cluster = Cluster::new(1, &[3, 2]);
    cluster.run(1);
    (1..126).for_each(|n| take_snapshots(&mut cluster.world, &[("w", &format!("n{n}"))]));
    cluster.run(1);
    cluster.wait_ms(1_000);
    assert!(cluster.failure().contains("volume w: the limit of 126 snapshots"), "{}", cluster.failure());
    cluster.run(2);
    cluster.new_leader();
    assert_eq!(cluster.scheduler.failure().unwrap().volumes, ["w"]);
    assert_eq!([cluster.kept("v"), cluster.kept("w")], ["1 2 3* 4", "1"]);
    cluster.world.ok(delete_volume("w@n1"));
    cluster.wait_ms(1_000);
    assert_eq!((cluster.kept("w").as_str(), cluster.failure()), ("1 4*", ""));
}

#[test]
fn a_calendar_begins_with_its_next_tick_and_follows_local_time() {
    let mut cluster = Cluster::new(1_440, &[5]);
    cluster.run(120);
    cluster.set(with_calendar(1_440, &[5], "02:30"));
    (0..4 * 48).for_each(|_| cluster.wait_ms(30 * MINUTE));
    // Minutes after the start: 01:30 UTC on two days, the second of which lacks 02:30, and then 00:30 UTC.
    assert_eq!(cluster.kept("v"), "1530 2970 4350 5790");
    cluster.set(set_policy("s", 1_440, &[6]));
    assert!(cluster.policy().calendar.is_some() && cluster.world.reloaded() == cluster.world.state);
}

#[test]
fn a_wall_clock_that_is_set_forward_and_back_neither_stops_a_schedule_nor_empties_it() {
    let mut cluster = Cluster::new(1, &[5]);
    cluster.run(2);
    cluster.power_off(1_000_000);
    cluster.skew_ms = START_MS;
    cluster.settle();
    cluster.run(2);
    assert_eq!(cluster.kept("v"), "1 2 1000002 1000003 1000004");
}

#[test]
fn a_schedule_deletes_no_snapshot_that_it_did_not_take() {
    let mut cluster = Cluster::new(1, &[1]);
    cluster.power_off(1);
    cluster.world.ok(delete_policy("s"));
    cluster.world.ok(set_policy("s", 1, &[1]));
    cluster.world.ok(assign_policy("v", "s"));
    take_snapshots(&mut cluster.world, &[("v", "s.3")]);
    cluster.new_leader();
    cluster.run(6);
    let names: Vec<_> = cluster.world.state.snapshots_of(volume(&cluster.world, "v")).map(|it| &it.name).collect();
    assert_eq!(names[..2], ["v@s.1", "v@s.3"]);
    assert_eq!(names.len(), 3, "{names:?}");
}

#[test]
fn the_run_history_of_the_longest_retention_fits_into_labels() {
    let mut cluster = Cluster::new(1, &[125]);
    let levels = (0..125).map(|n| ((30_000_000 + n, None), 5)).collect();
    let run_history = RunHistory { origin_ms: Some(START_MS), since_ms: 1, due_ms: 2, number: 3, done: 4, levels };
    cluster.world.ok(run_history.save(&cluster.world.state, cluster.policy()).unwrap());
    assert_eq!(RunHistory::load(&cluster.world.state, cluster.policy()), run_history);
    assert_eq!(run_history.save(&cluster.world.state, cluster.policy()), None);
}

#[test]
fn many_blocked_volumes_leave_the_levels_of_the_others_alone() {
    let mut cluster = Cluster::new(1, &[3, 2]);
    let blocked: Vec<String> = (0..9).map(|n| format!("b{n}")).collect();
    for name in &blocked {
        cluster.world.ok(create_volume(name, GIB));
        cluster.world.ok(assign_policy(name, "s"));
    }
    cluster.run(1);
    cluster.world.ok(begin(&blocked.iter().map(|name| (name.as_str(), "stuck")).collect::<Vec<_>>()));
    cluster.stuck_barriers = 1;
    for _ in 0..7 {
        cluster.wait_ms(MINUTE);
    }
    assert_eq!(cluster.kept("v"), "3* 5 6* 7 8");
    let run_history = RunHistory::load(&cluster.world.state, cluster.policy());
    assert!(run_history.levels.keys().all(|(_, volume)| volume.is_none()), "{run_history:?}");
    cluster.stuck_barriers = 0;
    cluster.settle();
    cluster.wait_ms(10_000);
    assert_eq!([cluster.kept("b0"), cluster.kept("b8")], ["1 8*", "1 8*"]);
}

#[test]
fn leftovers_of_other_volumes_do_not_crowd_out_levels_and_a_change_that_would_lose_some_is_refused() {
    let mut cluster = Cluster::new(1, &[2, 100]);
    // Large run numbers fill the labels that store the schedule's run history sooner.
    cluster.world.now += 100_000_000_000_000 * MINUTE;
    cluster.world.ok(assign_policy("w", ""));
    cluster.set(set_policy("s", 1, &[100]));
    let tick = |cluster: &mut Cluster| {
        cluster.world.now += MINUTE;
        let tick = super::schedule_commands::due(&cluster.world.state, LogTime(cluster.world.now)).remove(0);
        cluster.world.ok(tick);
        let barrier = cluster.world.state.snapshots().all_barriers().next().unwrap().id;
        cluster.world.ok(end(barrier.0, 1));
    };
    (0..75).for_each(|_| tick(&mut cluster));
    cluster.world.ok(assign_policy("v", ""));
    cluster.world.ok(assign_policy("w", "s"));
    (0..75).for_each(|_| tick(&mut cluster));
    cluster.world.ok(assign_policy("v", "s"));
    let new = Policy { keep: vec![2, 100], ..cluster.policy().clone() };
    assert!(prepare_change(&cluster.world.state, cluster.policy(), &new, cluster.clocks()).is_err());
    cluster.world.ok(assign_policy("w", ""));
    cluster.set(set_policy("s", 1, &[2, 100]));
    let kept = cluster.kept("v");
    assert!(kept.split(' ').count() == 75 && !kept.contains('*'), "{kept}");
}

#[test]
fn a_schedule_without_a_free_label_still_ticks() {
    let mut cluster = Cluster::new(1, &[2]);
    cluster.world.ok(delete_policy("s"));
    cluster.world.ok(set_policy("s", 1, &[2]));
    cluster.world.ok(assign_policy("v", "s"));
    let labels = (0..16).map(|n| (format!("k{n}"), "x".to_owned())).collect();
    let kind = pflex_proto::pb::EntityKind::Schedule.into();
    cluster.world.ok(Body::SetLabels(proto::SetLabels { kind, name: "s".into(), labels }));
    cluster.run(3);
    assert_eq!((cluster.kept("v").as_str(), cluster.failure()), ("2 3", ""));
}

fn set_flags(paused: Option<bool>, secure: Option<bool>) -> Body {
    Body::ChangePolicy(proto::ChangePolicy { name: "s".into(), new_name: None, paused, secure })
}

#[test]
fn a_paused_schedule_neither_takes_nor_deletes_and_catches_up_once() {
    let mut cluster = Cluster::new(5, &[2]);
    cluster.run(10);
    cluster.world.ok(set_flags(Some(true), None));
    cluster.set(set_policy("s", 5, &[1]));
    cluster.run(20);
    cluster.new_leader();
    assert_eq!((cluster.kept("v").as_str(), cluster.failure()), ("5 10", ""));
    cluster.world.ok(set_flags(Some(false), None));
    cluster.run(1);
    assert_eq!(cluster.kept("v"), "30");
}

#[test]
fn a_renamed_schedule_still_retains_its_snapshots() {
    let mut cluster = Cluster::new(1, &[3]);
    cluster.run(1);
    cluster.power_off(3);
    cluster.world.ok(rename_policy("s", "t"));
    // A new schedule with the old name gets none of them.
    cluster.world.ok(set_policy("s", 1, &[1]));
    assert_eq!(cluster.world.refused(rename_policy("t", "s")), ErrorCode::AlreadyExists);
    cluster.run(1);
    assert_eq!(cluster.kept("v"), "1 4 5");
    for name in ["v@s.1", "v@s.4", "v@t.5"] {
        assert_eq!(retention::owner(&cluster.world.state, volume(&cluster.world, name)).unwrap().0.name, "t");
    }
    cluster.run(2);
    assert_eq!((cluster.kept("v").as_str(), cluster.world.state.all_snapshots().count()), ("5 6 7", 6));
    cluster.world.ok(rename_policy("t", "u"));
    assert_eq!(cluster.policy().former_names.len(), 1, "no snapshot carries the first name");
}

#[test]
fn a_rename_during_a_run_does_not_repeat_it() {
    let mut cluster = Cluster::new(1, &[3]);
    cluster.barriers_end = false;
    cluster.power_off(3);
    cluster.world.ok(rename_policy("s", "t"));
    cluster.barriers_end = true;
    cluster.new_leader();
    cluster.wait_ms(20_000);
    assert_eq!((cluster.kept("v").as_str(), cluster.world.state.all_snapshots().count()), ("3", 2));
}

#[test]
fn a_secure_schedule_protects_each_snapshot_for_its_retention_and_then_deletes_it() {
    let mut cluster = Cluster::new(5, &[3, 2]);
    cluster.world.ok(set_flags(None, Some(true)));
    cluster.run(60);
    assert_eq!(cluster.kept("v"), "40 45* 50 55 60*", "as without protection");
    let minutes_left = |name| {
        let until = volume(&cluster.world, name).protected.unwrap().until;
        until.get().saturating_sub(cluster.world.now).div_ceil(MINUTE)
    };
    assert_eq!(["v@s.45", "v@s.55", "v@s.60"].map(minutes_left), [15, 10, 30]);
    assert_eq!(cluster.world.refused(delete_volume("v@s.55")), ErrorCode::Precondition);
    assert_eq!(cluster.world.refused(set_flags(None, Some(false))), ErrorCode::Precondition);
}

#[test]
fn a_project_at_its_snapshot_limit_does_not_hold_up_other_volumes() {
    for is_secure in [false, true] {
        let mut cluster = Cluster::new(1, &[9]);
        let mut commands = vec![create_volume("x", GIB), assign_policy("x", "s"), set_flags(None, Some(is_secure))];
        commands.extend(create_project(ProjectChange { max_snapshots: Some(1), ..Default::default() }, &["v", "w"]));
        commands.into_iter().for_each(|body| drop(cluster.world.ok(body)));
        cluster.run(3);
        cluster.wait_ms(1_000);
        assert_eq!([cluster.kept("v"), cluster.kept("w"), cluster.kept("x")], ["1", "", "1 2 3"]);
        assert!(cluster.failure().contains("project set shop"), "{}", cluster.failure());
    }
}
