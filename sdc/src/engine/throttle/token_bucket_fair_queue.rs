//! The scheduling logic of a [`Throttle`](super::Throttle), with time as an argument.
//!
//! **Rate:** each limit is a token bucket, stored as the instant at which its debt is paid off (GCRA). A request is
//! admitted when neither bucket is in debt, and is then charged its cost. So a request of any size is admitted and
//! delays the following ones, and an idle mapping may burst for [`BURST`]. In any interval of length t, a limit admits
//! no more than its rate times (t + BURST), plus one request.
//!
//! **Order:** start-time fair queueing (Goyal et al. 1996), with one lane per connection. A request is tagged with the
//! virtual time at which its lane's earlier requests finish; the lowest tag goes first. So backlogged lanes get equal
//! shares of the limit, whatever the size and number of their requests, and an idle lane gains neither credit nor debt.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use pflex_common::map::Limits;

/// The burst credit that an idle mapping accumulates: enough to absorb timer delays, too short for a person to notice.
pub const BURST: Duration = Duration::from_millis(100);

/// The amounts that a request is charged against the IOPS and bandwidth limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cost {
    /// The number of operations that the request is charged against the volume's IOPS limit.
    pub operations: u64,
    /// The bytes that the request is charged against the volume's bandwidth limit.
    pub bytes: u64,
}

/// A fair-queueing flow: one of the connections that share a mapped volume's IOPS and bandwidth limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Lane(pub u64);

/// The position of a throttled request in the fair queue: its virtual start time, then its arrival number to break
/// ties.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueuePosition(Duration, u64);

#[derive(Debug)]
struct QueuedRequest<T> {
    cost: Cost,
    waiter: T,
}

/// The token bucket of one rate limit, IOPS or bandwidth.
#[derive(Clone, Copy, Debug, Default)]
struct Bucket {
    /// The QoS limit in operations or bytes per second; 0 is unlimited.
    rate: u64,
    /// The instant from which the rate limit admits the next request.
    free_at: Duration,
}

impl Bucket {
    fn time_for(&self, amount: u64) -> Duration {
        match self.rate {
            0 => Duration::ZERO,
            rate => {
                let nanoseconds = u128::from(amount) * 1_000_000_000 / u128::from(rate);
                Duration::from_nanos(u64::try_from(nanoseconds).unwrap_or(u64::MAX))
            }
        }
    }

    fn charge(&mut self, amount: u64, now: Duration) {
        let from = self.free_at.max(now.saturating_sub(BURST));
        self.free_at = from.saturating_add(self.time_for(amount));
    }

    /// Changes the token bucket's rate. Outstanding debt is kept, and paid off at the new rate.
    fn set(&mut self, rate: u64, now: Duration) {
        if rate == self.rate {
            return;
        }
        let debt = match rate {
            0 => Duration::ZERO,
            rate => self.free_at.saturating_sub(now).mul_f64(self.rate as f64 / rate as f64),
        };
        self.rate = rate;
        self.free_at = now.saturating_add(debt);
    }
}

/// The IOPS and bandwidth token buckets of one mapped volume, and the requests that they delay.
#[derive(Debug)]
pub struct Queue<T> {
    operations: Bucket,
    bytes: Bucket,
    waiting: BTreeMap<QueuePosition, QueuedRequest<T>>,
    /// The virtual start time of each connection's next request, for fair queueing. A value below `clock` counts as
    /// `clock`.
    lanes: HashMap<Lane, Duration>,
    /// The virtual time of fair queueing: the start tag of the last admitted request.
    clock: Duration,
    next: u64,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        Self {
            operations: Bucket::default(),
            bytes: Bucket::default(),
            waiting: BTreeMap::new(),
            lanes: HashMap::new(),
            clock: Duration::ZERO,
            next: 0,
        }
    }
}

impl<T> Queue<T> {
    /// Changes the IOPS and bandwidth limits of the token buckets.
    pub fn set(&mut self, limits: Limits, now: Duration) {
        self.operations.set(limits.iops, now);
        self.bytes.set(limits.bandwidth, now);
    }

    /// Returns the current IOPS and bandwidth limits of the token buckets.
    pub const fn limits(&self) -> Limits {
        Limits { iops: self.operations.rate, bandwidth: self.bytes.rate }
    }

