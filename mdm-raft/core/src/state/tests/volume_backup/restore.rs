//! Tests of restores, which create all their volumes at once or none.

use super::*;
use crate::{
    command::ErrorCode,
    state::{
        limits::{MAX_BACKUP_JOBS, share_of},
        model::TokenMode,
        tests::{
            health::content_checks,
            pg::forced_promotion::lose_data,
            snapshot::barrier::take_snapshots,
            testing::world::{create_project, create_volume, map, unmap},
        },
    },
};

pub(super) fn restore(manifest: Option<proto::BackupManifest>, names: &[(&str, &str)]) -> Body {
    let names = names.iter().map(|(old, new)| ((*old).to_owned(), (*new).to_owned())).collect();
    Action::StartRestore(proto::StartRestore { manifest, names, ..Default::default() }).into()
}

#[test]
fn restored_volumes_appear_together_with_their_keys() {
    let mut world = cluster();
    let made = back_up(&mut world, &["v", "w"]);
    let id = start(&mut world, restore(manifest(&made), &[("v", "x"), ("w", "y")]));
    assert_eq!(world.refused(create_volume("x", GIB)), ErrorCode::AlreadyExists, "the name is reserved");
    assign(&mut world);
    assert!(world.state.volume_by_name("x").is_none() && world.state.all_mappings().len() == 2);
    succeed(&mut world, id);
    for name in ["x", "y"] {
        let volume = world.state.volume_by_name(name).unwrap();
        assert_eq!((volume.size.get(), volume.token_mode, volume.wrapped_key.len()), (GIB, TokenMode::PerIo, 92));
    }
    assert_eq!(world.state.backups().finished_backup_job(id).unwrap().volumes, ["x", "y"]);
    assert_eq!(world.state.all_mappings().len(), 0);
}

#[test]
fn a_failed_or_cancelled_restore_frees_its_names() {
    let mut world = cluster();
    let made = back_up(&mut world, &["v", "w"]);
    let before = internal_volumes(&world);
    let id = start(&mut world, restore(manifest(&made), &[("v", "x")]));
    assert_eq!(internal_volumes(&world).len(), before.len() + 1, "only the named volume is restored");
    assign(&mut world);
    fail(&mut world, id);
    let id = start(&mut world, restore(manifest(&made), &[("v", "x")]));
    world.ok(cancel(id));
    assert_eq!(internal_volumes(&world), before);
    world.ok(create_volume("x", GIB));
}

#[test]
fn a_restore_fails_if_its_pool_loses_data_meanwhile() {
    let mut world = cluster();
    world.ok(content_checks::begin());
    let made = back_up(&mut world, &["v"]);
    let id = start(&mut world, restore(manifest(&made), &[("v", "x")]));
    assign(&mut world);
    lose_data(&mut world);
    succeed(&mut world, id);
    assert!(matches!(result(&world, id), BackupJobResult::Failed(_)));
    assert!(world.state.volume_by_name("x").is_none());
}

#[test]
fn impossible_restores_are_refused() {
    let mut world = cluster();
    let made = back_up(&mut world, &["v", "w"]);
    for (names, code) in [
        (&[][..], ErrorCode::AlreadyExists),
        (&[("u", "x")], ErrorCode::NotFound),
        (&[("v", "x"), ("w", "x")], ErrorCode::Invalid),
        (&[("v", "x@.y")], ErrorCode::Invalid),
    ] {
        assert_eq!(world.refused(restore(manifest(&made), names)), code, "{names:?}");
    }
    type Change = fn(&mut proto::BackupManifest);
    let changes: [(Change, _); 4] = [
        (|it| it.volumes.clear(), ErrorCode::Invalid),
        (|it| it.volumes[1].size_bytes = 1, ErrorCode::Invalid),
        (|it| it.id = "../x".into(), ErrorCode::Invalid),
        // Each volume alone is within the over-commit limit.
        (|it| it.volumes.iter_mut().for_each(|volume| volume.size_bytes = 30 * GIB), ErrorCode::NoCapacity),
    ];
    for (change, code) in changes {
        let mut changed = manifest(&made);
        changed.iter_mut().for_each(change);
        assert_eq!(world.refused(restore(changed, &[("v", "x"), ("w", "y")])), code);
    }
}

