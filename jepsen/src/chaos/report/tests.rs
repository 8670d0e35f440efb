//! Tests the report on journals with chosen times.

use std::{fs, io::Write as _};

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{summary::Summary, *};
use crate::chaos::{
    journal::{Entry, Event, Outcome},
    workloads::Checked,
};

/// A journal whose events may be added in any order. Times are in ms.
#[derive(Default)]
struct Script(Vec<(u64, Event)>);

impl Script {
    fn operation(&mut self, (workload, client): (&str, u32), operation: &str, span_ms: (u64, u64), outcome: Outcome) {
        let invoke = self.0.len() as u64;
        let workload = workload.to_owned();
        let operation = operation.to_owned();
        self.0.push((span_ms.0, Event::Invoke { workload, client, operation, value: json!([1, 2]) }));
        let value = if outcome == Outcome::Ok { json!([1, 2]) } else { json!("closed") };
        self.0.push((span_ms.1, Event::Complete { invoke, outcome, value }));
    }

    fn round(&mut self, nemesis: &str, begin_ms: u64, end_ms: u64, healthy_ms: Option<u64>) {
        self.0.extend([(begin_ms, Event::FaultBegin { nemesis: nemesis.to_owned() }), (end_ms, Event::FaultEnd)]);
        self.0.extend(healthy_ms.map(|at_ms| (at_ms, Event::Healthy)));
    }

    fn leader(&mut self, at_ms: u64, name: Option<&str>) {
        self.0.push((at_ms, Event::Leader { name: name.map(str::to_owned) }));
    }

    fn note(&mut self, at_ms: u64, text: &str) {
        self.0.push((at_ms, Event::Note { text: text.to_owned() }));
    }

    fn entries(&self) -> impl Iterator<Item = Entry> {
        let mut order: Vec<_> = (0..self.0.len()).collect();
        order.sort_by_key(|position| self.0[*position].0);
        let mut indexes = vec![0; order.len()];
        (0..).zip(order).map(move |(index, position)| {
            indexes[position] = index;
            let (at_ms, mut event) = self.0[position].clone();
            if let Event::Complete { invoke, .. } = &mut event {
                *invoke = indexes[*invoke as usize];
            }
            Entry { index, at_us: at_ms * 1_000, event }
        })
    }

    fn summary(&self) -> Summary {
        let mut builder = SummaryBuilder::default();
        self.entries().for_each(|entry| builder.add(entry));
        builder.finish()
    }

    /// Returns each round's stalls of block IO and of metadata writes.
    fn stalls_ms(&self) -> Vec<[Option<u64>; 2]> {
        self.summary().rounds.iter().map(|round| round.stall_us.map(|us| Some(us? / 1_000))).collect()
    }

    fn report(&self, verdict: &Verdict) -> Report {
        let dir = tempfile::tempdir().unwrap();
        let mut file = BufWriter::new(File::create(dir.path().join(journal::FILE)).unwrap());
        self.entries().for_each(|entry| writeln!(file, "{}", serde_json::to_string(&entry).unwrap()).unwrap());
        file.flush().unwrap();
        Report { terminal: write(dir.path(), verdict).unwrap(), dir }
    }
}

struct Report {
    dir: TempDir,
    terminal: String,
}

impl Report {
    fn file(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join(name)).unwrap()
    }

    fn assert_fits_the_terminal(&self) {
        let mut lines = self.terminal.lines().filter(|line| !line.starts_with("Report: "));
        assert!(lines.all(|line| line.chars().count() <= 100), "{}", self.terminal);
    }
}

const BLOCK_CLIENT: (&str, u32) = ("registers", 0);
const METADATA_CLIENT: (&str, u32) = ("metadata", 0);

fn passed() -> Verdict {
    Verdict {
        command: "make chaos SEED=1".to_owned(),
        cluster: "pflex: 3 MDMs".to_owned(),
        workloads: vec![("registers".to_owned(), Checked { operations: 1_234, ..Checked::default() })],
        liveness: vec![("a scrub ends clean".to_owned(), Ok(()))],
        skipped: vec![("partition".to_owned(), "needs root".to_owned())],
        ..Verdict::default()
    }
}

#[test]
fn a_stall_is_the_whole_of_the_longest_wait_that_overlaps_the_round() {
    let mut script = Script::default();
    script.operation(BLOCK_CLIENT, "write", (0, 900), Outcome::Ok);
    script.round("kill", 1_000, 2_000, Some(3_000));
    script.operation(BLOCK_CLIENT, "write", (1_100, 1_200), Outcome::Ok);
    script.operation(BLOCK_CLIENT, "read", (2_900, 3_400), Outcome::Ok);
    script.operation(BLOCK_CLIENT, "write", (3_500, 4_900), Outcome::Ok);
    script.round("pause", 5_000, 6_000, Some(7_000));
    assert_eq!(script.stalls_ms(), [[Some(500), None], [None, None]]);
}

