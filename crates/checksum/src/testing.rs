//! Checksums that collide all the time, so that a simulation fails if anything takes them for a proof of identity.

use std::cell::Cell;

thread_local! {
    pub(crate) static KEPT_BITS: Cell<u32> = const { Cell::new(u32::MAX) };
}

/// While this exists, the checksums that its thread computes have two bits. They then miss most damage, so it suits
/// only simulations that damage no data, and run on one thread.
#[derive(Debug)]
#[must_use]
pub struct ShortChecksums {
    before: u32,
}

impl ShortChecksums {
    /// Shortens the checksums of this thread.
    pub fn begin() -> Self {
        Self { before: KEPT_BITS.replace(0b11) }
    }
}

impl Drop for ShortChecksums {
    fn drop(&mut self) {
        KEPT_BITS.set(self.before);
    }
}