#[test]
fn a_restore_in_place_excludes_mappings_and_changes_the_volumes_only_if_it_succeeds() {
    let mut world = cluster();
    let mut stored = manifest(&back_up(&mut world, &["v", "w"])).unwrap();
    let in_place = |stored: &proto::BackupManifest| {
        Body::from(Action::StartRestore(proto::StartRestore {
            manifest: Some(stored.clone()),
            in_place: true,
            ..Default::default()
        }))
    };
    assert_eq!(world.refused(in_place(&stored)), ErrorCode::Precondition, "the keys differ");
    stored.volumes.iter_mut().for_each(|it| (it.wrapped_key, it.size_bytes) = (Vec::new(), 2 * GIB));
    world.ok(map("w", "c1"));
    assert_eq!(world.refused(in_place(&stored)), ErrorCode::InUse);
    world.ok(unmap("w", "c1"));
    for (end, size) in [(fail as fn(&mut World, JobId) -> BackupJob, GIB), (succeed, 2 * GIB)] {
        let id = start(&mut world, in_place(&stored));
        assign(&mut world);
        assert_eq!([map("v", "c1"), in_place(&stored)].map(|body| world.refused(body)), [ErrorCode::InUse; 2]);
        take_snapshots(&mut world, &[("v", &format!("during-{size}"))]);
        end(&mut world, id);
        let safety = format!("v@before-restore.job-{}", id.0);
        assert_eq!(
            ["v", "w", &safety].map(|name| world.state.volume_by_name(name).unwrap().size.get()),
            [size, size, GIB]
        );
    }
    world.ok(map("v", "c1"));
}

#[test]
fn a_restore_in_place_reserves_its_growth_in_the_quota() {
    let mut world = cluster();
    let limits = pflex_proto::pb::ProjectChange { quota_bytes: Some(2 * GIB), ..Default::default() };
    create_project(limits, &["v"]).into_iter().for_each(|body| drop(world.ok(body)));
    let mut stored = manifest(&back_up(&mut world, &["v"])).unwrap();
    stored.volumes.iter_mut().for_each(|it| (it.wrapped_key, it.size_bytes) = (Vec::new(), 2 * GIB));
    let restore = proto::StartRestore { manifest: Some(stored), in_place: true, ..Default::default() };
    start(&mut world, Action::StartRestore(restore).into());
    let create = crate::command::Command::internal(0, create_volume("more", GIB)).in_project("shop".into());
    assert_eq!(world.command(&create).error().map(|it| it.code()), Some(ErrorCode::NoCapacity));
}

#[test]
fn a_restore_in_place_does_not_take_another_projects_volume_of_the_same_name() {
    let mut world = cluster();
    world.ok(content_checks::begin());
    create_project(Default::default(), &["v", "w"]).into_iter().for_each(|body| drop(world.ok(body)));
    let mut stored = manifest(&back_up(&mut world, &["v"])).unwrap();
    stored.volumes[0].wrapped_key.clear();
    let mut in_place = |project: &str, name: &str| {
        stored.volumes[0].project = project.into();
        let names = [("v".to_owned(), name.to_owned())].into();
        let restore =
            proto::StartRestore { manifest: Some(stored.clone()), names, in_place: true, ..Default::default() };
        Body::from(Action::StartRestore(restore))
    };
    for project in ["bank", ""] {
        assert_eq!(world.refused(in_place(project, "v")), ErrorCode::Precondition);
    }
    start(&mut world, in_place("shop", "v"));
    start(&mut world, in_place("bank", "w"));
}

#[test]
fn one_project_has_a_share_of_the_jobs_and_does_not_hold_up_the_others() {
    let mut world = cluster();
    world.ok(content_checks::begin());
    create_project(Default::default(), &["v"]).into_iter().for_each(|body| drop(world.ok(body)));
    let of_shop = back_up(&mut world, &["v"]);
    let of_platform = back_up(&mut world, &["w"]);
    let verify = crate::command::Command::internal(0, verify_or_delete(&of_shop, false)).in_project("shop".into());
    let refusals: Vec<_> = (0..=share_of(MAX_BACKUP_JOBS))
        .filter_map(|number| Some((number, world.command(&verify).error()?.code())))
        .collect();
    assert_eq!(refusals, [(share_of(MAX_BACKUP_JOBS), ErrorCode::Limit)]);
    let last = start(&mut world, restore(manifest(&of_platform), &[("w", "x")]));
    assert!(assign(&mut world).contains(&last));
}