#[test]
fn a_client_that_fails_fast_is_stalled_until_its_next_answer() {
    let mut script = Script::default();
    script.round("kill", 1_000, 2_000, Some(3_000));
    script.operation(BLOCK_CLIENT, "write", (1_100, 1_101), Outcome::Unknown);
    script.operation(BLOCK_CLIENT, "read", (1_500, 1_501), Outcome::Fail);
    script.operation(("registers", 1), "read", (1_600, 1_601), Outcome::Ok);
    script.operation(BLOCK_CLIENT, "read", (2_500, 2_600), Outcome::Ok);
    assert_eq!(script.stalls_ms(), [[Some(1_500), None]]);
}

#[test]
fn metadata_reads_and_other_workloads_are_not_measured() {
    let mut script = Script::default();
    script.round("kill", 1_000, 2_000, Some(9_000));
    script.operation(METADATA_CLIENT, "list-volumes", (1_000, 3_000), Outcome::Ok);
    script.operation(METADATA_CLIENT, "create", (3_100, 3_300), Outcome::Ok);
    script.operation(METADATA_CLIENT, "create", (4_000, 4_010), Outcome::Ok);
    script.operation(("lifecycle", 0), "create", (1_000, 8_000), Outcome::Ok);
    assert_eq!(script.stalls_ms(), [[None, Some(200)]]);
}

#[test]
fn a_wait_without_an_answer_counts_and_the_round_is_never_healthy() {
    let mut script = Script::default();
    script.round("kill", 1_000, 2_000, None);
    script.operation(BLOCK_CLIENT, "write", (1_500, 61_500), Outcome::Unknown);
    script.note(70_000, "the faults are over");
    let row = &tables::by_nemesis(&script.summary()).rows[0];
    assert_eq!(row, &["kill", "1", "1", "0", "60.0 s", "60.0 s", "-", "-", "-", "never"]);
}

#[test]
fn the_terminal_shows_the_tables_and_ends_with_the_verdict() {
    let mut script = Script::default();
    script.leader(0, Some("mdm1"));
    script.round("kill-leader", 1_000, 2_000, Some(2_500));
    script.leader(1_100, None);
    script.leader(1_300, Some("mdm2"));
    script.operation(METADATA_CLIENT, "create", (1_050, 1_310), Outcome::Ok);
    script.operation(BLOCK_CLIENT, "write", (1_100, 1_102), Outcome::Ok);
    script.round("pause", 4_000, 6_000, Some(9_000));
    script.leader(4_100, None);
    script.leader(4_200, Some("mdm2"));
    script.operation(BLOCK_CLIENT, "write", (4_100, 4_200), Outcome::Unknown);
    script.operation(BLOCK_CLIENT, "read", (4_300, 5_600), Outcome::Ok);
    let report = script.report(&passed());
    let expected = "
                                  leader  block IO stall  metadata stall  time to healthy
nemesis      rounds  operations  changes     p50     max     p50     max      p50     max
kill-leader       1           2        1  2.0 ms  2.0 ms  260 ms  260 ms   500 ms  500 ms
pause             1           2        0   1.5 s   1.5 s       -       -    3.0 s   3.0 s
all               2           4        1  2.0 ms   1.5 s  260 ms  260 ms   500 ms   3.0 s

workload   operations checked  unknown outcomes  violations
registers               1,234                 1           0

Liveness:
  ok      a scrub ends clean

Skipped:
  partition: needs root

Report: DIR/report.html
PASS: no violation in 1,234 operations and 2 rounds of faults";
    assert_eq!(report.terminal.replace(report.dir.path().to_str().unwrap(), "DIR"), expected);
    let again = write(report.dir.path(), &saved_verdict(report.dir.path()).unwrap()).unwrap();
    assert_eq!(again, report.terminal);
}

#[test]
fn an_empty_run_is_reported_as_failed() {
    let report = Script::default().report(&Verdict::default());
    assert!(report.terminal.ends_with("\nFAIL: 1 problem in 0 operations and 0 rounds of faults"));
    assert!(report.file(PAGE).contains("no workload ran"));
    assert!(!report.file(TIMELINE).contains("NaN"));
}

