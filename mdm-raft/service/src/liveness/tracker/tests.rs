//! Tests of the failure detector: which servers and devices are declared down, and when.

use pflex_proto::ids::{ByteCount, ProcessId};

use super::*;

const ONE: StreamId = StreamId(1);

fn process(n: u8) -> ProcessId {
    ProcessId::from_bytes([n; 16])
}

fn registered_sds(alive: bool) -> Vec<RegisteredSds> {
    vec![RegisteredSds {
        sds: SdsId(1),
        process: process(1),
        alive,
        is_awaited: false,
        devices: vec![(DeviceId(1), Incarnation(1), alive)],
        is_damped: false,
        damped_devices: Vec::new(),
        dispensable_devices: Vec::new(),
    }]
}

#[test]
fn the_resync_rate_comes_from_heartbeats_and_expires_with_them() {
    let start = Instant::now();
    let at = |s: u64| start + Duration::from_secs(s);
    let mut tracker = Tracker::default();
    let mut send_heartbeat = |s, left, sent| {
        let mut heartbeat = parsed_heartbeat(0, false);
        heartbeat.devices[0].resync = (left, sent);
        tracker.record_heartbeat(at(s), ONE, &heartbeat);
        tracker.resync(at(s)).get(&DeviceId(1)).map(|resync| (resync.left_bytes, resync.bytes_per_second))
    };
    assert_eq!(send_heartbeat(0, 0, 5_000), None, "bytes sent earlier are not a rate");
    assert_eq!(send_heartbeat(1, 9_000, 5_000), Some((9_000, 0)));
    assert_eq!(send_heartbeat(2, 8_000, 6_000), Some((8_000, 1_000)));
    assert_eq!(send_heartbeat(3, 6_000, 8_000), Some((6_000, 1_300)), "the rate is a moving average");
    assert_eq!(send_heartbeat(4, 0, 8_000), None, "all is sent");
    send_heartbeat(5, 6_000, 9_000);
    assert!(tracker.resync(at(60)).is_empty(), "old statistics expire");
}

#[test]
fn a_server_gives_up_a_device_by_closing_it_or_by_a_long_silence() {
    let start = Instant::now();
    let at = |s: u64| start + Duration::from_secs(s);
    let mut tracker = Tracker::default();
    let given_up = |tracker: &Tracker, s, n| tracker.has_given_up(at(s), SdsId(1), Some(process(n)), DeviceId(1));
    assert!(!given_up(&tracker, 900, 1), "a leader that has not begun to listen knows nothing");
    tracker.scan(at(0), &[], &Thresholds::from_settings(&Settings::default()), false);
    assert_eq!([69, 70].map(|s| given_up(&tracker, s, 1)), [false, true]);

    let mut heartbeat = ParsedHeartbeat { unanswered: Duration::from_secs(90), ..parsed_heartbeat(0, false) };
    heartbeat.devices[0].journal_groups = 7;
    tracker.record_heartbeat(at(100), ONE, &heartbeat);
    tracker.stream_ended(at(100), SdsId(1), ONE);
    tracker.record_connection_refused(SdsId(1), process(1));
    assert_eq!([169, 170].map(|s| given_up(&tracker, s, 1)), [false, true], "a firewall may refuse connections");

    tracker.record_heartbeat(at(200), ONE, &ParsedHeartbeat { process: process(2), devices: Vec::new(), ..heartbeat });
    assert_eq!([2, 3].map(|n| given_up(&tracker, 200, n)), [true, false], "only the registered process counts");
    assert_eq!(tracker.journals()[&DeviceId(1)], (Incarnation(1), 7));
}

fn parsed_heartbeat(completed_ios: u64, waiting: bool) -> ParsedHeartbeat {
    let device = DeviceHeartbeat {
        device: DeviceId(1),
        incarnation: Incarnation(1),
        completed_ios,
        waiting,
        failed: None,
        resync: (0, 0),
        disk: (0, 0),
        crawling_for: Duration::ZERO,
        faults: DeviceFaults::default(),
        scrub: ReportedScrub::default(),
        journal_groups: 0,
        no_space: Vec::new(),
        space: None,
    };
    ParsedHeartbeat {
        sds: SdsId(1),
        process: process(1),
        applied: Revision(5),
        newest_key: KeyId(1),
        devices: vec![device],
        unanswered: Duration::ZERO,
        ended_peers: Vec::new(),
    }
}