    /// Admits and charges a request if both rate limits allow it and the queue is empty. Returns whether it was
    /// admitted.
    pub fn try_admit(&mut self, lane: Lane, cost: Cost, now: Duration) -> bool {
        let passes = self.waiting.is_empty() && self.free_at() <= now;
        if passes {
            self.clock = self.tag(lane, cost);
            self.charge(cost, now);
        }
        passes
    }

    /// Queues a throttled IO request. [`Self::pop_due`] returns `waiter` when the QoS limits admit it.
    pub fn enqueue(&mut self, lane: Lane, cost: Cost, waiter: T) -> QueuePosition {
        self.next += 1;
        let position = QueuePosition(self.tag(lane, cost), self.next);
        self.waiting.insert(position, QueuedRequest { cost, waiter });
        position
    }

    /// Admits and returns the next throttled IO request, if the QoS limits allow it at `now`.
    pub fn pop_due(&mut self, now: Duration) -> Option<T> {
        if self.free_at() > now {
            return None;
        }
        let (QueuePosition(tag, _), QueuedRequest { cost, waiter }) = self.waiting.pop_first()?;
        self.clock = tag;
        self.charge(cost, now);
        Some(waiter)
    }

    /// Returns when the QoS limits admit the next throttled request, or `None` if none is queued.
    pub fn next_at(&self) -> Option<Duration> {
        (!self.waiting.is_empty()).then(|| self.free_at())
    }

    /// Removes a cancelled IO request from the QoS queue if it is still there.
    pub fn cancel(&mut self, position: QueuePosition) {
        self.waiting.remove(&position);
    }

    /// Drops the fair-queueing state of a closed connection.
    pub fn close_lane(&mut self, lane: Lane) {
        self.lanes.remove(&lane);
    }

    /// Returns the number of IO requests that are queued behind the QoS limits.
    pub fn len(&self) -> usize {
        self.waiting.len()
    }

