//! Proves that a transfer is complete: its batches must cover every byte of every volume, in order and without a gap.

use crate::replication::{
    error::Error,
    link::message::{Batch, Counts, Position},
};

pub(super) struct Coverage {
    sizes: Vec<u64>,
    next: Position,
    counts: Counts,
}

impl Coverage {
    /// Expects the volumes of these sizes from `start` on.
    pub(super) fn new(sizes: Vec<u64>, start: Position) -> Self {
        Self { sizes, next: start, counts: Counts::default() }
    }

    /// Records the next batch, and returns the position after it.
    pub(super) fn add(&mut self, batch: &Batch) -> Result<Position, Error> {
        let Batch { start, end, .. } = *batch;
        match self.sizes.get(start.volume_index as usize) {
            Some(&size) if start == self.next && (start.offset..=size).contains(&end) => {
                self.counts.add(batch);
                self.next = start.after(end, size);
                Ok(self.next)
            }
            Some(_) | None => {
                Err(Error::protocol(format!("a batch from {start:?} to {end} does not fit at {:?}", self.next)))
            }
        }
    }

    /// Fails unless the batches have reached the end of the last volume and contain all that the sender counted.
    pub(super) fn check_complete(&self, sent: Counts) -> Result<(), Error> {
        if self.next.volume_index as usize == self.sizes.len() && sent == self.counts {
            return Ok(());
        }
        let Self { next, counts, .. } = self;
        Err(Error::protocol(format!("the point is incomplete: received {counts:?} of {sent:?}, up to {next:?}")))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::replication::link::message::Run;

    fn batch(volume_index: u32, offset: u64, end: u64) -> Batch {
        Batch { start: Position { volume_index, offset }, end, ..Batch::default() }
    }

    fn is_complete(batches: &[Batch], sent: Counts) -> bool {
        let mut coverage = Coverage::new(vec![30, 20], Position { volume_index: 0, offset: 10 });
        batches.iter().all(|batch| coverage.add(batch).is_ok()) && coverage.check_complete(sent).is_ok()
    }

    proptest! {
        #[test]
        fn only_the_whole_sequence_in_order_is_complete(picks in prop_oneof![
            Just(vec![0, 1, 2, 3]),
            prop::sample::subsequence(vec![0, 1, 2, 3], 0..4),
            Just(vec![0, 1, 2, 3]).prop_shuffle(),
            prop::collection::vec(0..4_usize, 5),
        ]) {
            let all = [batch(0, 10, 20), batch(0, 20, 30), batch(1, 0, 5), batch(1, 5, 20)];
            let batches: Vec<_> = picks.iter().map(|&n| all[n].clone()).collect();
            prop_assert_eq!(is_complete(&batches, Counts::default()), picks == [0, 1, 2, 3]);
        }
    }

    #[test]
    fn a_batch_beyond_a_volume_or_a_missing_run_is_refused() {
        assert!(!is_complete(&[batch(0, 10, 31), batch(1, 0, 20)], Counts::default()));
        assert!(!is_complete(&[batch(0, 10, 30), batch(1, 0, 20), batch(2, 0, 0)], Counts::default()));
        let runs = vec![Run { offset: 10, length: 4, is_zero: true }];
        let batches = [Batch { runs, ..batch(0, 10, 30) }, batch(1, 0, 20)];
        assert!(is_complete(&batches, Counts { runs: 1, bytes: 4 }));
        assert!(!is_complete(&batches, Counts { runs: 2, bytes: 8 }));
    }
}
