//! The `registers` workload: clients on all SDCs read and write the same few blocks, and each block must be a
//! linearizable register. The checker is [`crate::checker`].

mod client;
mod load;
mod recorder;

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

pub use load::{Clients, Load, read_all, write_all};
use recorder::MAX_EVENTS;
pub use recorder::{Recorder, load_history};

use super::{
    Checked, Context, Workload, WorkloadKind,
    support::{Client, ColdData, ColdWriter, Phase, REPLY_TIMEOUT},
};
use crate::{
    checker,
    history::{Block, Event, ProcessId},
    nbd::NbdClient,
};

/// The workload.
pub const KIND: WorkloadKind = WorkloadKind {
    name: NAME,
    description: "reads and writes of shared blocks from two SDCs are linearizable",
    unavailable: || None,
    start,
};

/// The name of the workload and of its volume.
pub(crate) const NAME: &str = "registers";
/// The name of the cold data's operations in the journal, which keeps them out of the registers' history.
const COLD_NAME: &str = "registers-cold";
/// In blocks.
const LONGEST_COLD_WRITE: usize = 4;
const UNPOISONED: &str = "no code panics while it holds this lock";
const OPEN_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The client of the final reads and writes, and of a scenario's reads.
const LAST_READER: ProcessId = ProcessId(u32::MAX);

#[derive(Debug)]
pub(crate) struct Registers {
    load: Load,
    pub(crate) recorder: Arc<Recorder>,
    running: Mutex<Option<(Clients, ColdWriter)>>,
    cold_phase: Arc<Phase>,
    /// What the final reads of the cold data have found.
    cold_result: Mutex<Checked>,
}

fn start(context: &Context) -> Result<Box<dyn Workload>, String> {
    let load = Load {
        servers: context.access.nbd_servers(),
        export: NAME.to_owned(),
        clients: context.parameters.clients,
        blocks: context.parameters.blocks,
        seed: context.seed,
        timeout: REPLY_TIMEOUT,
        max_think_time: context.parameters.max_think_time,
    };
    let _open = context.gate.enter();
    let flags = context.access.volume_flags();
    let bytes = load.volume_bytes() + ColdData::bytes(context);
    context.access.run(&format!("volume create {NAME} --size {bytes} {flags} --timeout 2m"))?;
    for nth in 1..=load.servers.len() {
        context.access.run(&format!("volume map {NAME} sdc{nth} --wait --timeout 2m"))?;
    }
    let recorder = Arc::new(Recorder::new(Arc::clone(&context.journal), load.clients));
    let cold_client = Client::new(context, COLD_NAME);
    let cold_phase = Arc::clone(&cold_client.phase);
    let cold = ColdData::spawn(cold_client, NAME, load.volume_bytes(), LONGEST_COLD_WRITE);
    let running = Mutex::new(Some((Clients::start(&load, &recorder), cold)));
    let registers = Registers { load, recorder, running, cold_phase, cold_result: Mutex::default() };
    Ok(Box::new(Arc::clone(context.registers.get_or_init(|| Arc::new(registers)))))
}

impl Workload for Arc<Registers> {
    fn finish(self: Box<Self>, healthy: bool) -> Checked {
        self.cold_phase.finish(healthy);
        self.stop_clients();
        let failures = if healthy { self.final_io() } else { Vec::new() };
        let events = self.recorder.take_events();
        let mut checked = check(&events);
        let cold = std::mem::take(&mut *self.cold_result.lock().expect(UNPOISONED));
        checked.violations.extend(failures.into_iter().chain(cold.violations));
        checked.inconclusive.extend(cold.inconclusive);
        if events.len() == MAX_EVENTS {
            checked.inconclusive.push(format!("only the first {MAX_EVENTS} events were checked; use a shorter run"));
        }
        checked
    }
}

impl Registers {
    pub(crate) fn stop_clients(&self) {
        if let Some((clients, cold)) = self.running.lock().expect(UNPOISONED).take() {
            self.cold_phase.finish(true);
            clients.stop();
            cold.finish(&mut self.cold_result.lock().expect(UNPOISONED));
        }
    }