#[test]
fn the_edn_history_gives_a_client_a_new_process_after_an_unknown_outcome() {
    let mut script = Script::default();
    script.operation(BLOCK_CLIENT, "read", (1, 2), Outcome::Fail);
    script.operation(BLOCK_CLIENT, "write", (3, 4), Outcome::Unknown);
    script.operation(BLOCK_CLIENT, "read", (5, 6), Outcome::Ok);
    script.round("kill", 7, 8, None);
    let value = json!({"a b": [Value::Null, u64::MAX], "name": "\"x\"\n\u{1b}"});
    script.0.push((9, Event::Invoke { workload: "metadata".into(), client: 0, operation: "create".into(), value }));
    let expected = r#"{:index 0, :time 1000000, :type :invoke, :process 0, :f :read, :value [1 2], :workload :registers}
{:index 1, :time 2000000, :type :fail, :process 0, :f :read, :value [1 2], :workload :registers, :error "closed"}
{:index 2, :time 3000000, :type :invoke, :process 0, :f :write, :value [1 2], :workload :registers}
{:index 3, :time 4000000, :type :info, :process 0, :f :write, :value [1 2], :workload :registers, :error "closed"}
{:index 4, :time 5000000, :type :invoke, :process 1, :f :read, :value [1 2], :workload :registers}
{:index 5, :time 6000000, :type :ok, :process 1, :f :read, :value [1 2], :workload :registers}
{:index 6, :time 7000000, :type :info, :process :nemesis, :f :start, :value "kill"}
{:index 7, :time 8000000, :type :info, :process :nemesis, :f :stop, :value nil}
{:index 8, :time 9000000, :type :invoke, :process 2, :f :create, "#;
    let last_value = r#":value {"a b" [nil 18446744073709551615N], :name "\"x\"\n\u001b"}, :workload :metadata}"#;
    assert_eq!(script.report(&passed()).file(EDN), format!("{expected}{last_value}\n"));
}

#[test]
fn all_text_is_escaped() {
    let text = "<q>&\u{1b}";
    let mut script = Script::default();
    script.round(text, 1_000, 2_000, Some(3_000));
    script.note(1_100, text);
    script.leader(1_200, Some(text));
    script.operation(BLOCK_CLIENT, "write", (1_100, 1_102), Outcome::Ok);
    let verdict = Verdict {
        command: text.into(),
        cluster: text.into(),
        workloads: vec![(text.into(), Checked { violations: vec![text.into()], ..Checked::default() })],
        liveness: vec![(text.into(), Err(text.into()))],
        expectations: vec![(text.into(), false)],
        failures: vec![text.into()],
        skipped: vec![(text.into(), text.into())],
    };
    let report = script.report(&verdict);
    for file in [report.file(PAGE), report.file(TIMELINE)] {
        assert!(file.contains("&lt;q&gt;&amp;") && !file.contains("<q") && !file.contains('\u{1b}'));
    }
    assert!(!report.terminal.contains('\u{1b}'));
}

/// Returns an hour with 20 nemeses, 500 rounds, and a change of leader in every other round.
fn an_hour() -> Script {
    let mut random = ChaCha8Rng::seed_from_u64(1);
    let mut script = Script::default();
    for round in 0..500 {
        let begin_ms = round * 7_200 + 1_000;
        let kind = random.random_range(0..20_u64);
        let end_ms = begin_ms + random.random_range(2_000..4_000);
        script.round(&format!("kind-of-nemesis-{kind:02}"), begin_ms, end_ms, Some(end_ms + 2_000));
        for step in 0..6 {
            script.note(begin_ms + step, "partition sds1 and sds2 from mdm1, mdm2 and mdm3, and reject their packets");
        }
        if kind % 2 == 0 {
            script.leader(begin_ms + 10, None);
            script.leader(begin_ms + 300, Some(&format!("mdm{}", round / 60 + random.random_range(1..4))));
        }
        for client in [BLOCK_CLIENT, METADATA_CLIENT] {
            let stall_ms = random.random_range(5..20) << (kind % 8);
            let outcome = if kind == 3 { Outcome::Unknown } else { Outcome::Ok };
            script.operation(client, "write", (begin_ms, begin_ms + stall_ms), outcome);
            for at_ms in (begin_ms + stall_ms + 1..begin_ms + 7_000).step_by(400) {
                script.operation(client, "write", (at_ms, at_ms + random.random_range(1..5)), Outcome::Ok);
            }
        }
    }
    script
}

#[test]
fn the_report_of_a_bad_hour_stays_small() {
    let mut verdict = passed();
    verdict.failures = vec![format!("sds1 exited unexpectedly:\n{} {}", "x".repeat(300), "word ".repeat(60)); 5_000];
    let report = an_hour().report(&verdict);
    let page = report.file(PAGE);
    let timeline = report.file(TIMELINE);
    assert!(page.len() < 1_000_000 && timeline.len() < 100_000, "{} and {} bytes", page.len(), timeline.len());
    assert!(page.contains("more problems") && !page.contains("<script"));
    report.assert_fits_the_terminal();
    assert!(report.terminal.lines().last().unwrap().starts_with("FAIL: 5,000 problems"));
}
