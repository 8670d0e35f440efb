//! Sets of volume ids as inclusive ranges, sorted and disjoint.

use pflex_proto::ids::VolumeId;

/// An inclusive range of volume ids: the first and the last.
pub type IdRange = (VolumeId, VolumeId);

/// Whether the volume id is in one of the sorted, inclusive ranges.
pub fn contains(ranges: &[IdRange], id: VolumeId) -> bool {
    let after = ranges.partition_point(|(first, _)| *first <= id);
    after.checked_sub(1).is_some_and(|at| id <= ranges[at].1)
}

/// The ids of `ranges` that are in none of the `holes`, which may be unsorted and may overlap.
pub fn subtract(ranges: &[IdRange], mut holes: Vec<IdRange>) -> Vec<IdRange> {
    holes.retain(|(first, last)| first <= last);
    holes.sort_unstable();
    let mut holes = holes.into_iter().peekable();
    let mut left = Vec::new();
    for &(first, last) in ranges {
        let mut next = Some(first).filter(|first| *first <= last);
        while let Some(first) = next {
            match holes.peek().copied() {
                Some((_, end)) if end < first => drop(holes.next()),
                Some((start, end)) if start <= last => {
                    left.extend((first < start).then(|| (first, VolumeId(start.0 - 1))));
                    next = (end < last).then(|| end.next());
                }
                Some(_) | None => {
                    left.push((first, last));
                    next = None;
                }
            }
        }
    }
    left
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subtraction_agrees_with_sets() {
        let all: Vec<IdRange> =
            (0..7).flat_map(|first| (0..7).map(move |last| (VolumeId(first), VolumeId(last)))).collect();
        let ranges = [(VolumeId(0), VolumeId(2)), (VolumeId(4), VolumeId(5))];
        for holes in all.iter().flat_map(|one| all.iter().map(move |other| vec![*one, *other])) {
            let left = subtract(&ranges, holes.clone());
            for id in (0..7).map(VolumeId) {
                let is_removed = holes.iter().any(|(first, last)| (*first..=*last).contains(&id));
                assert_eq!(contains(&left, id), contains(&ranges, id) && !is_removed, "{id} without {holes:?}");
            }
        }
    }
}
