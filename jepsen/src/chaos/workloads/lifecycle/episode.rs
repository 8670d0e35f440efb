//! One episode: a volume and its descendants go through random steps, and are then all read.
//!
//! A command with an unknown outcome is repeated until its effect is seen. The lost attempt may still arrive later,
//! which is harmless only until the next change. So the episode then ends, and the next one uses new names.

use std::{collections::BTreeSet, ops::Range, thread, time::Duration};

use rand::{RngExt as _, seq::IndexedRandom as _};
use rand_chacha::ChaCha8Rng;

use super::{
    super::support::{Client, Disk, Halt, ListedVolume},
    NAME, POOLS,
    model::{Listing, MAX_BLOCKS, Model, is_snapshot},
    step::{self, Change, Step},
};

const STEPS: u32 = 60;
/// Keeps the load light.
const STEP_INTERVAL: Duration = Duration::from_millis(100);
const MAX_WRITES_DURING_MOVE: u32 = 10;

pub(super) struct Episode<'a> {
    client: &'a Client,
    random: &'a mut ChaCha8Rng,
    /// The last number used for a name or a value. Shared by all episodes, so that stale data is recognised.
    last_number: &'a mut u64,
    prefix: String,
    model: Model,
    /// Pairs of a volume and an SDC.
    mappings: BTreeSet<(String, String)>,
    has_lost_command: bool,
    unchecked_operations: u64,
    /// The operations up to the latest read that was compared with the model.
    pub(super) checked_operations: u64,
}

impl<'a> Episode<'a> {
    pub(super) fn new(client: &'a Client, random: &'a mut ChaCha8Rng, last_number: &'a mut u64) -> Self {
        Self {
            client,
            random,
            prefix: format!("{NAME}-{last_number}-"),
            last_number,
            model: Model::default(),
            mappings: BTreeSet::new(),
            has_lost_command: false,
            unchecked_operations: 0,
            checked_operations: 0,
        }
    }

    pub(super) fn run(&mut self) -> Result<(), Halt> {
        let number = self.next_number();
        let volume = format!("{}{number}", self.prefix);
        self.change(&Change::Create { volume: volume.clone(), blocks: MAX_BLOCKS, pool: POOLS[0] })?;
        // Data everywhere, so that zeros from a trim or a shrink differ from what was there.
        self.write(&volume, 0..MAX_BLOCKS, number)?;
        for _ in 0..STEPS {
            if self.has_lost_command || !self.client.phase.is_running() {
                break;
            }
            let number = self.next_number();
            match step::choose(&self.model, self.random, &self.prefix, number) {
                Step::Write { volume, blocks, value } => self.write(&volume, blocks, value)?,
                Step::Read { name } => self.read(&name)?,
                Step::Change(change) => {
                    self.change(&change)?;
                    change.volume_to_read().map_or(Ok(()), |volume| self.read(volume))?;
                }
            }
            thread::sleep(STEP_INTERVAL);
        }
        let expected = self.model.listing();
        expect_listing(self.client, &self.prefix, &[&expected])?;
        expected.keys().try_for_each(|name| self.read(name))
    }

    pub(super) fn into_model(self) -> Model {
        self.model
    }

    fn change(&mut self, change: &Change) -> Result<(), Halt> {
        if let Change::Delete { name } = change {
            for (name, sdc) in self.mappings.extract_if(.., |(mapped, _)| mapped == name) {
                self.client.phase.retry(|| self.client.remove("unmap", &format!("volume unmap {name} {sdc} --yes")))?;
            }
        }
        let client = self.client.numbered(1);
        let prefix = self.prefix.clone();
        let before = self.model.clone();
        let execute = || execute(&client, &prefix, &before, change);
        self.has_lost_command |= match change {
            Change::Move { volume, .. } | Change::Flatten { volume } => self.write_during(volume, execute)?,
            _ => execute()?,
        };
        self.model.apply(change);
        self.unchecked_operations += 1;
        Ok(())
    }

    /// Writes to a volume while `command` copies it.
    fn write_during(
        &mut self,
        volume: &str,
        command: impl FnOnce() -> Result<bool, Halt> + Send,
    ) -> Result<bool, Halt> {
        let mut disk = self.open(volume)?;
        thread::scope(|scope| {
            let command = scope.spawn(command);
            for _ in 0..MAX_WRITES_DURING_MOVE {
                thread::sleep(self.random.random_range(Duration::ZERO..STEP_INTERVAL));
                let blocks = step::choose_blocks(self.random, disk.blocks());
                let value = self.next_number();
                if command.is_finished() || !self.write_to(&mut disk, volume, blocks, value) {
                    break;
                }
            }
            command.join().expect("a command does not panic")
        })
    }

