use super::*;
use crate::replication::limits::TICK;

impl Pacer {
    /// Returns a pacer that pauses for busy applications.
    pub(in crate::worker) fn saturated() -> Self {
        let alone = Activity { seconds: 1.0, requests: 1e4, ..Activity::default() };
        Self { alone, paused_at: Some(SHARE), ..Self::default() }
    }
}

/// A device with an endless background job.
#[derive(Default)]
struct Device {
    pacer: Pacer,
    ticks: u32,
    is_rescuing: bool,
    is_clock_stuck: bool,
}

impl Device {
    /// Runs applications that complete `alone` requests in a tick, or `beside` while the job runs. Returns the job's
    /// share of the time and the applications' share of their throughput, after a few seconds.
    fn run(&mut self, alone: u32, beside: u32) -> (f64, f64) {
        let mut tick = || {
            let runs = !self.pacer.is_paused();
            let requests = if runs { beside } else { alone };
            (0..requests).for_each(|_| self.pacer.record(4096, Duration::from_millis(1)));
            self.ticks += 1;
            let cluster_time = if self.is_clock_stuck { Duration::ZERO } else { TICK * self.ticks };
            self.pacer.tick(Time(0).plus(TICK * self.ticks), cluster_time, self.is_rescuing);
            (f64::from(u8::from(runs)), f64::from(requests) / f64::from(alone.max(1)))
        };
        let ticks: Vec<_> = (0..500).map(|_| tick()).collect();
        let (job, applications) = ticks[100..].iter().fold((0.0, 0.0), |sum, tick| (sum.0 + tick.0, sum.1 + tick.1));
        (job / 400.0, applications / 400.0)
    }
}

#[test]
fn a_job_is_slowed_only_by_what_it_costs_the_applications() {
    let mut device = Device::default();
    assert!(device.run(0, 0).0 > 0.99, "an idle device");
    assert!(device.run(1, 1).0 > 0.99, "20 requests a second");
    assert!(device.run(500, 500).0 > 0.88, "many requests that keep their rate");
    for beside in [500, 200, 50, 0] {
        let (job, applications) = device.run(1000, beside);
        assert!(job > 0.24 && (0.65..0.8).contains(&applications), "{beside}: {job}, {applications}");
    }
    assert!(device.run(100, 100).0 > 0.7, "less demand is no loss");
    assert!(device.run(1, 1).0 > 0.99, "the applications have calmed down");
}

#[test]
fn other_work_keeps_only_its_floor_while_a_last_replica_is_copied() {
    let mut device = Device { is_rescuing: true, ..Device::default() };
    assert!((0.24..0.31).contains(&device.run(0, 0).0));
    assert!(!device.pacer.pauses_resync());
}

#[test]
fn a_pause_ends_although_log_time_stands_still() {
    let mut device = Device::default();
    device.run(1000, 100);
    device.is_clock_stuck = true;
    assert!(device.run(1000, 100).0 > 0.15);
}
