use pflex_proto::pb::{AlertChanges, SharedAlerts};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::*;
use crate::alert::AlertTracker;

const HOOK: &str = "webhook";

/// A console without IO.
struct Console {
    ledger: Ledger,
    tracker: AlertTracker,
    in_flight: Vec<Notice>,
}

impl Console {
    fn new(name: &str) -> Self {
        let mut ledger = Ledger::new(name);
        ledger.set_duty(HOOK, Duty::Standby);
        Self { ledger, tracker: AlertTracker::new(Vec::new(), 1), in_flight: Vec::new() }
    }

    /// Polls, and exchanges with the MDM.
    fn step(&mut self, faults: &[Finding], mdm: &mut SharedAlerts, duty: Duty, now_ms: u64) {
        self.tracker.apply_findings(faults.to_vec(), now_ms);
        let (put, removed) = self.ledger.changes();
        *mdm = mdm.with(&AlertChanges { put, removed, ..AlertChanges::default() });
        self.ledger.learn(mdm.marks.clone());
        self.ledger.set_duty(HOOK, duty);
        let open = self.tracker.open_alerts();
        let sight = Sight { open: &open, polled_at_ms: Some(now_ms), is_certificate_unknown: &|_| false };
        for (id, who) in self.ledger.merge_acknowledgements(&sight) {
            self.tracker.acknowledge(id, &who, now_ms);
        }
        self.in_flight.extend(self.ledger.due(HOOK, &sight, now_ms));
    }

    fn deliver(&mut self) -> Vec<Notice> {
        let wanted: Vec<_> = self.in_flight.drain(..).filter(|it| self.ledger.is_wanted(&it.ticket)).collect();
        wanted.iter().for_each(|notice| self.ledger.finish(&notice.ticket));
        wanted
    }
}

fn fault(object: &str, severity: Severity) -> Finding {
    Finding { rule: Rule::Server, object: object.to_owned(), severity, text: String::new() }
}

/// Faults come and go, and senders die at any point. Returns the messages that told the receiver nothing new, and the
/// deaths. `records_early` plants the bug of recording a mark before its delivery.
fn simulate(seed: u64, deaths_per_mille: u32, records_early: bool) -> Result<(u32, u32), String> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut consoles = ["a", "b", "c"].map(Console::new);
    let mut mdm = SharedAlerts::default();
    let mut sender = 0;
    let mut is_down = false;
    let mut is_told_down = false;
    let mut repeats = 0;
    let mut deaths = 0;
    for round in 0..300 {
        // The last rounds are quiet.
        let is_quiet = round % 30 >= 26;
        is_down ^= !is_quiet && random.random_ratio(1, 4);
        let faults = Vec::from_iter(is_down.then(|| fault("sds a", Severity::Warning)));
        for (number, console) in consoles.iter_mut().enumerate() {
            console.step(&faults, &mut mdm, if number == sender { Duty::Sender } else { Duty::Standby }, round);
            if records_early {
                let put = console.ledger.edits.values().filter_map(|it| it.mark.clone()).collect();
                let removed = vec![];
                mdm = mdm.with(&AlertChanges { put, removed, ..AlertChanges::default() });
            }
        }
        let dies = !is_quiet && random.random_ratio(deaths_per_mille, 1_000);
        if !dies || random.random() {
            for notice in consoles[sender].deliver() {
                let says_down = notice.event != Event::Resolved;
                repeats += u32::from(std::mem::replace(&mut is_told_down, says_down) == says_down);
            }
        }
        if dies {
            consoles[sender] = Console::new("restarted");
            sender = (sender + 1) % consoles.len();
            deaths += 1;
            // The successor cannot know of an unrecorded message, so the fault must last until it has looked.
            consoles[sender].step(&faults, &mut mdm, Duty::Sender, round);
            for notice in consoles[sender].deliver() {
                let says_down = notice.event != Event::Resolved;
                repeats += u32::from(std::mem::replace(&mut is_told_down, says_down) == says_down);
            }
        }
        if is_quiet && is_told_down != is_down {
            return Err(format!("seed {seed}, round {round}: down is {is_down}, and the receiver was told otherwise"));
        }
    }
    Ok((repeats, deaths))
}

