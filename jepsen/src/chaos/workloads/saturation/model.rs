//! What one writer's region may hold. Each pass overwrites all of it with the pass's number.

use std::collections::BTreeSet;

use crate::chaos::workloads::support::decode;

#[derive(Default, Debug)]
pub(super) struct Model {
    /// The latest pass that was begun.
    pass: u64,
    /// The latest pass that was acknowledged and flushed; 0 stands for the zeros of a new volume.
    durable: u64,
    /// The passes that failed. Each of their writes may have landed, or may land later.
    unknown: BTreeSet<u64>,
}

impl Model {
    /// Returns the number of a new pass.
    pub(super) fn begin(&mut self) -> u64 {
        self.pass += 1;
        self.unknown.insert(self.pass);
        self.pass
    }

    /// Records that the pass was acknowledged and flushed.
    pub(super) fn commit(&mut self) {
        self.unknown.remove(&self.pass);
        self.durable = self.pass;
    }

    /// Checks `data`, which was read from block `first` on.
    pub(super) fn check(&self, seed: u64, first: u64, data: &[u8]) -> Result<(), String> {
        let mut blocks = (first..).zip(decode(seed, first, data)?);
        match blocks.find(|(_, pass)| *pass != self.durable && !self.unknown.contains(pass)) {
            Some((block, pass)) => {
                Err(format!("block {block} holds pass {pass}, but pass {} was flushed", self.durable))
            }
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::workloads::support::encode;

    fn after_two_passes() -> Model {
        let mut model = Model::default();
        for _ in 0..2 {
            model.begin();
            model.commit();
        }
        model
    }

    #[test]
    fn lost_misplaced_and_damaged_writes_are_found() {
        let model = after_two_passes();
        let mut data = encode(7, 4..6, 2);
        assert_eq!(model.check(7, 4, &data), Ok(()));
        assert!(model.check(7, 4, &[encode(7, 4..5, 2), encode(7, 5..6, 1)].concat()).is_err(), "lost");
        assert!(model.check(7, 4, &[0; 4096]).is_err(), "zeros");
        assert!(model.check(7, 5, &data).is_err(), "misplaced");
        data[8191] ^= 1;
        assert!(model.check(7, 4, &data).is_err(), "damaged");
    }

    #[test]
    fn a_failed_pass_may_land_but_excuses_no_older_data() {
        let mut model = after_two_passes();
        model.begin();
        assert_eq!(
            [1, 2, 3, 4].map(|pass| model.check(7, 0, &encode(7, 0..1, pass)).is_ok()),
            [false, true, true, false]
        );
    }
}
