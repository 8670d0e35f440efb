//! Sets of blocks within a page, as ascending, disjoint ranges.

use std::ops::Range;

pub(super) type Blocks = Range<u32>;

/// Adds a range that starts no earlier than the last one.
pub(super) fn push(set: &mut Vec<Blocks>, range: Blocks) {
    match set.last_mut() {
        _ if range.is_empty() => {}
        Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
        _ => set.push(range),
    }
}

/// The union of ranges in any order.
pub(super) fn union(ranges: impl IntoIterator<Item = Blocks>) -> Vec<Blocks> {
    let mut ranges: Vec<_> = ranges.into_iter().collect();
    ranges.sort_by_key(|range| range.start);
    let mut set = Vec::new();
    ranges.into_iter().for_each(|range| push(&mut set, range));
    set
}

/// Calls `visit` for each part of `range` that is not in `set`.
pub(super) fn subtract(range: Blocks, set: &[Blocks], mut visit: impl FnMut(Blocks)) {
    let mut start = range.start;
    let overlapping = &set[set.partition_point(|other| other.end <= range.start)..];
    for other in overlapping.iter().take_while(|other| other.start < range.end) {
        if start < other.start {
            visit(start..other.start);
        }
        start = other.end;
    }
    if start < range.end {
        visit(start..range.end);
    }
}

/// Splits `range` at the multiples of `step`.
pub(super) fn split(range: Blocks, step: u32) -> impl Iterator<Item = Blocks> {
    let steps = range.start / step..range.end.div_ceil(step);
    steps.map(move |index| range.start.max(index * step)..range.end.min((index + 1) * step))
}

pub(super) fn count(set: &[Blocks]) -> u32 {
    set.iter().map(|range| range.end - range.start).sum()
}
