//! The name of a stripe.

use std::fmt;

/// Names a stripe within its chunk stack. It is never reused, because an epoch has one primary incarnation (S2).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StripeId {
    /// The PG's epoch when the stripe was sealed.
    pub epoch: u64,
    /// Counts the seals of the primary's incarnation.
    pub counter: u64,
}

impl fmt::Display for StripeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.epoch, self.counter)
    }
}