#[test]
fn a_new_leader_takes_a_peers_word_for_the_stream_that_it_never_had() {
    let start = Instant::now();
    let at = |ms| start + Duration::from_millis(ms);
    let thresholds = Thresholds::from_settings(&Settings::default());
    let peer = RegisteredSds { sds: SdsId(2), devices: Vec::new(), ..registered_sds(true).remove(0) };
    let servers = [registered_sds(true).remove(0), peer];
    for case in 0..8 {
        let [is_heard, is_current, refuses] = [1, 2, 4].map(|bit| case & bit != 0);
        let mut tracker = Tracker::default();
        if is_heard {
            tracker.record_heartbeat(at(0), ONE, &parsed_heartbeat(0, false));
        }
        let ended_peers = vec![(DeviceId(1), Incarnation(is_current.into()))];
        let word = ParsedHeartbeat { sds: SdsId(2), devices: Vec::new(), ended_peers, ..parsed_heartbeat(0, false) };
        tracker.record_heartbeat(at(0), StreamId(2), &word);
        assert_eq!(tracker.scan(at(0), &servers, &thresholds, false).verdicts, []);
        if refuses {
            tracker.record_connection_refused(SdsId(1), process(1));
        }
        let verdicts = tracker.scan(at(200), &servers, &thresholds, false).verdicts;
        let is_dead = matches!(verdicts[..], [LivenessVerdict::Down { sds: SdsId(1), proven: true, .. }]);
        assert_eq!((is_dead, verdicts.len()), if !is_heard && is_current && refuses { (true, 1) } else { (false, 0) });
    }
}

#[test]
fn a_heartbeat_in_flight_does_not_undo_an_announced_shutdown() {
    let start = Instant::now();
    let mut tracker = Tracker::default();
    tracker.record_heartbeat(start, ONE, &parsed_heartbeat(0, false));
    tracker.record_shutdown(start, SdsId(1), process(1));
    tracker.record_heartbeat(start, ONE, &parsed_heartbeat(0, false));
    let thresholds = Thresholds::from_settings(&Settings::default());
    assert_eq!(tracker.scan(start, &registered_sds(false), &thresholds, false).verdicts, []);
    tracker.record_heartbeat(start, ONE, &ParsedHeartbeat { process: process(2), ..parsed_heartbeat(0, false) });
    let restarted = vec![RegisteredSds { process: process(2), ..registered_sds(false).remove(0) }];
    assert_eq!(
        tracker.scan(start, &restarted, &thresholds, false).verdicts.len(),
        1,
        "heartbeats of the next process count"
    );
}

#[test]
fn death_after_a_shutdown_is_proven_when_pgs_wait_for_unflushed_writes() {
    let start = Instant::now();
    let at = |ms| start + Duration::from_millis(ms);
    let thresholds = Thresholds::from_settings(&Settings::default());
    let awaited = [RegisteredSds { is_awaited: true, ..registered_sds(false).remove(0) }];
    for heard_by_this_leader in [true, false] {
        let mut tracker = Tracker::default();
        let mut now = 0;
        if heard_by_this_leader {
            tracker.record_heartbeat(at(now), ONE, &parsed_heartbeat(0, false));
            tracker.record_shutdown(at(now), SdsId(1), process(1));
        } else {
            // Scan twenty times a second, or failure detection would assume that the leader was paused.
            while tracker.to_probe().is_empty() {
                assert_eq!(tracker.scan(at(now), &awaited, &thresholds, false).verdicts, []);
                now += 50;
                assert!(now < 10_000, "the server is never probed");
            }
        }
        assert_eq!(tracker.to_probe(), [(SdsId(1), process(1))]);
        tracker.record_connection_refused(SdsId(1), process(1));
        now += 200;
        assert_eq!(
            tracker.scan(at(now), &registered_sds(false), &thresholds, false).verdicts,
            [],
            "no PG waits for the server"
        );
        let verdicts = tracker.scan(at(now), &awaited, &thresholds, false).verdicts;
        assert!(matches!(verdicts[..], [LivenessVerdict::Down { proven: true, .. }]), "{verdicts:?}");
    }
}

