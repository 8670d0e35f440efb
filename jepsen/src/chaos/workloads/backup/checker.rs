//! Checks what the restores of backups contained. Pure.

use std::{collections::BTreeMap, ops::RangeInclusive};

use crate::chaos::workloads::{Checked, support::Image};

/// A backup whose job has succeeded.
#[derive(Clone, Debug)]
pub(super) struct Backup {
    pub(super) id: String,
    /// From the last write that was acknowledged before the command, to the last that was issued before the job ended.
    pub(super) writes: RangeInclusive<u64>,
}

#[derive(Debug)]
pub(super) enum Event {
    Restored(Backup, Image),
    Deleted,
}

/// Each restore must be a consistent point within its backup's time, and the same as earlier restores of that backup.
/// A `complete` history must also show a backup with data that outlived the deletion of another.
pub(super) fn check(history: &[Event], complete: bool) -> Checked {
    let mut checked = Checked::default();
    let mut first_images = BTreeMap::new();
    let mut has_deleted = false;
    let mut has_survivor = false;
    for event in history {
        let Event::Restored(Backup { id, writes }, image) = event else {
            has_deleted = true;
            continue;
        };
        checked.operations += 1;
        has_survivor |= has_deleted && image.newest() > 0;
        let first: &Image = first_images.entry(id).or_insert(image);
        if let Err(why) = image.check(writes) {
            checked.violations.push(format!("backup {id} is not a point between its start and its end: {why}"));
        } else if first != image {
            let before = first.newest();
            let now = image.newest();
            checked.violations.push(format!("backup {id} was restored up to write {before}, and later up to {now}"));
        }
    }
    if complete && !has_survivor {
        checked.inconclusive.push("no backup with data was restored after another was deleted".to_owned());
    }
    checked
}

#[cfg(test)]
mod tests {
    use super::*;

    fn restored(image: Image) -> Event {
        Event::Restored(Backup { id: "b".to_owned(), writes: 600..=620 }, image)
    }

    fn violation(images: &[Image]) -> String {
        let history: Vec<_> = images.iter().cloned().map(restored).collect();
        check(&history, false).violations.concat()
    }

    #[test]
    fn consistent_restores_pass() {
        let checked = check(&[restored(Image::after(610)), Event::Deleted, restored(Image::after(610))], true);
        assert_eq!((checked.operations, checked.violations, checked.inconclusive), (2, Vec::new(), Vec::new()));
    }

    #[test]
    fn a_point_outside_the_backups_time_is_caught() {
        assert!(violation(&[Image::after(599)]).contains("must include write 600"));
        assert!(violation(&[Image::after(621)]).contains("must end at write 620"));
    }

    #[test]
    fn volumes_of_different_points_are_caught() {
        assert!(violation(&[Image::mixed(610, 605)]).contains("but not write 609"));
    }

    #[test]
    fn old_data_that_a_deletion_took_is_caught() {
        let mut damaged = Image::after(610);
        damaged.0[300] = 0;
        assert!(violation(&[Image::after(610), damaged]).contains("but not write 300"));
    }

    #[test]
    fn a_backup_that_changes_is_caught() {
        assert!(violation(&[Image::after(610), Image::after(611)]).contains("later up to 611"));
    }

    #[test]
    fn a_history_without_a_restore_after_a_deletion_is_inconclusive() {
        for history in [&[][..], &[restored(Image::after(610)), Event::Deleted]] {
            assert_eq!(check(history, true).inconclusive.len(), 1);
        }
    }
}
