//! Exponential backoff between the attempts of a transfer.

use std::time::Duration;

use rand::RngExt as _;

const FIRST: Duration = Duration::from_millis(200);
/// Bounds how long a transfer stays idle after an outage has ended.
const MAX: Duration = Duration::from_secs(15);

/// A delay that doubles with each failure.
#[derive(Debug, Default)]
pub struct Backoff(Duration);

impl Backoff {
    /// Doubles the delay, and sleeps for 50 to 100 % of it.
    pub async fn wait(&mut self) {
        self.0 = (self.0 * 2).clamp(FIRST, MAX);
        let delay = self.0.mul_f64(rand::rng().random_range(0.5..=1.0));
        tokio::time::sleep(delay).await;
    }

    /// Starts again from the shortest delay.
    pub const fn reset(&mut self) {
        self.0 = Duration::ZERO;
    }
}
