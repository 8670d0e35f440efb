//! Moves the leadership off an MDM whose links slow down every commit.

use pflex_proto::ids::MdmId;

/// Returns the voter that should lead, if `leader` has no majority over good links and another voter has. `voters`
/// says of each whether it is up.
pub fn better_leader(leader: MdmId, voters: &[(MdmId, bool)], is_bad: impl Fn(MdmId, MdmId) -> bool) -> Option<MdmId> {
    let up = || voters.iter().filter(|(_, is_up)| *is_up).map(|(id, _)| *id);
    let reached = |from: MdmId| up().filter(|to| *to == from || !is_bad(from, *to)).count();
    let has_majority = |id: &MdmId| reached(*id) > voters.len() / 2;
    if has_majority(&leader) {
        return None;
    }
    up().filter(has_majority).max_by_key(|id| reached(*id))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn successor(up: &[bool], bad: &[(u64, u64)]) -> Option<u64> {
        let voters: Vec<_> = (1..).map(MdmId).zip(up.iter().copied()).collect();
        let is_bad = |a: MdmId, b: MdmId| bad.contains(&(a.get().min(b.get()), a.get().max(b.get())));
        better_leader(MdmId(1), &voters, is_bad).map(MdmId::get)
    }

    #[test]
    fn the_leadership_moves_only_if_that_gives_a_good_majority() {
        assert_eq!(successor(&[true; 3], &[(1, 2)]), None);
        assert_eq!(successor(&[true; 3], &[(1, 2), (1, 3)]), Some(3));
        assert_eq!(successor(&[true; 3], &[(1, 2), (1, 3), (2, 3)]), None);
        assert_eq!(successor(&[true, true, false], &[(1, 2)]), None);
        assert_eq!(successor(&[true; 5], &[(1, 2), (1, 3), (1, 5), (3, 5)]), Some(4));
    }
}