#[test]
fn free_space_comes_from_the_last_heartbeat() {
    let start = Instant::now();
    let mut tracker = Tracker::default();
    let space = |free| DeviceSpace { free: ByteCount(free), usable: ByteCount(100), used: ByteCount(100 - free) };
    for free in [100, 40] {
        let mut heartbeat = parsed_heartbeat(0, false);
        heartbeat.devices[0].space = Some(space(free));
        tracker.record_heartbeat(start, ONE, &heartbeat);
        assert_eq!(tracker.free_space(start), BTreeMap::from([(DeviceId(1), space(free))]));
    }
    assert!(tracker.free_space(start + Duration::from_secs(60)).is_empty(), "old statistics expire");
}

#[test]
fn a_one_way_link_times_out_from_the_last_reply_received() {
    let start = Instant::now();
    let at = |ms| start + Duration::from_millis(ms);
    let mut tracker = Tracker::default();
    tracker.record_heartbeat(at(0), ONE, &parsed_heartbeat(0, false));
    tracker.record_heartbeat(at(1_000), ONE, &parsed_heartbeat(0, false));
    assert_eq!(tracker.silence(at(1_000), SdsId(1)), Some(Duration::ZERO));
    tracker.record_heartbeat(
        at(1_140),
        ONE,
        &ParsedHeartbeat { unanswered: Duration::from_millis(1_140), ..parsed_heartbeat(0, false) },
    );
    assert_eq!(tracker.silence(at(1_200), SdsId(1)), Some(Duration::from_millis(1_200)));
    tracker.record_heartbeat(at(2_000), ONE, &parsed_heartbeat(0, false));
    assert_eq!(tracker.silence(at(2_000), SdsId(1)), Some(Duration::ZERO), "the answer was only late");
}

#[test]
fn a_process_is_alive_while_it_sends_heartbeats_and_its_exit_is_seen_at_once() {
    let start = Instant::now();
    let at = |ms: u64| start + Duration::from_millis(ms);
    let silence = Duration::from_secs(3);
    let mut tracker = Tracker::default();
    let status_at = |tracker: &Tracker, ms, n| tracker.process_status(at(ms), SdsId(1), process(n), silence);
    assert_eq!(status_at(&tracker, 0, 1), ProcessStatus::Unknown);
    tracker.scan(at(0), &registered_sds(true), &Thresholds::from_settings(&Settings::default()), true);
    assert_eq!(status_at(&tracker, 2_900, 1), ProcessStatus::Unknown, "a new leader has no heartbeats yet");
    assert_eq!(status_at(&tracker, 3_000, 1), ProcessStatus::Dead);
    tracker.record_heartbeat(at(4_000), ONE, &parsed_heartbeat(0, false));
    assert_eq!(status_at(&tracker, 4_500, 1), ProcessStatus::Alive(Duration::from_millis(500)));
    assert_eq!(status_at(&tracker, 4_500, 2), ProcessStatus::Unknown, "a different process of the same server");
    assert_eq!(status_at(&tracker, 7_000, 1), ProcessStatus::Dead, "a host without power breaks no stream");
    tracker.stream_ended(at(4_600), SdsId(1), ONE);
    assert_eq!(status_at(&tracker, 4_600, 1), ProcessStatus::Dead, "a restart need not wait");
}

/// Runs one failure detection scan with the default timeouts.
fn verdicts(tracker: &mut Tracker, now: Instant, servers: &[RegisteredSds]) -> Vec<LivenessVerdict> {
    verdicts_with(&Thresholds::from_settings(&Settings::default()), tracker, now, servers)
}

