//! Backups of a chain of dependent writes over two volumes. Each is restored and checked, and older ones are deleted
//! while the next is being made.
//!
//! The target is a directory, and its workers are the two SDCs, which the nemeses kill, pause and cut off.

mod checker;
mod jobs;

use std::{fs, thread};

use checker::{Backup, Event};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use serde::Deserialize;

use super::{
    Checked, Context, Workload, WorkloadKind,
    support::{Chain, Client, Halt, Threaded},
};

pub(super) const KIND: WorkloadKind = WorkloadKind {
    name: NAME,
    description: "each backup restores to a consistent point, also after others were deleted",
    unavailable: || None,
    start,
};

const NAME: &str = "backup";
const TARGET: &str = "backup-target";
const VOLUMES: [&str; 2] = ["backup-data", "backup-log"];
const COPY_PREFIX: &str = "backup-copy";
/// With this many backups, each new one is accompanied by a deletion.
const MAX_KEPT: usize = 3;
/// Makes a job last for seconds, so that faults hit it.
const BANDWIDTH: &str = "8MiB";

fn start(context: &Context) -> Result<Box<dyn Workload>, String> {
    let client = Client::new(context, NAME);
    let chain = Chain::create(client.numbered(1), VOLUMES)?;
    // Beside the daemons' directories, so that the run removes it, or keeps it after a failure.
    let dir = context.access.client_dir(0).ok_or("the cluster has no SDC")?.with_file_name(TARGET);
    fs::create_dir(&dir).map_err(|error| format!("create {}: {error}", dir.display()))?;
    let mut add = context.access.command();
    add.args(["backup", "target", "add", TARGET]).arg(dir);
    let options = format!("--worker sdc1 --worker sdc2 --bandwidth {BANDWIDTH}");
    client.run_with(add, "set-up", &options).map_err(|error| error.to_string())?;
    let phase = client.phase.clone();
    Ok(Box::new(Threaded { phase, thread: thread::spawn(move || run(&client, &chain)) }))
}

fn run(client: &Client, chain: &Chain) -> Checked {
    let random = ChaCha8Rng::seed_from_u64(client.context.seed);
    let mut rounds =
        Rounds { client, chain, random, kept: Vec::new(), deleted: Vec::new(), history: Vec::new(), copies: 0 };
    let result = chain.write_during(|| rounds.run());
    let mut checked = checker::check(&rounds.history, result.is_ok());
    for halt in [result, chain.verify(), tear_down(client)].into_iter().filter_map(Result::err) {
        halt.report(&mut checked);
    }
    checked
}

fn tear_down(client: &Client) -> Result<(), Halt> {
    jobs::finish_all(client)?;
    client.delete_all(COPY_PREFIX)?;
    client.phase.retry(|| client.remove("tear-down", &format!("backup target remove {TARGET} --yes")))
}

struct Rounds<'a> {
    client: &'a Client,
    chain: &'a Chain,
    random: ChaCha8Rng,
    /// The backups that were reported good, and that no command has tried to delete.
    kept: Vec<Backup>,
    deleted: Vec<String>,
    history: Vec<Event>,
    copies: u64,
}

#[derive(Deserialize)]
struct Listed {
    id: String,
}

impl Rounds<'_> {
    fn run(&mut self) -> Result<(), Halt> {
        while self.client.phase.is_running() || self.deleted.is_empty() || self.kept.is_empty() {
            let must_delete = self.kept.len() >= MAX_KEPT || !self.client.phase.is_running();
            let deletes = !self.kept.is_empty() && (must_delete || self.random.random_bool(0.3));
            // The victim may be the newest backup, on which the next one is based.
            let victim = deletes.then(|| self.kept.remove(self.random.random_range(0..self.kept.len())));
            let older =
                (!self.kept.is_empty()).then(|| self.kept[self.random.random_range(0..self.kept.len())].clone());
            let new = self.create_while_deleting(victim)?;
            for backup in new.iter().chain(older.iter().filter(|_| deletes)) {
                self.restore(backup)?;
            }
            self.kept.extend(new);
        }
        self.check_final_state()
    }

    fn create_while_deleting(&mut self, victim: Option<Backup>) -> Result<Option<Backup>, Halt> {
        let client = self.client;
        let delete = || victim.as_ref().map_or(Ok(None), |it| jobs::start(client, &format!("delete {} --yes", it.id)));
        let deletes_first = self.random.random_bool(0.5);
        let early_deletion = if deletes_first { delete()? } else { None };
        let first_write = self.chain.acknowledged();
        let creation = jobs::start(client, &format!("create {}", VOLUMES.join(" ")))?;
        let deletion = if deletes_first { early_deletion } else { delete()? };
        let created = creation.map_or(Ok(None), |job| jobs::finish(client, job))?;
        let writes = first_write..=self.chain.issued();
        if deletion.map_or(Ok(None), |job| jobs::finish(client, job))?.is_some() {
            self.deleted.extend(victim.map(|backup| backup.id));
            self.history.push(Event::Deleted);
        }
        Ok(created.map(|job| Backup { id: job.backup.unwrap_or_default(), writes }))
    }

    fn restore(&mut self, backup: &Backup) -> Result<(), Halt> {
        let names = loop {
            // An attempt with an unknown outcome may have taken its names.
            self.copies += 1;
            let names = ["data", "log"].map(|part| format!("{COPY_PREFIX}{}-{part}", self.copies));
            let renames = format!("--as {}={} --as {}={}", VOLUMES[0], names[0], VOLUMES[1], names[1]);
            if jobs::run(self.client, &format!("restore {} {renames} --pool default", backup.id))?.is_some() {
                break names;
            }
        };
        let image = self.chain.read(self.client, &names)?;
        self.history.push(Event::Restored(backup.clone(), image));
        self.client.delete_all(COPY_PREFIX)
    }

    /// On the healed cluster, the target lists no deleted backup, and each of the others is listed and intact.
    fn check_final_state(&mut self) -> Result<(), Halt> {
        jobs::finish_all(self.client)?;
        let listed: Vec<Listed> = self.client.query("backup list")?;
        let is_listed = |id: &str| listed.iter().any(|row| row.id == id);
        if let Some(id) = self.deleted.iter().find(|id| is_listed(id)) {
            return Err(Halt::Violation(format!("backup {id} was deleted, but is still listed")));
        }
        for backup in self.kept.clone() {
            if !is_listed(&backup.id) {
                return Err(Halt::Violation(format!("backup {} was reported good, but is not listed", backup.id)));
            }
            while jobs::run(self.client, &format!("verify {}", backup.id))?.is_none() {}
            self.restore(&backup)?;
        }
        Ok(())
    }
}
