//! Checks what the standby showed. Pure.

use crate::chaos::workloads::{Checked, support::Image};

/// The content of the standby's volumes at one time.
#[derive(Debug)]
pub(super) struct Observation {
    /// The name of the first volume that was read, to find it in the journal.
    pub(super) volume: String,
    pub(super) image: Image,
    /// The last write that may have been sent to the primary by then.
    pub(super) issued: u64,
    /// After a switchover: the last write that the old primary acknowledged.
    pub(super) switched_over_at: Option<u64>,
}

/// Each observation must be a consistent prefix of the writes, and no older than the one before. A switchover must keep
/// every acknowledged write. A `complete` history must have a clone with data, and a switchover.
pub(super) fn check(history: &[Observation], complete: bool) -> Checked {
    let mut checked = Checked { operations: history.len() as u64, ..Checked::default() };
    let mut shown = 0;
    for Observation { volume, image, issued, switched_over_at } in history {
        let newest = image.newest();
        let violation = match (image.check(&(0..=*issued)), switched_over_at) {
            (Err(why), _) => Some(format!("{volume} on the standby is not a consistent point: {why}")),
            (Ok(()), Some(acknowledged)) if newest < *acknowledged => {
                Some(format!("the switchover lost the writes {} to {acknowledged}", newest + 1))
            }
            (Ok(()), _) if newest < shown => {
                Some(format!("the standby went back from write {shown} to {newest} in {volume}"))
            }
            (Ok(()), _) => None,
        };
        checked.violations.extend(violation);
        shown = newest;
    }
    let has = |switched_over: bool| {
        history.iter().any(|it| it.switched_over_at.is_some() == switched_over && it.image.newest() > 0)
    };
    if complete && !(has(false) && has(true)) {
        checked.inconclusive.push("the history lacks a clone or a switchover with data".to_owned());
    }
    checked
}

#[cfg(test)]
mod tests {
    use super::*;

    fn clone_of(image: Image) -> Observation {
        Observation { volume: "v".to_owned(), image, issued: 700, switched_over_at: None }
    }

    fn switchover(newest: u64) -> Observation {
        Observation { switched_over_at: Some(699), ..clone_of(Image::after(newest)) }
    }

    fn violation(history: &[Observation]) -> String {
        check(history, false).violations.concat()
    }

    #[test]
    fn a_standby_that_advances_or_stays_passes() {
        let mut history = Vec::from([0, 40, 40, 650].map(|newest| clone_of(Image::after(newest))));
        history.push(switchover(699));
        let checked = check(&history, true);
        assert_eq!((checked.operations, checked.violations, checked.inconclusive), (5, Vec::new(), Vec::new()));
    }

    #[test]
    fn volumes_of_different_points_are_caught() {
        assert!(violation(&[clone_of(Image::mixed(500, 600))]).contains("but not write 598"));
    }

    #[test]
    fn half_of_a_difference_is_caught() {
        // The difference wraps around, so its first half by offset has its newest writes.
        let mut half = Image::after(500);
        half.0[..256].copy_from_slice(&Image::after(600).0[..256]);
        assert!(violation(&[clone_of(half)]).contains("but not write 511"));
    }

    #[test]
    fn a_standby_that_goes_back_is_caught() {
        assert!(violation(&[clone_of(Image::after(41)), clone_of(Image::after(40))]).contains("from write 41 to 40"));
    }

    #[test]
    fn a_write_that_was_never_sent_is_caught() {
        assert!(violation(&[clone_of(Image::after(701))]).contains("must end at write 700"));
    }

    #[test]
    fn a_switchover_that_loses_a_write_is_caught() {
        assert!(violation(&[switchover(698)]).contains("lost the writes 699 to 699"));
    }

    #[test]
    fn an_empty_or_partial_history_is_inconclusive() {
        for history in [&[][..], &[clone_of(Image::after(5))], &[clone_of(Image::after(0)), switchover(699)]] {
            assert_eq!(check(history, true).inconclusive.len(), 1);
        }
    }
}