/// Scans with two more healthy servers, so that one failure does not trip the mass-failure guard.
fn verdicts_with(
    thresholds: &Thresholds,
    tracker: &mut Tracker,
    now: Instant,
    servers: &[RegisteredSds],
) -> Vec<LivenessVerdict> {
    let others = [SdsId(101), SdsId(102)];
    for sds in others {
        tracker.record_heartbeat(
            now,
            StreamId(sds.get().into()),
            &ParsedHeartbeat { sds, devices: Vec::new(), ..parsed_heartbeat(0, false) },
        );
    }
    let servers: Vec<RegisteredSds> = servers.iter().cloned().chain(others.map(without_devices)).collect();
    tracker.scan(now, &servers, thresholds, false).verdicts
}

fn without_devices(sds: SdsId) -> RegisteredSds {
    RegisteredSds { sds, devices: Vec::new(), ..registered_sds(true).remove(0) }
}

/// A fixture of three servers that failure detection scans every 100 ms.
struct ThreeServers {
    tracker: Tracker,
    start: Instant,
    ms: u64,
    is_confirming: bool,
}

impl ThreeServers {
    fn new(is_confirming: bool) -> Self {
        Self { tracker: Tracker::default(), start: Instant::now(), ms: 0, is_confirming }
    }

    /// Runs for `ms` with heartbeats only from `who`. Returns the servers declared down, and the times at which a
    /// leadership transfer was requested.
    fn run_with_heartbeats_from(&mut self, who: &[u32], ms: u64) -> (BTreeSet<u32>, Vec<u64>) {
        let servers = [1, 2, 3].map(|n| without_devices(SdsId(n)));
        let thresholds = Thresholds::from_settings(&Settings::default());
        let mut down = BTreeSet::new();
        let mut transfers = Vec::new();
        let end = self.ms + ms;
        while self.ms < end {
            let now = self.start + Duration::from_millis(self.ms);
            for n in who {
                let heartbeat = ParsedHeartbeat { sds: SdsId(*n), devices: Vec::new(), ..parsed_heartbeat(0, false) };
                self.tracker.record_heartbeat(now, StreamId((*n).into()), &heartbeat);
            }
            let findings = self.tracker.scan(now, &servers, &thresholds, self.is_confirming);
            if findings.should_transfer {
                transfers.push(self.ms);
            }
            down.extend(findings.verdicts.iter().filter_map(|verdict| match verdict {
                LivenessVerdict::Down { sds, .. } => Some(sds.get()),
                LivenessVerdict::DevicesDown { .. } | LivenessVerdict::Returned { .. } => None,
            }));
            self.ms += 100;
        }
        (down, transfers)
    }
}

#[test]
fn each_mass_failure_trips_the_guard_again() {
    let mut three = ThreeServers::new(false);
    three.run_with_heartbeats_from(&[1, 2, 3], 5_000);
    let (down, first) = three.run_with_heartbeats_from(&[1], 5_000);
    assert_eq!((down.len(), first.len()), (0, 1), "one leadership transfer is requested");
    three.run_with_heartbeats_from(&[1, 2, 3], 1_000);
    let (down, second) = three.run_with_heartbeats_from(&[1], 5_000);
    assert_eq!((down.len(), second.len()), (0, 1), "this is another fault");
    let (down, more) = three.run_with_heartbeats_from(&[1], 2_000);
    assert_eq!((down, more.len()), ([2, 3].into(), 0), "the transfer failed and heartbeats did not resume");
}

#[test]
fn a_successor_confirms_a_held_mass_failure_and_holds_the_next() {
    assert_eq!(ThreeServers::new(true).run_with_heartbeats_from(&[1], 4_000), ([2, 3].into(), vec![]));
    let mut three = ThreeServers::new(true);
    assert_eq!(
        three.run_with_heartbeats_from(&[1, 2, 3], 1_000),
        ([].into(), vec![]),
        "the new leader receives all heartbeats"
    );
    let (down, transfers) = three.run_with_heartbeats_from(&[1], 5_000);
    assert_eq!((down.len(), transfers.len()), (0, 1));
}