#[test]
fn the_receiver_learns_each_state_and_a_message_repeats_only_after_a_death() {
    for seed in 0..50 {
        assert_eq!(simulate(seed, 0, false), Ok((0, 0)));
        let (repeats, deaths) = simulate(seed, 200, false).unwrap();
        assert!(deaths > 0 && repeats <= deaths, "seed {seed}: {repeats} repeats for {deaths} deaths");
    }
    assert!((0..50).any(|seed| simulate(seed, 200, true).is_err()), "the planted bug was not found");
}

#[test]
fn a_successor_escalates_and_resolves_under_the_first_id() {
    let mut first = Console::new("a");
    let mut second = Console::new("b");
    let mut mdm = SharedAlerts::default();
    second.tracker = AlertTracker::new(Vec::new(), 70);
    let mut sent = |console: &mut Console, faults: &[Finding]| {
        console.step(faults, &mut mdm, Duty::Sender, 0);
        let sent = console.deliver();
        console.step(faults, &mut mdm, Duty::Sender, 0);
        Vec::from_iter(sent.iter().map(|it| format!("{} {} {}", it.event.as_str(), it.console, it.alert.id)))
    };
    let [warning, critical] = [Severity::Warning, Severity::Critical].map(|severity| [fault("sds a", severity)]);
    assert_eq!(sent(&mut first, &warning), ["raised a 1"]);
    assert_eq!(sent(&mut second, &warning), [""; 0]);
    assert_eq!(sent(&mut second, &critical), ["worse a 1"]);
    assert_eq!(sent(&mut second, &warning), [""; 0]);
    assert_eq!(sent(&mut second, &critical), ["worse a 1"]);
    assert_eq!(sent(&mut second, &[]), ["resolved a 1"]);
    assert_eq!(mdm.marks, []);
}

#[test]
fn a_console_without_a_poll_reports_only_the_outage() {
    let mut console = Console::new("a");
    let mut mdm = SharedAlerts::default();
    console.step(&[fault("sds a", Severity::Warning)], &mut mdm, Duty::Sender, 0);
    console.deliver();
    let silence = Finding { rule: Rule::Silent, ..fault("cluster", Severity::Critical) };
    console.tracker.apply_findings(vec![fault("sds b", Severity::Warning), silence], 1);
    let sight = Sight { open: &console.tracker.open_alerts(), polled_at_ms: None, is_certificate_unknown: &|_| false };
    let due = console.ledger.due(HOOK, &sight, 1);
    assert_eq!(Vec::from_iter(due.iter().map(|it| (it.event, it.alert.finding.rule))), [(Event::Raised, Rule::Silent)]);
}

#[test]
fn an_acknowledgement_reaches_a_console_that_lags_and_ends_with_its_alert() {
    let mut first = Console::new("a");
    let mut second = Console::new("b");
    let mut mdm = SharedAlerts::default();
    let mut state = |console: &mut Console, faults: &[Finding], now_ms| {
        console.step(faults, &mut mdm, Duty::Standby, now_ms);
        console.step(faults, &mut mdm, Duty::Standby, now_ms);
        console.tracker.open_alerts().first().map(Alert::state)
    };
    let [warning, critical] = [Severity::Warning, Severity::Critical].map(|severity| [fault("sds a", severity)]);
    state(&mut first, &warning, 0);
    first.tracker.acknowledge(1, "alice", 0);
    state(&mut first, &warning, 0);
    assert_eq!(state(&mut second, &[], 0), None);
    assert_eq!(state(&mut second, &warning, 2_000), Some("acknowledged"));
    assert_eq!(state(&mut second, &critical, 4_000), Some("open"));
    second.tracker.acknowledge(1, "bob", 4_000);
    assert_eq!(state(&mut second, &critical, 4_000), Some("acknowledged"));
    assert_eq!(state(&mut second, &warning, 4_000), Some("acknowledged"));
    assert_eq!(state(&mut second, &critical, 4_000), Some("open"));
    state(&mut second, &[], 6_000);
    state(&mut second, &[], 6_000 + POLL_LAG_MS);
    state(&mut first, &warning, 12_000);
    assert_eq!(state(&mut second, &warning, 14_000), Some("open"));
}