    fn write(&mut self, volume: &str, blocks: Range<u64>, value: u64) -> Result<(), Halt> {
        let mut disk = self.open(volume)?;
        self.write_to(&mut disk, volume, blocks, value);
        Ok(())
    }

    /// Returns whether the write was acknowledged.
    fn write_to(&mut self, disk: &mut Disk, volume: &str, blocks: Range<u64>, value: u64) -> bool {
        let acknowledged = disk.write(blocks.clone(), value).is_ok();
        self.model.write(volume, blocks, value, acknowledged);
        self.unchecked_operations += 1;
        acknowledged
    }

    fn read(&mut self, name: &str) -> Result<(), Halt> {
        loop {
            let mut disk = self.open(name)?;
            match disk.read(0..disk.blocks()) {
                Ok(values) => {
                    self.checked_operations += std::mem::take(&mut self.unchecked_operations) + 1;
                    let wrong = |why| Halt::Violation(format!("the read of {name} at index {}: {why}", disk.invoked));
                    return values.and_then(|values| self.model.check_read(name, &values)).map_err(wrong);
                }
                Err(error) => self.client.phase.back_off(error)?,
            }
        }
    }

    /// Opens a volume on a random SDC, once that SDC has learned the volume's size.
    fn open(&mut self, name: &str) -> Result<Disk, Halt> {
        loop {
            let sdc = self.client.sdcs().choose(self.random).expect("the cluster has SDCs").clone();
            if self.mappings.insert((name.to_owned(), sdc.0.clone())) {
                self.change(&Change::Map { name: name.to_owned(), sdc: sdc.0.clone() })?;
            }
            let expected = self.model.blocks(name);
            let error = match Disk::open(self.client, &sdc, name) {
                Ok(disk) if disk.blocks() == expected => return Ok(disk),
                Ok(disk) => {
                    // An SDC may lag behind, but the MDM may not.
                    expect_listing(self.client, &self.prefix, &[&self.model.listing()])?;
                    format!("{} exports {name} with {} blocks, expected {expected}", sdc.0, disk.blocks())
                }
                Err(error) => error,
            };
            self.client.phase.back_off(error)?;
        }
    }

    fn next_number(&mut self) -> u64 {
        *self.last_number += 1;
        *self.last_number
    }
}

/// Reads what an earlier episode has left, through the first SDC.
pub(super) fn reread(client: &Client, mut model: Model) -> Result<(), Halt> {
    let sdc = &client.sdcs()[0];
    for name in model.listing().keys() {
        client.phase.retry(|| client.change("map", &format!("volume map {name} {} --wait", sdc.0)))?;
        let values = client.phase.retry(|| Disk::open(client, sdc, name)?.read(0..model.blocks(name)))?;
        let wrong = |why| Halt::Violation(format!("the final read of {name}: {why}"));
        values.and_then(|values| model.check_read(name, &values)).map_err(wrong)?;
    }
    Ok(())
}

/// Repeats a command until it succeeds or its effect is listed. Returns whether an attempt had an unknown outcome.
fn execute(client: &Client, prefix: &str, model: &Model, change: &Change) -> Result<bool, Halt> {
    let (operation, mut words) = change.command();
    if matches!(change, Change::Create { .. }) {
        words = format!("{words} {}", client.context.access.volume_flags());
    }
    let mut is_lost = false;
    while let Err(error) = client.change(operation, &words) {
        is_lost |= !error.is_refusal();
        let mut changed = model.clone();
        changed.apply(change);
        let before = model.listing();
        let after = changed.listing();
        let allowed: &[_] = if is_lost { &[&before, &after] } else { &[&before] };
        if expect_listing(client, prefix, allowed)? != before {
            break;
        }
        client.phase.back_off(error)?;
    }
    Ok(is_lost)
}

/// Returns the cluster's listing, which must be one of `allowed`.
fn expect_listing(client: &Client, prefix: &str, allowed: &[&Listing]) -> Result<Listing, Halt> {
    let entry = |ListedVolume { name, size_bytes, pool, .. }| {
        let pool = pool.filter(|_| !is_snapshot(&name));
        (name, (size_bytes, pool))
    };
    let mut listing = Listing::new();
    // A command in flight can take effect between the lists of snapshots and of volumes, but only once.
    for _ in 0..2 {
        listing = client.list(prefix)?.into_iter().map(entry).collect();
        if allowed.contains(&&listing) {
            return Ok(listing);
        }
    }
    Err(Halt::Violation(format!("the cluster lists {listing:?}, expected one of {allowed:?}")))
}
