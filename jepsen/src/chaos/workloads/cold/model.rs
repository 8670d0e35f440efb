//! What each block of the volume, or of a snapshot, may hold.

use std::ops::Range;

#[derive(Clone, Debug)]
pub(super) struct Model {
    /// The value of each block's last acknowledged write; 0 stands for zeros.
    values: Vec<u64>,
    /// The writes with an attempt that failed, which may land at any later time. There is at most one for each fault.
    unknown: Vec<(Range<u64>, u64)>,
}

impl Model {
    pub(super) fn new(blocks: u64) -> Self {
        Self { values: vec![0; blocks as usize], unknown: Vec::new() }
    }

    /// Records a write that was acknowledged and flushed, possibly after attempts that failed.
    pub(super) fn write(&mut self, blocks: Range<u64>, value: u64, was_repeated: bool) {
        self.values[blocks.start as usize..blocks.end as usize].fill(value);
        if was_repeated {
            self.unknown.push((blocks, value));
        }
    }

    /// Checks the values that were read from block `first` on.
    pub(super) fn check(&self, first: u64, read: &[u64]) -> Result<(), String> {
        for (block, value) in (first..).zip(read) {
            let expected = self.values[block as usize];
            let is_late = || self.unknown.iter().any(|(blocks, late)| late == value && blocks.contains(&block));
            if *value != expected && !is_late() {
                return Err(format!("block {block} holds value {value}, expected {expected}"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_write_a_lost_trim_and_zeros_are_found() {
        let mut model = Model::new(3);
        for (blocks, value) in [(0..3, 1), (1..2, 2), (2..3, 0)] {
            model.write(blocks, value, false);
        }
        assert_eq!(model.check(0, &[1, 2, 0]), Ok(()));
        assert_eq!(model.check(1, &[1]).unwrap_err(), "block 1 holds value 1, expected 2");
        assert!(model.check(2, &[1]).is_err() && model.check(0, &[0]).is_err());
    }

    #[test]
    fn a_failed_attempt_may_land_late_but_only_on_its_own_blocks() {
        let mut model = Model::new(2);
        model.write(0..1, 1, true);
        model.write(0..2, 2, false);
        assert_eq!(
            [[2, 2], [1, 2], [2, 1], [0, 2]].map(|read| model.check(0, &read).is_ok()),
            [true, true, false, false]
        );
    }
}