/// Scans every 100 ms until the first verdict, at most until `until`. Calls `send_heartbeat` before each scan.
fn first_verdict(
    tracker: &mut Tracker,
    start: Instant,
    until: u64,
    servers: &[RegisteredSds],
    mut send_heartbeat: impl FnMut(&mut Tracker, u64),
) -> Option<(u64, LivenessVerdict)> {
    for ms in (0..=until).step_by(100) {
        send_heartbeat(tracker, ms);
        if let Some(verdict) = verdicts(tracker, start + Duration::from_millis(ms), servers).pop() {
            return Some((ms, verdict));
        }
    }
    None
}

#[test]
fn a_new_leader_gives_every_server_the_full_timeout() {
    let found = first_verdict(&mut Tracker::default(), Instant::now(), 5_000, &registered_sds(true), |_, _| {});
    assert!(matches!(found, Some((3_000, LivenessVerdict::Down { .. }))), "{found:?}");
}

#[test]
fn a_server_that_sends_heartbeats_stays_active() {
    let start = Instant::now();
    let found = first_verdict(&mut Tracker::default(), start, 10_000, &registered_sds(true), |tracker, ms| {
        if ms % 1_000 == 0 {
            tracker.record_heartbeat(start + Duration::from_millis(ms), ONE, &parsed_heartbeat(0, false));
        }
    });
    assert_eq!(found, None);
}

#[test]
fn a_refused_connection_after_a_broken_stream_marks_a_server_down_early() {
    let start = Instant::now();
    let found = first_verdict(&mut Tracker::default(), start, 5_000, &registered_sds(true), |tracker, ms| match ms {
        0 => tracker.record_heartbeat(start, ONE, &parsed_heartbeat(0, false)),
        100 => {
            tracker.record_connection_refused(SdsId(1), process(1));
            assert!(tracker.to_probe().is_empty(), "a server with an open stream is not probed");
            tracker.stream_ended(start + Duration::from_millis(ms), SdsId(1), ONE);
            assert_eq!(tracker.to_probe(), [(SdsId(1), process(1))]);
            // The server's port refuses connections at once, but that proves its death only after a delay.
            tracker.record_connection_refused(SdsId(1), process(1));
        }
        _ => {}
    });
    assert!(matches!(found, Some((200, LivenessVerdict::Down { proven: true, .. }))), "{found:?}");
}

#[test]
fn without_proof_of_death_only_timeouts_count() {
    let start = Instant::now();
    let mut tracker = Tracker::default();
    let thresholds = Thresholds { refused_is_proof: false, ..Thresholds::from_settings(&Settings::default()) };
    tracker.record_heartbeat(start, ONE, &parsed_heartbeat(0, false));
    tracker.stream_ended(start, SdsId(1), ONE);
    tracker.record_connection_refused(SdsId(1), process(1));
    let mut scan_at =
        |ms| verdicts_with(&thresholds, &mut tracker, start + Duration::from_millis(ms), &registered_sds(true));
    assert!((0..3_000).step_by(500).all(|ms| scan_at(ms).is_empty()));
    assert!(matches!(scan_at(3_000).as_slice(), [LivenessVerdict::Down { proven: false, .. }]));
}

#[test]
fn a_broken_stream_alone_proves_nothing() {
    let start = Instant::now();
    let found = first_verdict(&mut Tracker::default(), start, 5_000, &registered_sds(true), |tracker, ms| match ms {
        0 => tracker.record_heartbeat(start, ONE, &parsed_heartbeat(0, false)),
        100 => tracker.stream_ended(start + Duration::from_millis(ms), SdsId(1), ONE),
        // The server reconnects; the late end of its old heartbeat stream is ignored.
        500 => tracker.record_heartbeat(start + Duration::from_millis(ms), StreamId(2), &parsed_heartbeat(0, false)),
        600 => tracker.stream_ended(start + Duration::from_millis(ms), SdsId(1), ONE),
        _ => {}
    });
    assert!(matches!(found, Some((3_500, LivenessVerdict::Down { .. }))), "{found:?}");
}

