//! ext4 on an attached volume: fsynced writes, renames and deletions, verified by reads that bypass the page cache.
//!
//! An attached device waits out every fault, so any IO error is a violation. At the end the volume is attached through
//! the other SDC, so that no cache can hide a loss. It must pass `e2fsck` there, and have exactly the expected files.

mod attach_service;
mod ext4;
mod model;

use std::{
    fs::File,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use attach_service::AttachService;
use ext4::Ext4;
use model::{Model, Operation};
use rand::SeedableRng as _;
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};

use super::{
    Checked, Context, Workload, WorkloadKind,
    support::{Client, Halt, decode},
};
use crate::chaos::{journal::Outcome, truth::Interruption};

pub(super) const KIND: WorkloadKind = WorkloadKind {
    name: NAME,
    description: "ext4 on an attached volume: no IO error, no lost fsync, a clean e2fsck (root)",
    unavailable,
    start,
};

const NAME: &str = "filesystem";
const VOLUME: &str = "filesystem-ext4";
/// Keeps the load light.
const OPERATION_INTERVAL: Duration = Duration::from_millis(50);
/// During a fault, one operation in so many extends a cold file, so that the file grows throughout a short fault.
const COLD_EVERY: u64 = 8;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

fn unavailable() -> Option<String> {
    if !rustix::process::geteuid().is_root() {
        return Some("it needs root".to_owned());
    }
    let cannot_open = |node| {
        let error = File::options().read(true).write(true).open(node).err()?;
        Some(format!("it needs {node}: {error}"))
    };
    ["/dev/fuse", "/dev/loop-control"].into_iter().find_map(cannot_open).or_else(ext4::unavailable)
}

struct Filesystem {
    load: Arc<Load>,
    thread: JoinHandle<Result<(), Halt>>,
}

struct Load {
    client: Client,
    service: AttachService,
    operations: AtomicU64,
}

fn start(context: &Context) -> Result<Box<dyn Workload>, String> {
    let client = Client::new(context, NAME);
    let create = format!("volume create {VOLUME} --size 32MiB {}", context.access.volume_flags());
    client.change("create", &create).map_err(|error| error.to_string())?;
    for (sdc, _) in client.sdcs() {
        client.change("map", &format!("volume map {VOLUME} {sdc} --wait")).map_err(|error| error.to_string())?;
    }
    let service = AttachService::new(client.clone());
    let sdc = (context.seed % 2) as u32;
    let device = service.attach(sdc).map_err(|error| error.to_string())?;
    ext4::format(&device)?;
    let load = Arc::new(Load { client, service, operations: AtomicU64::new(0) });
    let thread = thread::spawn({
        let load = Arc::clone(&load);
        move || {
            let model = load.run(&device)?;
            load.verify(&model, 1 - sdc)
        }
    });
    Ok(Box::new(Filesystem { load, thread }))
}

impl Workload for Filesystem {
    fn finish(self: Box<Self>, healthy: bool) -> Checked {
        let Self { load, thread } = *self;
        let phase = &load.client.phase;
        let mut checked = Checked::default();
        phase.finish(healthy);
        while healthy && !thread.is_finished() && !phase.is_overdue() {
            thread::sleep(POLL_INTERVAL);
        }
        if !thread.is_finished() {
            if healthy {
                checked
                    .inconclusive
                    .push("the file system's IO or its final check hangs on the healthy cluster".into());
            }
            phase.finish(false);
            // The thread may be in IO that only the detach can end, so it cannot be joined without one.
            if let Err(error) = load.service.force_detach() {
                checked.inconclusive.push(error.to_string());
                return checked;
            }
        }
        if let Err(halt) = thread.join().expect("the load does not panic") {
            halt.report(&mut checked);
        }
        checked.operations = load.operations.load(Ordering::Relaxed);
        checked
    }
}

impl Load {
    /// Executes random operations until the workload finishes, and unmounts.
    fn run(&self, device: &Path) -> Result<Model, Halt> {
        let ext4 = self.mount(device)?;
        let mut model = Model::default();
        let mut random = ChaCha8Rng::seed_from_u64(self.client.context.seed);
        for value in (1..).take_while(|_| self.client.phase.is_running()) {
            let fault = self.client.context.faults.current().filter(|_| value % COLD_EVERY == 0);
            let cold = fault.and_then(|fault| model.extend_cold(fault, value));
            let operation = cold.unwrap_or_else(|| model.choose(&mut random, value));
            self.execute(&ext4, &model, &operation)?;
            model.apply(&operation);
            thread::sleep(OPERATION_INTERVAL);
        }
        Ok(model)
    }

    /// Attaches the volume through `sdc`, and checks the file system and all files.
    fn verify(&self, model: &Model, sdc: u32) -> Result<(), Halt> {
        let phase = &self.client.phase;
        phase.retry(|| self.service.detach())?;
        let device = phase.retry(|| self.service.attach(sdc))?;
        self.record("fsck", Value::Null, || ext4::fsck(&device))?;
        let ext4 = self.mount(&device)?;
        self.record("list", Value::Null, || model.check_listing(ext4.files().map_err(|error| error.to_string())?))?;
        model.files().into_iter().try_for_each(|file| self.execute(&ext4, model, &Operation::Read { file }))?;
        drop(ext4);
        self.check_findings(&format!("sdc{}", sdc + 1))
    }

    /// Fails the attachment by an unmap, and detaches it.
    fn check_findings(&self, sdc: &str) -> Result<(), Halt> {
        let client = &self.client;
        let object = format!("sdc {sdc}");
        let access = &client.context.access;
        let failure = Interruption::prepare(access, "attachment-failed", object).map_err(Halt::Violation)?;
        let expect = |has_failed| failure.expect(access, has_failed).map_err(Halt::Violation);
        client.phase.retry(|| client.remove("unmap", &format!("volume unmap {VOLUME} {sdc} --yes")))?;
        expect(true)?;
        client.phase.retry(|| self.service.detach())?;
        expect(false)
    }

    fn mount(&self, device: &Path) -> Result<Ext4, Halt> {
        self.record("mount", Value::Null, || Ext4::mount(device).map_err(|error| error.to_string()))
    }

    fn execute(&self, ext4: &Ext4, model: &Model, operation: &Operation) -> Result<(), Halt> {
        let seed = self.client.context.seed;
        self.record(operation.name(), json!(operation), || {
            match (ext4.execute(seed, operation).map_err(|error| error.to_string())?, operation) {
                (Some(data), Operation::Read { file }) => model.check_read(file, &decode(seed, 0, &data)?),
                _ => Ok(()),
            }
        })?;
        self.operations.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Records an operation in the journal. Its failure is a violation, unless the forced detach may have caused it.
    fn record<T>(&self, name: &str, arguments: Value, act: impl FnOnce() -> Result<T, String>) -> Result<T, Halt> {
        let invoke = self.client.invoke(name, arguments.clone());
        let result = act();
        match &result {
            Ok(_) => self.client.complete(invoke, Outcome::Ok, Value::Null),
            Err(why) => self.client.complete(invoke, Outcome::Unknown, json!(why)),
        }
        result.map_err(|why| match self.client.phase.is_aborted() {
            true => Halt::Aborted,
            false => Halt::Violation(format!("{name} {arguments} at index {invoke}: {why}")),
        })
    }
}