    /// Reads the blocks in these chunks through the first SDC, each within `timeout`.
    pub(crate) fn read_chunks(&self, chunks: &BTreeSet<u64>, timeout: Duration) -> Result<(), String> {
        let load = Load { timeout, ..self.load.clone() };
        let blocks: Vec<_> =
            (0..load.blocks).map(Block).filter(|block| chunks.contains(&Load::chunk(*block))).collect();
        if blocks.is_empty() {
            return Err("no block to read: give more --blocks".to_owned());
        }
        load::read(&load, &load.servers[0], blocks, LAST_READER, &self.recorder).map_err(|error| error.to_string())
    }

    /// Reads, writes and again reads every block, and returns the failures. A history in which every write failed is
    /// linearizable, so these writes must succeed. They follow the first reads, because they would hide a lost write.
    fn final_io(&self) -> Vec<String> {
        let failures = self.final_reads();
        if !failures.is_empty() {
            return failures;
        }
        match write_all(&self.load, &self.load.servers[0], LAST_READER, &self.recorder) {
            Ok(()) => self.final_reads(),
            Err(error) => vec![format!("the final writes through sdc1 failed on a healthy cluster: {error}")],
        }
    }

    /// Reads every block through each SDC, and returns a message for each SDC where that fails.
    fn final_reads(&self) -> Vec<String> {
        let Self { load, recorder, .. } = self;
        let failures = (1..).zip(&load.servers).filter_map(|(nth, server)| {
            // An SDC that was just restarted may not serve the export yet. If it never does, `read_all` says why.
            let until = Instant::now() + OPEN_TIMEOUT;
            while NbdClient::open(server.clone(), NAME, load.timeout).is_err() && Instant::now() < until {
                thread::sleep(POLL_INTERVAL);
            }
            let error = read_all(load, server, LAST_READER, recorder).err()?;
            Some(format!("the final reads through sdc{nth} failed on a healthy cluster: {error}"))
        });
        failures.collect()
    }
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
        history::{Action, Content, Value, What},
    };

    #[test]
    fn a_lost_write_is_reported_by_its_index_in_the_journal() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(journal::FILE);
        let journal = Arc::new(Journal::create(&path).unwrap());
        let recorder = Recorder::new(Arc::clone(&journal), 8);
        journal.note("takes index 0");
        let write = recorder.invoke(ProcessId(8 + 3), Block(5), Action::Write(Value::for_client(4, 1)));
        recorder.record(What::Ok { op: write, content: None });
        let read = recorder.invoke(LAST_READER, Block(5), Action::Read);
        recorder.record(What::Ok { op: read, content: Some(Content::Whole(Value::INITIAL)) });
        journal.flush().unwrap();

        let recorded = recorder.take_events();
        let checked = check(&recorded);
        assert_eq!(checked.operations, 2);
        let lost = "block 5: acknowledged write 1 is lost: the last read, 3, found the older value zeros";
        assert!(checked.violations.iter().any(|text| text == lost), "{checked:?}");
        let events: Vec<_> = journal::read(&path).unwrap().map(|entry| entry.unwrap().event).collect();
        let value = json!([5, 4_000_000_001_u64]);
        let invoke = journal::Event::Invoke { workload: NAME.into(), client: 3, operation: "write".into(), value };
        assert_eq!(events[1], invoke);
        assert_eq!(events[4], journal::Event::Complete { invoke: 3, outcome: Outcome::Ok, value: json!([5, 0]) });

        assert_eq!(check(&load_history(&path).unwrap()).violations, checked.violations);
        std::fs::write(&path, recorded.iter().map(|event| json!(event).to_string() + "\n").collect::<String>())
            .unwrap();
        assert_eq!(load_history(&path).unwrap(), recorded, "the format of earlier releases");
    }

    #[test]
    fn an_empty_history_checks_nothing() {
        assert_eq!(check(&[]).operations, 0);
    }
}