#[test]
fn a_paused_leader_declares_no_server_down() {
    let start = Instant::now();
    let mut tracker = Tracker::default();
    tracker.record_heartbeat(start, ONE, &parsed_heartbeat(0, false));
    assert!(verdicts(&mut tracker, start, &registered_sds(true)).is_empty());
    assert!(verdicts(&mut tracker, start + Duration::from_secs(60), &registered_sds(true)).is_empty());
}

#[test]
fn a_down_server_returns_when_heartbeats_resume() {
    let start = Instant::now();
    let mut tracker = Tracker::default();
    assert!(verdicts(&mut tracker, start, &registered_sds(false)).is_empty(), "without a heartbeat it stays down");
    tracker.record_heartbeat(start, ONE, &parsed_heartbeat(0, false));
    let devices = vec![(DeviceId(1), Incarnation(1))];
    let returned = LivenessVerdict::Returned { sds: SdsId(1), process: process(1), devices };
    assert_eq!(verdicts(&mut tracker, start, &registered_sds(false)), [returned]);
}

#[test]
fn a_stalled_device_goes_down_and_returns_with_progress() {
    let start = Instant::now();
    let mut tracker = Tracker::default();
    let found = first_verdict(&mut tracker, start, 10_000, &registered_sds(true), |tracker, ms| {
        if ms % 1_000 == 0 {
            // The device completes IO until 2 s, then hangs.
            tracker.record_heartbeat(start + Duration::from_millis(ms), ONE, &parsed_heartbeat(ms.min(2_000), true));
        }
    });
    assert!(matches!(found, Some((7_000, LivenessVerdict::DevicesDown { .. }))), "{found:?}");
    let later = start + Duration::from_millis(7_500);
    tracker.record_heartbeat(later, ONE, &parsed_heartbeat(3_000, true));
    let mut partly = registered_sds(true);
    partly[0].devices[0].2 = false;
    assert!(matches!(verdicts(&mut tracker, later, &partly).as_slice(), [LivenessVerdict::Returned { .. }]));
}

#[test]
fn a_crawling_device_goes_down_only_if_it_is_dispensable() {
    for dispensable_devices in [vec![DeviceId(1)], Vec::new()] {
        let start = Instant::now();
        let expected = (!dispensable_devices.is_empty()).then_some(5_000);
        let servers = [RegisteredSds { dispensable_devices, ..registered_sds(true).remove(0) }];
        let found = first_verdict(&mut Tracker::default(), start, 10_000, &servers, |tracker, ms| {
            let mut heartbeat = parsed_heartbeat(ms, true);
            heartbeat.devices[0].crawling_for = Duration::from_millis(ms);
            tracker.record_heartbeat(start + Duration::from_millis(ms), ONE, &heartbeat);
        });
        assert!(found.iter().all(|(_, verdict)| matches!(verdict, LivenessVerdict::DevicesDown { .. })));
        assert_eq!(found.map(|(ms, _)| ms), expected);
    }
}

#[test]
fn a_new_process_starts_afresh() {
    let start = Instant::now();
    let mut tracker = Tracker::default();
    tracker.record_heartbeat(start, ONE, &parsed_heartbeat(0, false));
    let mut restarted = registered_sds(true);
    restarted[0].process = process(2);
    assert!(verdicts(&mut tracker, start + Duration::from_millis(900), &restarted).is_empty());
    assert_eq!(tracker.applied(SdsId(1), process(1)), None);
    assert_eq!(tracker.applied(SdsId(1), process(2)), None, "nothing is confirmed before a heartbeat");
}

