//! The simulated network: ordered connections that may break at any point, and datagrams for leases.

use pflex_proto::ids::DeviceId;

use super::{id_map::IdMap, rng::Rng, world::MS};

/// The two devices at the ends of a simulated network link, the lower id first.
pub(super) type Pair = (DeviceId, DeviceId);

#[derive(Default)]
struct Link {
    up: bool,
    /// Earliest reconnect: both ends must first notice that the previous connection broke.
    not_before: u64,
    /// The simulated link is partitioned: no message arrives before this time.
    blocked_until: u64,
    /// The messages in flight on a simulated link, per sender, as (event id, arrival time).
    in_flight: IdMap<DeviceId, Vec<(u64, u64)>>,
}

/// The simulated network links between all pairs of devices.
#[derive(Default)]
pub(super) struct Network {
    links: IdMap<Pair, Link>,
}

fn pair(a: DeviceId, b: DeviceId) -> Pair {
    if a < b { (a, b) } else { (b, a) }
}

impl Network {
    /// Returns the arrival time of a message sent at `now`; `None` if there is no connection.
    pub(super) fn send(&mut self, now: u64, from: DeviceId, to: DeviceId, rng: &mut Rng) -> Option<u64> {
        let link = self.links.entry(pair(from, to)).or_default();
        if !link.up {
            return None;
        }
        let delay = if rng.percent(2) { rng.below(300 * MS) } else { rng.between(MS / 50, 2 * MS) };
        let in_flight = link.in_flight.entry(from).or_default();
        in_flight.retain(|(_, arrives)| *arrives >= now);
        // Messages on one connection arrive in the order in which they were sent.
        let last = in_flight.last().map_or(0, |(_, arrives)| *arrives);
        Some((now.max(link.blocked_until) + delay).max(last))
    }

    pub(super) fn sent(&mut self, from: DeviceId, to: DeviceId, id: u64, arrives: u64) {
        let link = self.links.entry(pair(from, to)).or_default();
        link.in_flight.entry(from).or_default().push((id, arrives));
    }

    pub(super) fn connect(&mut self, now: u64, pair: Pair) -> bool {
        let link = self.links.entry(pair).or_default();
        let connects = !link.up && now >= link.not_before && now >= link.blocked_until;
        link.up |= connects;
        connects
    }

    /// Breaks a connection and returns each direction's in-flight messages in order; `None` if it was down.
    pub(super) fn disconnect(&mut self, pair: Pair) -> Option<Vec<Vec<u64>>> {
        let link = self.links.entry(pair).or_default();
        if !std::mem::take(&mut link.up) {
            return None;
        }
        let mut directions: Vec<_> = link.in_flight.drain().collect();
        directions.sort_unstable_by_key(|(from, _)| *from);
        Some(directions.into_iter().map(|(_, sent)| sent.into_iter().map(|(id, _)| id).collect()).collect())
    }

    pub(super) fn not_before(&mut self, pair: Pair, when: u64) {
        self.links.entry(pair).or_default().not_before = when;
    }

    /// Partitions two simulated devices until `until`. Their connections stay open and deliver afterwards.
    pub(super) fn block(&mut self, pair: Pair, until: u64) {
        self.links.entry(pair).or_default().blocked_until = until;
    }

    pub(super) fn heal(&mut self) {
        for link in self.links.values_mut() {
            link.blocked_until = 0;
        }
    }

    /// Returns the simulated network delay of a read lease message; `None` if it is lost.
    pub(super) fn datagram(&mut self, now: u64, ends: Pair, rng: &mut Rng) -> Option<u64> {
        let blocked = self.links.entry(pair(ends.0, ends.1)).or_default().blocked_until > now;
        let delay = if rng.percent(5) { rng.below(2500 * MS) } else { rng.between(MS / 50, 3 * MS) };
        (!blocked && !rng.percent(3)).then_some(delay)
    }
}
