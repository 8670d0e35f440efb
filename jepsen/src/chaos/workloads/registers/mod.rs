//! The `registers` workload: clients on all SDCs read and write the same few blocks, and each block must be a
//! linearizable register. The clients are those of [`crate::workload`], and the checker is [`crate::checker`].

mod journal_recorder;

use std::{sync::Arc, time::Duration};

use super::{Checked, Context, Workload, WorkloadKind};
use crate::{
    checker,
    history::{Event, ProcessId},
    nbd::NbdClient,
    run::{IO_TIMEOUT, OPEN_TIMEOUT, until},
    workload::{self, Load},
};
use journal_recorder::{JournalRecorder, MAX_EVENTS};

pub(super) const KIND: WorkloadKind = WorkloadKind {
    name: NAME,
    description: "reads and writes of shared blocks from two SDCs are linearizable",
    unavailable: || None,
    start,
};

/// The name of the workload and of its volume.
const NAME: &str = "registers";
const CLIENTS: u32 = 8;
/// 24 chunks, so that each of four servers is almost certainly the primary of some.
const BLOCKS: u64 = 48;
/// Gives about 200 operations per second from all clients.
const MAX_THINK_TIME: Duration = Duration::from_millis(75);
/// The client of the final reads and writes.
const LAST_READER: ProcessId = ProcessId(u32::MAX);

struct Registers {
    load: Load,
    recorder: Arc<JournalRecorder>,
    clients: workload::Workload,
}

fn start(context: &Context) -> Result<Box<dyn Workload>, String> {
    let load = Load {
        servers: context.access.nbd_servers(),
        export: NAME.to_owned(),
        clients: CLIENTS,
        blocks: BLOCKS,
        seed: context.seed,
        timeout: IO_TIMEOUT,
        max_think_time: MAX_THINK_TIME,
    };
    let _open = context.gate.enter();
    let flags = context.access.volume_flags();
    context.access.run(&format!("volume create {NAME} --size {} {flags} --timeout 2m", load.volume_bytes()))?;
    for nth in 1..=load.servers.len() {
        context.access.run(&format!("volume map {NAME} sdc{nth} --wait --timeout 2m"))?;
    }
    let recorder = Arc::new(JournalRecorder::new(Arc::clone(&context.journal)));
    let clients = workload::Workload::start(&load, &recorder);
    Ok(Box::new(Registers { load, recorder, clients }))
}

impl Workload for Registers {
    fn finish(self: Box<Self>, healthy: bool) -> Checked {
        let Self { load, recorder, clients } = *self;
        clients.stop();
        let failures = if healthy { final_io(&load, &recorder) } else { Vec::new() };
        let events = recorder.take_events();
        let mut checked = check(&events);
        checked.violations.extend(failures);
        if events.len() == MAX_EVENTS {
            checked.inconclusive.push(format!("only the first {MAX_EVENTS} events were checked; use a shorter run"));
        }
        checked
    }
}

/// Reads, writes and again reads every block, and returns the failures. A history in which every write failed is
/// linearizable, so these writes must succeed. They follow the first reads, because they would hide a lost write.
fn final_io(load: &Load, recorder: &JournalRecorder) -> Vec<String> {
    let failures = final_reads(load, recorder);
    if !failures.is_empty() {
        return failures;
    }
    match workload::write_all(load, &load.servers[0], LAST_READER, recorder) {
        Ok(()) => final_reads(load, recorder),
        Err(error) => vec![format!("the final writes through sdc1 failed on a healthy cluster: {error}")],
    }
}

/// Reads every block through each SDC, and returns a message for each SDC where that fails.
fn final_reads(load: &Load, recorder: &JournalRecorder) -> Vec<String> {
    let failures = (1..).zip(&load.servers).filter_map(|(nth, server)| {
        // An SDC that was just restarted may not serve the export yet. If it never does, `read_all` says why.
        until(OPEN_TIMEOUT, || NbdClient::open(server.clone(), &load.export, load.timeout).is_ok());
        let error = workload::read_all(load, server, LAST_READER, recorder).err()?;
        Some(format!("the final reads through sdc{nth} failed on a healthy cluster: {error}"))
    });
    failures.collect()
}

/// Runs the checker. Only successful operations count as checked, so a history of errors fails the run.
fn check(events: &[Event]) -> Checked {
    match checker::check(events) {
        Ok(report) => Checked {
            operations: (report.reads + report.writes) as u64,
            violations: report.findings.iter().map(ToString::to_string).collect(),
            ..Checked::default()
        },
        Err(error) => {
            Checked { inconclusive: vec![format!("the history is malformed: {error}")], ..Checked::default() }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{
        chaos::journal::{self, Journal, Outcome},
        history::{Action, Block, Content, Record as _, Value, What},
    };

    #[test]
    fn a_lost_write_is_reported_by_its_index_in_the_journal() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(journal::FILE);
        let journal = Arc::new(Journal::create(&path).unwrap());
        let recorder = JournalRecorder::new(Arc::clone(&journal));
        journal.note("takes index 0");
        let write = recorder.invoke(ProcessId(CLIENTS + 3), Block(5), Action::Write(Value::for_client(4, 1)));
        recorder.record(What::Ok { op: write, content: None });
        let read = recorder.invoke(LAST_READER, Block(5), Action::Read);
        recorder.record(What::Ok { op: read, content: Some(Content::Whole(Value::INITIAL)) });
        journal.flush().unwrap();

        let checked = check(&recorder.take_events());
        assert_eq!(checked.operations, 2);
        let lost = "block 5: acknowledged write 1 is lost: the last read, 3, found the older value zeros";
        assert!(checked.violations.iter().any(|text| text == lost), "{checked:?}");
        let events: Vec<_> = journal::read(&path).unwrap().map(|entry| entry.unwrap().event).collect();
        let value = json!([5, 4_000_000_001_u64]);
        let invoke = journal::Event::Invoke { workload: NAME.into(), client: 3, operation: "write".into(), value };
        assert_eq!(events[1], invoke);
        assert_eq!(events[4], journal::Event::Complete { invoke: 3, outcome: Outcome::Ok, value: json!([5, 0]) });
    }

    #[test]
    fn an_empty_history_checks_nothing() {
        assert_eq!(check(&[]).operations, 0);
    }
}
