//! Random backup commands, mixed with changes to the objects that they refer to. Each apply checks the invariants.

use pflex_proto::ids::LogTime;
use rand::{
    RngExt as _,
    seq::{IndexedRandom as _, IteratorRandom as _},
};
use rand_chacha::ChaCha8Rng;

use super::{
    restore::restore,
    schedules::{WALL_MS, remove_schedule, set_schedule},
    *,
};
use crate::{
    planner::{schedules::Clocks, volume_backup::due::due_backups},
    state::{
        model::BackupJobKind,
        tests::{
            snapshot::{
                barrier::{abandon, begin},
                schedule_commands::{assign_policy, delete_policy, due, set_policy},
            },
            testing::world::delete,
            topology::rename,
        },
    },
    test_seeds::{Seeds, rng},
};

/// Generates a backup command for volumes `v1`.., clients `c1`.. and snapshot schedule `s`.
pub(in crate::state::tests) fn random_backup_command(rng: &mut ChaCha8Rng, world: &World) -> Body {
    let state = &world.state;
    let [volume, other] = [(); 2].map(|()| format!("v{}", rng.random_range(1..=4)));
    let source = state.user_volumes().choose(rng).map_or(volume.clone(), |it| it.name.clone());
    let made =
        state.backups().finished_backup_jobs().filter(|job| job.kind == BackupJobKind::Backup).last().map(|job| {
            let volume = |name: &String| proto::BackupManifestVolume {
                name: name.clone(),
                volume_id: state.volume_by_name(name).map_or(0, |it| it.id.get()),
                size_bytes: GIB,
                ..Default::default()
            };
            let volumes = job.volumes.iter().map(volume).collect();
            proto::BackupManifest { id: job.backup.clone(), schedule: job.schedule.clone(), volumes }
        });
    let job = state.backups().all_backup_jobs().choose(rng);
    let presences = [(); 4].map(|()| *[Presence::Alive, Presence::Alive, Presence::Gone].choose(rng).unwrap());
    match (rng.random_range(0..24), job) {
        (0, _) => {
            let workers = state.all_sdcs().filter(|_| rng.random_bool(0.8)).map(|sdc| sdc.name.as_str());
            let set = new_target("t", &workers.collect::<Vec<_>>());
            let must_be_new = state.backups().all_backup_targets().len() == 0;
            Action::SetTarget(proto::SetBackupTarget {
                must_be_new,
                metadata_every_minutes: Some(rng.random_range(0..2)),
                ..set
            })
            .into()
        }
        (1, _) => [remove_target("t"), remove_schedule("s"), set_schedule("s", 0, 2), set_schedule("s", 2, 1)]
            .choose(rng)
            .unwrap()
            .clone(),
        (2..=3, _) => backup(&[&source]),
        (4, _) => backup(&[&volume, &other]),
        (5, _) if rng.random() => {
            Action::StartRestore(proto::StartRestore { manifest: made, in_place: true, ..Default::default() }).into()
        }
        (5, _) => restore(made, &[(&volume, &other)]),
        (6, _) => {
            let start = proto::StartVerifyOrDelete { target: String::new(), manifest: made, delete: rng.random() };
            Action::StartVerifyOrDelete(start).into()
        }
        (7, Some(job)) => cancel(job.id),
        (8..=14, Some(job)) => Action::FinishJob(proto::FinishBackupJob {
            job_id: job.id.0,
            sdc_id: job.worker.map_or(0, SdcId::get),
            failure: if rng.random_bool(0.2) { "failed".into() } else { String::new() },
            deleted_backups: made.into_iter().filter(|_| rng.random()).map(|it| it.id).collect(),
            damaged_volumes: vec![volume],
            damaged: true,
            ..Default::default()
        })
        .into(),
        _ => {
            let clocks = Clocks { log: LogTime(world.now), wall_ms: WALL_MS + world.now % 65_000 };
            let assignment = next_action(state, |_, sdc| presences[sdc.get() as usize % 4]);
            assignment.or_else(|| due_backups(state, clocks).pop()).map_or_else(|| backup(&[&source]), Body::from)
        }
    }
}

fn random_change(rng: &mut ChaCha8Rng, world: &World) -> Body {
    let [volume, other] = [(); 2].map(|()| format!("v{}", rng.random_range(1..=4)));
    let client = format!("c{}", rng.random_range(1..=3));
    match (rng.random_range(0..24), world.state.snapshots().all_barriers().next()) {
        (0, Some(barrier)) => abandon(barrier.id.0),
        (1..=20, Some(barrier)) => end(barrier.id.0, 1),
        (0..=4, _) => create_volume(&volume, GIB),
        (5..=6, _) => create_sdc(&client),
        (7..=8, _) => set_policy("s", 1, &[2]),
        (9..=11, _) => assign_policy(&volume, "s"),
        (12, _) => delete(proto::Object::Sdc, &client),
        (13, _) => delete_policy("s"),
        (14, _) => rename(proto::Object::Volume, &volume, &other),
        (15 | 21, _) => delete(proto::Object::Volume, world.state.user_volumes().choose(rng).map_or("", |it| &it.name)),
        _ => due(&world.state, LogTime(world.now)).pop().unwrap_or_else(|| begin(&[(&volume, "a")])),
    }
}

#[test]
fn after_any_sequence_all_jobs_finish_and_no_internal_volume_leaks() {
    let mut kinds = Vec::new();
    for seed in Seeds::half_fixed(48) {
        let mut rng = rng(seed);
        let mut world = cluster();
        for _ in 0..400 {
            world.now += rng.random_range(0..10_000_u64);
            let body = if rng.random_bool(0.6) {
                random_backup_command(&mut rng, &world)
            } else {
                random_change(&mut rng, &world)
            };
            world.apply(body);
        }

        for barrier in world.state.barriers.keys().collect::<Vec<_>>() {
            world.ok(end(barrier.0, 1));
        }
        world.ok(create_sdc("last"));
        let must_be_new = world.state.backups().all_backup_targets().len() == 0;
        world.ok(Action::SetTarget(proto::SetBackupTarget { must_be_new, ..new_target("t", &["last"]) }).into());
        while let Some(id) = assign(&mut world).pop() {
            succeed(&mut world, id);
        }
        assert_eq!(world.state.backups().all_backup_jobs().next(), None, "seed {seed}: a job waits for ever");
        // Only the fixed seeds count, so that the coverage does not depend on luck.
        let succeeded =
            world.state.backups().finished_backup_jobs().filter(|job| job.result == BackupJobResult::Succeeded);
        kinds.extend(succeeded.filter(|_| crate::test_seeds::is_fixed(seed)).map(|job| format!("{:?}", job.kind)));
        world.apply(remove_schedule("s"));
        world.ok(remove_target("t"));
        assert_eq!(internal_volumes(&world), [""; 0], "seed {seed}");
    }
    kinds.sort();
    kinds.dedup();
    assert!(kinds.len() == 6 || std::env::var_os("PFLEX_SEED").is_some(), "only {kinds:?} ever succeeded");
}
