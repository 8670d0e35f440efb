//! Simulates what a power loss can do to the unsynced end of a file. Used by the crash tests of all components, because
//! real disks do this too rarely to test against.

use rand::{Rng, RngExt as _};

const PAGE: usize = 4096;

/// What a page that a simulated power loss destroyed contains instead of the written data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LostPage {
    /// After the power loss, the unsynced page holds zeros: the file's size was journaled before its data.
    Zeros,
    /// After the power loss, the unsynced page holds random bytes.
    Garbage,
    /// After the power loss, the unsynced page holds stale disk content, simulated with an earlier page of the file.
    Old,
}

impl LostPage {
    /// All kinds of damage that a simulated power loss does to an unsynced page.
    pub const ALL: [Self; 3] = [Self::Zeros, Self::Garbage, Self::Old];

    /// Applies this kind of simulated power-loss damage to `file[from..to]`.
    pub fn damage(self, file: &mut [u8], from: usize, to: usize, random: &mut impl Rng) {
        match self {
            Self::Zeros => file[from..to].fill(0),
            Self::Garbage => random.fill_bytes(&mut file[from..to]),
            Self::Old => {
                let pages = from / PAGE;
                let earlier = if pages > 0 { random.random_range(0..pages) * PAGE + from % PAGE } else { 0 };
                // The file's first page has no earlier page to serve as stale content, so pad with zeros.
                let old: Vec<u8> =
                    file[earlier..from].iter().copied().chain(std::iter::repeat(0)).take(to - from).collect();
                file[from..to].copy_from_slice(&old);
            }
        }
    }
}

/// Simulates a power loss: keeps `file` intact up to `synced`, truncates the rest at random, and may damage any page of
/// what remains.
pub fn simulate_power_loss(file: &mut Vec<u8>, synced: usize, random: &mut impl Rng) {
    file.truncate(random.random_range(synced..=file.len()));
    let is_short_only = random.random::<bool>();
    let mut at = synced;
    while at < file.len() && !is_short_only {
        let end = (at + PAGE - at % PAGE).min(file.len());
        if random.random() {
            // Damage the page from a random offset on, never in its synced part.
            let from = random.random_range(at..end);
            LostPage::ALL[random.random_range(0..3)].damage(file, from, end, random);
        }
        at = end;
    }
}