#[test]
fn simultaneous_failures_are_held_together_despite_staggered_heartbeats() {
    let start = Instant::now();
    let servers: Vec<RegisteredSds> = (1..=3)
        .map(|n| RegisteredSds {
            sds: SdsId(n),
            process: process(1),
            alive: true,
            is_awaited: false,
            devices: Vec::new(),
            is_damped: false,
            damped_devices: Vec::new(),
            dispensable_devices: Vec::new(),
        })
        .collect();
    let thresholds = Thresholds::from_settings(&Settings::default());
    let mut tracker = Tracker::default();
    for ms in (0..=12_000_u64).step_by(50) {
        let now = start + Duration::from_millis(ms);
        // The servers' heartbeats are staggered by 400 ms; servers 2 and 3 stop at the same time.
        for n in 1..=3_u32 {
            if (ms + 400 * u64::from(n)).is_multiple_of(1_000) && (n == 1 || ms <= 5_000) {
                let heartbeat = ParsedHeartbeat { sds: SdsId(n), devices: Vec::new(), ..parsed_heartbeat(0, false) };
                tracker.record_heartbeat(now, StreamId(n.into()), &heartbeat);
            }
        }
        let findings = tracker.scan(now, &servers, &thresholds, false);
        assert!(findings.verdicts.is_empty(), "at {ms} ms: {findings:?}");
        if let Some(held) = findings.held {
            assert_eq!(held, MassFailure { silent: 2, total: 3 });
            return;
        }
    }
    panic!("two of three are silent and nothing was held");
}

#[test]
fn the_guard_holds_timeouts_but_not_a_proof_of_death() {
    let start = Instant::now();
    let late = start + Duration::from_millis(3_000);
    let servers: Vec<RegisteredSds> = (1..=3)
        .map(|n| RegisteredSds {
            sds: SdsId(n),
            process: process(1),
            alive: true,
            is_awaited: false,
            devices: Vec::new(),
            is_damped: false,
            damped_devices: Vec::new(),
            dispensable_devices: Vec::new(),
        })
        .collect();
    let thresholds = Thresholds::from_settings(&Settings::default());
    let mut tracker = Tracker::default();
    for n in 1..=3 {
        let heartbeat = ParsedHeartbeat { sds: SdsId(n), devices: Vec::new(), ..parsed_heartbeat(0, false) };
        tracker.record_heartbeat(start, StreamId(n.into()), &heartbeat);
    }
    let mut at = |now| {
        // Pretend that failure detection has just scanned, or it would assume that the leader was paused.
        tracker.last_tick = Some(now);
        tracker.scan(now, &servers, &thresholds, false)
    };
    assert!(at(start).verdicts.is_empty());
    let findings = at(late);
    assert_eq!(findings.held, Some(MassFailure { silent: 3, total: 3 }));
    assert!(findings.verdicts.is_empty());

    for n in 1..=3 {
        tracker.stream_ended(start, SdsId(n), StreamId(n.into()));
        tracker.record_connection_refused(SdsId(n), process(1));
    }
    tracker.last_tick = Some(late);
    let findings = tracker.scan(late, &servers, &thresholds, false);
    assert_eq!((findings.held, findings.verdicts.len()), (None, 3), "proof of death bypasses the guard");
}

#[test]
fn streams_that_open_again_and_again_without_a_heartbeat_are_noticed() {
    let start = Instant::now();
    let at = |s: u64| start + Duration::from_secs(s);
    let mut tracker = Tracker::default();
    tracker.record_heartbeat(at(0), ONE, &parsed_heartbeat(0, false));
    tracker.stream_opened(at(5), SdsId(1));
    assert_eq!(tracker.streams_without_heartbeats(at(9)), [], "its first heartbeat may be on its way");
    tracker.stream_opened(at(10), SdsId(1));
    assert_eq!(tracker.streams_without_heartbeats(at(11)), [SdsId(1)]);
    assert_eq!(tracker.streams_without_heartbeats(at(60)), [], "it has stopped trying");
    tracker.stream_opened(at(61), SdsId(1));
    tracker.record_heartbeat(at(61), ONE, &parsed_heartbeat(0, false));
    assert_eq!(tracker.streams_without_heartbeats(at(62)), []);
    tracker.stream_opened(at(70), SdsId(1));
    tracker.heartbeat_refused(SdsId(1));
    tracker.stream_opened(at(75), SdsId(1));
    assert_eq!(tracker.streams_without_heartbeats(at(76)), [], "as after a restore: the link is not at fault");
}
