//! Tests of backup targets and their secrets.

use super::*;
use crate::{
    command::ErrorCode,
    state::{
        State,
        model::BackupTarget,
        tests::{recovery::restored, testing::world::delete},
    },
};

fn change(change: proto::SetBackupTarget) -> Body {
    Action::SetTarget(proto::SetBackupTarget { name: "t".into(), ..change }).into()
}

fn set_secrets(secrets: proto::BackupSecrets) -> Body {
    change(proto::SetBackupTarget { secrets: Some(secrets), ..Default::default() })
}

fn target(state: &State) -> &BackupTarget {
    state.backups().all_backup_targets().next().unwrap()
}

#[test]
fn invalid_targets_and_changes_are_refused() {
    let mut world = cluster();
    let other = new_target("u", &["c1"]);
    let same_place = new_target("t", &["c1"]).location;
    let half = proto::BackupSecrets { access_key_id: String::new(), ..secrets() };
    for (set, code) in [
        (new_target("t", &["c1"]), ErrorCode::AlreadyExists),
        (new_target("a b", &["c1"]), ErrorCode::Invalid),
        (new_target("u", &[]), ErrorCode::Invalid),
        (new_target("u", &["nobody"]), ErrorCode::NotFound),
        (proto::SetBackupTarget { workers: None, ..other.clone() }, ErrorCode::Invalid),
        (proto::SetBackupTarget { location: None, ..other.clone() }, ErrorCode::Invalid),
        (proto::SetBackupTarget { location: same_place, ..other.clone() }, ErrorCode::AlreadyExists),
        (proto::SetBackupTarget { secrets: Some(half), ..other.clone() }, ErrorCode::Invalid),
        (proto::SetBackupTarget { metadata_keep: Some(0), ..other.clone() }, ErrorCode::Invalid),
        (proto::SetBackupTarget { must_be_new: false, ..other.clone() }, ErrorCode::NotFound),
        (proto::SetBackupTarget { must_be_new: false, name: "t".into(), ..other.clone() }, ErrorCode::Invalid),
    ] {
        assert_eq!(world.refused(Action::SetTarget(set.clone()).into()), code, "{set:?}");
    }
    let other_key = proto::BackupSecrets { encryption_key: vec![8; 32], ..Default::default() };
    assert_eq!(world.refused(set_secrets(other_key)), ErrorCode::Invalid);

    world.ok(delete(proto::Object::Sdc, "c1"));
    world.ok(Action::SetTarget(proto::SetBackupTarget { workers: None, ..other }).into());
    assert!(world.state.backups().all_backup_targets().all(|target| target.workers == [SdcId(2)]));
    assert_eq!(world.refused(backup(&["v"])), ErrorCode::Invalid, "there are two targets");
}

#[test]
fn secrets_stay_out_of_diagnostics_and_metadata_backups() {
    let mut world = cluster();
    let rotate =
        set_secrets(proto::BackupSecrets { session_token: SECRET.into(), encryption_key: Vec::new(), ..secrets() });
    assert!(!format!("{rotate:?}").contains(SECRET));
    world.ok(rotate);
    assert_eq!(last_event(&world), ("backup.set-target", "changed: credentials"));
    assert_eq!(world.state.backups().backup_secrets(target(&world.state).id).encryption_key, [7; 32], "the key stays");
    let has_secret = |value: &[u8]| value.windows(SECRET.len()).any(|part| part == SECRET.as_bytes());
    let tables: Vec<_> = world.state.dump().into_iter().filter(|row| has_secret(&row.2)).map(|row| row.0).collect();
    assert!(tables.len() == 1 && !crate::backup::is_backed_up(tables[0]), "{tables:?}");
    assert!(world.reloaded() == world.state);
}

#[test]
fn a_restored_cluster_uses_a_target_only_with_all_its_secrets() {
    let mut before = cluster();
    back_up(&mut before, &["v"]);
    let running = start(&mut before, backup(&["v"]));
    assign(&mut before);
    let mut world = restored(&before.state.dump());
    assert!(matches!(result(&world, running), BackupJobResult::Failed(_)));
    assert_eq!(world.state.backups().all_volume_backups().count(), 0);
    let problem = world.state.backups().backup_target_problem(target(&world.state)).unwrap();
    assert!(problem.ends_with("run `pflex backup target set t --credentials-file FILE --key-file FILE`"), "{problem}");
    assert!(world.state.backups().find_usable_target("t").is_err());

    let credentials = proto::BackupSecrets { encryption_key: Vec::new(), ..secrets() };
    assert_eq!(world.refused(set_secrets(credentials)), ErrorCode::Precondition);
    world.ok(change(proto::SetBackupTarget { bandwidth_limit: Some(1), ..Default::default() }));
    assert!(target(&world.state).encrypted && world.state.backups().find_usable_target("t").is_err());
    world.ok(set_secrets(secrets()));
    assert!(world.state.backups().find_usable_target("t").is_ok());
}

#[test]
fn the_first_backup_after_a_key_was_added_is_full() {
    let mut world = cluster();
    world.ok(remove_target("t"));
    world.ok(Action::SetTarget(proto::SetBackupTarget { secrets: None, ..new_target("t", &["c1"]) }).into());
    back_up(&mut world, &["v"]);
    let queued = start(&mut world, backup(&["w"]));
    assert_eq!(world.refused(set_secrets(secrets())), ErrorCode::InUse);
    world.ok(cancel(queued));
    world.ok(set_secrets(secrets()));
    assert_eq!(base(&back_up(&mut world, &["v"])), None);
}

#[test]
fn removing_the_last_target_leaves_nothing_behind() {
    let mut world = cluster();
    back_up(&mut world, &["v", "w"]);
    let queued = start(&mut world, backup(&["v"]));
    assert_eq!(world.refused(remove_target("t")), ErrorCode::InUse);
    world.ok(cancel(queued));
    world.ok(remove_target("t"));
    assert_eq!((internal_volumes(&world).len(), world.state.backups.dump().count()), (0, 0));
}

#[test]
fn the_jobs_of_a_removed_worker_return_to_the_queue() {
    let mut world = cluster();
    let id = start(&mut world, backup(&["v"]));
    assign(&mut world);
    world.ok(delete(proto::Object::Sdc, "c1"));
    assert_eq!((job(&world, id).worker, assign(&mut world)), (None, vec![id]));
    world.ok(delete(proto::Object::Sdc, "c2"));
    assert!(assign(&mut world).is_empty() && world.state.all_mappings().len() == 0);
    assert!(world.state.backups().backup_target_problem(target(&world.state)).unwrap().contains("--worker"));
}
