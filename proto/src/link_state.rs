//! How the command line and the console show a link.

use crate::pb::{Link, LinkState};

impl Link {
    /// Returns the link's state. Programs compare its spelling, which never changes.
    pub fn state_label(&self) -> &'static str {
        match self.state() {
            LinkState::Ok if self.avoided => "avoided",
            LinkState::Ok => "ok",
            LinkState::Down => "down",
            LinkState::Lossy => "lossy",
            LinkState::DropsLarge => "drops-large",
        }
    }

    /// Returns the share of the probes that were lost, rounded up.
    pub fn loss_percent(&self) -> u64 {
        (u64::from(self.lost) * 100).div_ceil(self.probes.max(1).into())
    }
}
