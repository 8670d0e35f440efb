//! Checks one snapshot for crash consistency against one chain of writes. Pure.
//!
//! A chain writes the numbers 1, 2, 3, … into its cells in rotation, each only after the previous write was
//! acknowledged. So a snapshot is consistent if its cells are as they were after some write *n*, where *n* lies between
//! the last write acknowledged before the snapshot command was sent and the last write issued before it returned.

use std::ops::RangeInclusive;

/// A way in which a snapshot is not crash-consistent.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum Violation {
    #[error("write {0} was acknowledged before the snapshot was requested, but is missing from it")]
    Missing(u64),
    #[error("write {0} was issued after the snapshot command had returned, but is in the snapshot")]
    Late(u64),
    #[error("write {newest} is in, but not write {missing}, which was acknowledged before it")]
    Gap { newest: u64, missing: u64 },
}

/// Checks that `cells` are the state after a write in `allowed`. Write *n* goes to cell *n* % len; an unwritten cell is
/// 0.
pub(crate) fn check(cells: &[u64], allowed: &RangeInclusive<u64>) -> Result<(), Violation> {
    let newest = cells.iter().copied().max().unwrap_or(0);
    if newest < *allowed.start() {
        return Err(Violation::Missing(*allowed.start()));
    }
    if newest > *allowed.end() {
        return Err(Violation::Late(newest));
    }
    let mut last_round = (1..=newest).rev().take(cells.len());
    let missing = last_round.find(|write| cells[*write as usize % cells.len()] != *write);
    missing.map_or(Ok(()), |missing| Err(Violation::Gap { newest, missing }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_violation_is_detected() {
        assert_eq!(check(&[0, 0, 0], &(0..=1)), Ok(()));
        assert_eq!(check(&[0, 1, 0], &(0..=1)), Ok(()));
        assert_eq!(check(&[6, 7, 5], &(7..=7)), Ok(()));
        assert_eq!(check(&[6, 7, 5], &(8..=9)), Err(Violation::Missing(8)));
        assert_eq!(check(&[6, 7, 5], &(4..=6)), Err(Violation::Late(7)));
        assert_eq!(check(&[3, 7, 5], &(4..=9)), Err(Violation::Gap { newest: 7, missing: 6 }));
        assert_eq!(check(&[6, 7, 0], &(4..=9)), Err(Violation::Gap { newest: 7, missing: 5 }));
    }
}
