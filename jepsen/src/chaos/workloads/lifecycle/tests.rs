//! The model accepts what the product promises, and rejects planted wrong reads.

use std::collections::BTreeSet;

use rand::SeedableRng as _;
use rand_chacha::ChaCha8Rng;

use super::{
    super::support::{BLOCK, decode, encode},
    model::{MAX_BLOCKS, Model},
    step::{self, Change, Step},
};

/// Returns a model with the volume `v`, whose three blocks hold 1.
fn written() -> Model {
    let mut model = Model::default();
    model.apply(&Change::Create { volume: "v".into(), blocks: 3, pool: "default" });
    model.write("v", 0..3, 1, true);
    model
}

fn snapshot(model: &mut Model) {
    model.apply(&Change::Snapshot { volumes: vec!["v".into()], name: "s".into() });
}

fn accepts(model: &Model, name: &str, values: &[u64]) -> bool {
    model.clone().check_read(name, values).is_ok()
}

#[test]
fn a_lost_write_a_lost_trim_and_an_empty_read_are_violations() {
    let mut model = written();
    model.write("v", 0..1, 2, true);
    model.write("v", 2..3, 0, true);
    assert!(accepts(&model, "v", &[2, 1, 0]));
    assert_eq!(model.clone().check_read("v", &[1, 1, 0]).unwrap_err(), "block 0 holds 1, expected one of [2]");
    assert!(!accepts(&model, "v", &[2, 1, 1]));
    assert!(!accepts(&model, "v", &[]));
}

#[test]
fn a_write_must_not_reach_an_earlier_snapshot_or_the_origin_of_a_clone() {
    let mut model = written();
    snapshot(&mut model);
    model.apply(&Change::Clone { source: "v".into(), volume: "c".into() });
    model.write("v", 0..1, 2, true);
    model.write("c", 1..2, 3, true);
    assert!(accepts(&model, "v@s", &[1, 1, 1]) && accepts(&model, "c", &[1, 3, 1]));
    assert!(!accepts(&model, "v@s", &[2, 1, 1]));
    assert!(!accepts(&model, "v", &[2, 3, 1]));
}

#[test]
fn old_data_in_a_regrown_volume_is_a_violation() {
    let mut model = written();
    model.apply(&Change::Shrink { volume: "v".into(), blocks: 1 });
    model.apply(&Change::Grow { volume: "v".into(), blocks: 3 });
    assert!(accepts(&model, "v", &[1, 0, 0]));
    assert!(!accepts(&model, "v", &[1, 1, 0]));
}

#[test]
fn a_restore_brings_back_content_and_size_and_keeps_a_safety_snapshot() {
    let mut model = written();
    snapshot(&mut model);
    model.apply(&Change::Shrink { volume: "v".into(), blocks: 2 });
    model.write("v", 0..1, 2, true);
    model.apply(&Change::Restore { volume: "v".into(), snapshot: "v@s".into(), safety: "before".into() });
    assert!(accepts(&model, "v", &[1, 1, 1]) && accepts(&model, "v@before", &[2, 1]));
    assert!(!accepts(&model, "v", &[2, 1, 1]) && !accepts(&model, "v", &[1, 1]));
    assert!(!accepts(&model, "v@before", &[1, 1]));
}

#[test]
fn an_unacknowledged_write_may_land_late_and_in_part_but_only_once() {
    let mut model = written();
    model.write("v", 0..2, 2, false);
    assert!(!accepts(&model, "v", &[1, 1, 2]));
    model.check_read("v", &[1, 1, 1]).unwrap();
    model.check_read("v", &[2, 1, 1]).unwrap();
    assert!(!accepts(&model, "v", &[1, 1, 1]), "a write that was read cannot vanish");
    model.write("v", 0..2, 3, true);
    assert!(accepts(&model, "v", &[3, 2, 1]));
    assert!(!accepts(&model, "v", &[2, 3, 1]), "the write has landed in block 0 before");
}

#[test]
fn a_snapshot_may_hold_an_unacknowledged_write_but_never_changes() {
    let mut model = written();
    model.write("v", 0..1, 2, false);
    snapshot(&mut model);
    assert!(accepts(&model, "v@s", &[2, 1, 1]));
    model.check_read("v@s", &[1, 1, 1]).unwrap();
    assert!(!accepts(&model, "v@s", &[2, 1, 1]));
}

#[test]
fn a_move_takes_snapshots_along_and_leaves_clones_behind() {
    let mut model = written();
    snapshot(&mut model);
    model.apply(&Change::Clone { source: "v@s".into(), volume: "v2".into() });
    model.apply(&Change::Move { volume: "v".into(), pool: "other" });
    assert_eq!(["v", "v@s", "v2"].map(|name| model.pool(name)), ["other", "other", "default"]);
}

#[test]
fn misplaced_and_torn_blocks_are_corrupt() {
    let mut data = encode(7, 4..6, 9);
    assert_eq!(decode(7, 4, &data), Ok(vec![9, 9]));
    assert!(decode(7, 5, &data).unwrap_err().starts_with("block 5 is corrupt"));
    data[BLOCK as usize + 512..].fill(0);
    assert!(decode(7, 4, &data).unwrap_err().starts_with("block 5 is corrupt"));
}

#[test]
fn random_steps_cover_every_command_and_stay_bounded() {
    let mut model = written();
    let mut random = ChaCha8Rng::seed_from_u64(1);
    let mut seen = BTreeSet::new();
    for number in 2..1_000 {
        match step::choose(&model, &mut random, "v", number) {
            Step::Write { volume, blocks, value } => model.write(&volume, blocks, value, true),
            Step::Read { .. } => {}
            Step::Change(change) => {
                seen.insert(change.command().0);
                model.apply(&change);
            }
        }
        assert!(model.names().count() <= 8 && model.names().all(|name| model.blocks(name) <= MAX_BLOCKS));
    }
    assert_eq!(seen, ["clone", "delete", "flatten", "grow", "move", "restore", "shrink", "snapshot"].into());
}