    /// Whether no IO request is queued behind the QoS limits.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    fn free_at(&self) -> Duration {
        self.operations.free_at.max(self.bytes.free_at)
    }

    fn charge(&mut self, cost: Cost, now: Duration) {
        self.operations.charge(cost.operations, now);
        self.bytes.charge(cost.bytes, now);
    }

    /// Returns the virtual start time of a connection's next request, and advances the connection's time by the
    /// request's cost.
    fn tag(&mut self, lane: Lane, cost: Cost) -> Duration {
        let service_time = self.operations.time_for(cost.operations).max(self.bytes.time_for(cost.bytes));
        let next = self.lanes.entry(lane).or_default();
        let tag = self.clock.max(*next);
        *next = tag.saturating_add(service_time);
        tag
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KIB: u64 = 1024;

    fn limited(iops: u64, bandwidth: u64) -> Queue<usize> {
        let mut queue = Queue::default();
        queue.set(Limits { iops, bandwidth }, Duration::ZERO);
        queue
    }

    fn cost_of(bytes: u64) -> Cost {
        Cost { operations: 1, bytes }
    }

    /// Keeps each lane backlogged at its depth and request size. Returns the bytes per lane after `passes` admissions.
    fn shares(queue: &mut Queue<usize>, sizes: &[u64], depths: &[usize], passes: usize) -> Vec<u64> {
        let mut given = vec![0; sizes.len()];
        for (lane, size) in sizes.iter().enumerate() {
            for _ in 0..depths[lane % depths.len()] {
                queue.enqueue(Lane(lane as u64), cost_of(*size), lane);
            }
        }
        for _ in 0..passes {
            let now = queue.next_at().unwrap();
            let lane = queue.pop_due(now).unwrap();
            given[lane] += sizes[lane];
            queue.enqueue(Lane(lane as u64), cost_of(sizes[lane]), lane);
        }
        given
    }

    #[test]
    fn lanes_share_a_bandwidth_limit_equally_at_any_request_size() {
        let sizes: Vec<_> = (0..64).map(|lane| [4 * KIB, 64 * KIB, 1024 * KIB][lane % 3]).collect();
        let given = shares(&mut limited(0, 100 << 20), &sizes, &[1, 64, 8, 2], 200_000);
        let least = given.iter().min().unwrap();
        let max = given.iter().max().unwrap();
        assert!((*max as f64 / *least as f64) < 1.02, "{least} to {max}");
    }

    #[test]
    fn lanes_share_an_iops_limit_equally() {
        let sizes: Vec<_> = (0..64).map(|lane| [4 * KIB, 1024 * KIB][lane % 2]).collect();
        let given = shares(&mut limited(1_000, 0), &sizes, &[32, 1], 64_000);
        let operations: Vec<_> = given.iter().zip(&sizes).map(|(given, size)| given / size).collect();
        assert!(operations.iter().all(|count| (990..=1_010).contains(count)), "{operations:?}");
    }

    #[test]
    fn an_idle_lane_is_neither_behind_nor_ahead() {
        let mut queue = limited(1_000, 0);
        shares(&mut queue, &[KIB], &[4], 10_000);
        queue.enqueue(Lane(7), cost_of(KIB), 7);
        let passed: Vec<_> = (0..2).map(|_| queue.pop_due(queue.next_at().unwrap()).unwrap()).collect();
        assert!(passed.contains(&7), "an idle lane is served at once: {passed:?}");
        for _ in 0..100 {
            queue.enqueue(Lane(7), cost_of(KIB), 7);
            queue.enqueue(Lane(0), cost_of(KIB), 0);
        }
        let sevens = (0..100).filter(|_| queue.pop_due(queue.next_at().unwrap()) == Some(7)).count();
        assert!((45..=55).contains(&sevens), "an idle lane gains no credit: {sevens} of 100");
    }

    #[test]
    fn a_lane_keeps_its_order_and_drops_cancelled_requests() {
        let mut queue = limited(10, 0);
        let positions: Vec<_> = (0..5).map(|nth| queue.enqueue(Lane(1), cost_of(0), nth)).collect();
        queue.cancel(positions[2]);
        let passed: Vec<_> = std::iter::from_fn(|| queue.pop_due(queue.next_at()?)).collect();
        assert_eq!(passed, [0, 1, 3, 4]);
        queue.cancel(positions[0]);
        assert!(queue.is_empty() && queue.next_at().is_none());
    }

    #[test]
    fn debt_is_paid_off_at_the_new_rate() {
        let mut queue = limited(0, 1_000);
        assert!(queue.try_admit(Lane(1), cost_of(100_000), Duration::from_secs(1)), "a request of any size passes");
        assert!(!queue.try_admit(Lane(1), cost_of(1), Duration::from_secs(90)));
        queue.set(Limits { iops: 0, bandwidth: 100_000 }, Duration::from_secs(1));
        assert!(queue.try_admit(Lane(1), cost_of(1), Duration::from_secs(2)));
        queue.set(Limits::default(), Duration::from_secs(2));
        assert!(
            queue.try_admit(Lane(1), cost_of(u64::MAX), Duration::from_secs(2)) && queue.limits() == Limits::default()
        );
    }

    proptest! {
        #![proptest_config(pflex_proto::test_seed::proptest_config())]

        #[test]
        fn no_limit_is_exceeded_over_any_time(
            iops in prop_oneof![Just(0), 1..5_000_u64],
            bandwidth in prop_oneof![Just(0), 1..50_000_000_u64],
            script in proptest::collection::vec((0..4_u64, 0..300_000_u64, 0..200_u64), 1..200),
        ) {
            let mut queue = limited(iops, bandwidth);
            let mut now = Duration::from_secs(10);
            // The time and cost of each request that the QoS limits admitted.
            let mut passed: Vec<(Duration, Cost)> = Vec::new();
            let mut costs = Vec::new();
            for (lane, bytes, pause_ms) in script {
                let until = now + Duration::from_millis(pause_ms);
                while let Some(at) = queue.next_at().filter(|at| *at <= until) {
                    now = now.max(at);
                    let nth = queue.pop_due(now).unwrap();
                    passed.push((now, costs[nth]));
                }
                now = until;
                costs.push(cost_of(bytes));
                if queue.try_admit(Lane(lane), cost_of(bytes), now) {
                    passed.push((now, cost_of(bytes)));
                } else {
                    queue.enqueue(Lane(lane), cost_of(bytes), costs.len() - 1);
                }
            }
            prop_assert!(!passed.is_empty(), "the first request is always admitted");
            for (from, (began, _)) in passed.iter().enumerate() {
                let mut operations = 0;
                let mut bytes = 0;
                for (at, cost) in &passed[from..] {
                    // The totals checked against the QoS limits exclude the last request, which may be of any size.
                    let time = (*at - *began + BURST).as_secs_f64() + 1e-6;
                    prop_assert!(iops == 0 || operations as f64 <= time * iops as f64 + 1.0);
                    prop_assert!(bandwidth == 0 || bytes as f64 <= time * bandwidth as f64 + 1.0);
                    operations += cost.operations;
                    bytes += cost.bytes;
                }
            }
        }
    }
}
