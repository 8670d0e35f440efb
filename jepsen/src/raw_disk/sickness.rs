//! A disk that half works: some kinds of requests are slow, fail, or both.

use std::{fmt, time::Duration};

use rand::{Rng, RngExt as _, seq::IndexedRandom as _};

const SHORTEST_DELAY: Duration = Duration::from_millis(10);
/// The longest finite delay is about 20 s.
const DOUBLINGS: f64 = 11.0;

/// A kind of request to a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Request {
    Read,
    Write,
    Flush,
}

/// What a sick disk does with each affected request. The others wait behind it in the disk's queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sickness {
    pub(crate) affects: &'static [Request],
    /// [`Duration::MAX`] lasts as long as the sickness.
    pub(crate) delay: Duration,
    /// Whether the request fails after the delay. A read-only disk fails its writes at once.
    pub(crate) fails: bool,
}

impl Sickness {
    /// Draws delays evenly from each order of magnitude.
    pub(crate) fn random(random: &mut impl Rng) -> Self {
        use Request::{Flush, Read, Write};
        const SETS: [&[Request]; 5] = [&[Read], &[Write], &[Flush], &[Write, Flush], &[Read, Write, Flush]];
        let affects = SETS.choose(random).expect("there are sets");
        let finite = SHORTEST_DELAY.mul_f64(random.random_range(0.0..DOUBLINGS).exp2());
        let (delay, fails) = match random.random_range(0..6) {
            0 => (Duration::ZERO, true),
            1 => (finite, true),
            2 => (Duration::MAX, false),
            _ => (finite, false),
        };
        Self { affects, delay, fails }
    }
}

impl fmt::Display for Sickness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { affects, delay, fails } = self;
        match (*delay, fails) {
            (Duration::MAX, _) => write!(f, "{affects:?} hang"),
            (_, true) => write!(f, "{affects:?} fail after {delay:.0?}"),
            (_, false) => write!(f, "{affects:?} take {delay:.0?}"),
        }
    }
}
