//! The client of the `cold` workload. It repeats each write until that succeeds, so the model is known between steps.

use std::{collections::VecDeque, ops::Range};

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::{NAME, model::Model};
use crate::chaos::workloads::{
    Checked,
    support::{BLOCK, Client, ColdData, Disk, Halt},
};

const CHUNKS: u64 = 24;
const CHUNK_BLOCKS: u64 = 256;
/// The size of the part of the volume that the session changes.
pub(super) const BYTES: u64 = CHUNKS * CHUNK_BLOCKS * BLOCK;
const MAX_SNAPSHOTS: usize = 2;
/// One damaged stripe fails many reads, of which a few are enough to find it.
const MAX_VIOLATIONS: usize = 8;
const SDC: &str = "sdc1";

pub(super) struct Session {
    client: Client,
    random: ChaCha8Rng,
    disk: Option<Disk>,
    model: Model,
    /// Oldest first. A snapshot whose command failed has no model: it may be missing, or be taken later.
    snapshots: VecDeque<(String, Option<Model>)>,
    steps: u64,
    pub(super) checked: Checked,
}

impl Session {
    pub(super) fn create(client: Client) -> Result<Self, String> {
        let set_up = |words: String| client.change("set-up", &words).map_err(|error| error.to_string());
        let blocks = CHUNKS * CHUNK_BLOCKS;
        let flags = client.context.access.volume_flags();
        set_up(format!("volume create {NAME} --size {} {flags}", BYTES + ColdData::bytes(&client.context)))?;
        set_up(format!("volume map {NAME} {SDC} --wait"))?;
        Ok(Self {
            random: ChaCha8Rng::seed_from_u64(client.context.seed.wrapping_add(6_007)),
            client,
            disk: None,
            model: Model::new(blocks),
            snapshots: VecDeque::new(),
            steps: 0,
            checked: Checked::default(),
        })
    }

    /// Runs one operation. The first ones fill the volume.
    pub(super) fn step(&mut self) -> Result<(), Halt> {
        self.steps += 1;
        if self.steps <= CHUNKS {
            return self.write(blocks_of(self.steps - 1), self.steps);
        }
        let chunk = blocks_of(self.random.random_range(0..CHUNKS));
        let start = self.random.random_range(chunk.clone());
        // A part may reach into the next chunk.
        let part = start..(start + self.random.random_range(1..=96)).min(CHUNKS * CHUNK_BLOCKS);
        match self.random.random_range(0..100) {
            0..10 => self.write(chunk, self.steps),
            10..40 => self.write(part, self.steps),
            40..46 => self.write(part, 0),
            46 => self.write(chunk, 0),
            47 => self.rotate_snapshots(),
            48..65 => self.read(&chunk),
            _ => self.read(&part),
        }
    }

    /// Reads the volume and its snapshots once. Wrong data is recorded as a violation; the error is a failed request.
    pub(super) fn read_everything(&mut self) -> Result<(), String> {
        let snapshots = self.snapshots.iter().filter_map(|(name, model)| Some((name.as_str(), model.as_ref()?)));
        let mut all = [(NAME, &self.model)].into_iter().chain(snapshots);
        all.try_for_each(|(name, model)| read_volume(&self.client, name, model, &mut self.checked))
    }

    fn write(&mut self, blocks: Range<u64>, value: u64) -> Result<(), Halt> {
        let mut attempts = 0;
        with_disk(&self.client, &mut self.disk, |disk| {
            attempts += 1;
            disk.write(blocks.clone(), value)?;
            disk.flush()
        })?;
        self.model.write(blocks, value, attempts > 1);
        Ok(())
    }

    fn read(&mut self, blocks: &Range<u64>) -> Result<(), Halt> {
        with_disk(&self.client, &mut self.disk, |disk| check(disk, NAME, blocks, &self.model, &mut self.checked))
    }

    /// Takes a snapshot. Then checks and deletes the oldest, if there are too many.
    fn rotate_snapshots(&mut self) -> Result<(), Halt> {
        let client = &self.client;
        let name = format!("{NAME}@s{}", self.steps);
        let is_taken = client.change("snapshot", &format!("snapshot create {name}")).is_ok();
        if is_taken {
            client.phase.retry(|| client.change("map", &format!("volume map {name} {SDC} --wait")))?;
        }
        self.snapshots.push_back((name, is_taken.then(|| self.model.clone())));
        if self.snapshots.len() <= MAX_SNAPSHOTS {
            return Ok(());
        }
        let (name, model) = self.snapshots.pop_front().expect("there are several");
        if let Some(model) = model {
            client.phase.retry(|| read_volume(client, &name, &model, &mut self.checked))?;
        }
        client.phase.retry(|| {
            // The deletion decides: an unmap also fails if it took effect while a server is unreachable.
            drop(client.remove("unmap", &format!("volume unmap {name} {SDC} --yes")));
            client.remove("delete", &format!("snapshot delete {name} --yes"))
        })
    }
}

const fn blocks_of(chunk: u64) -> Range<u64> {
    chunk * CHUNK_BLOCKS..(chunk + 1) * CHUNK_BLOCKS
}

fn open(client: &Client, name: &str) -> Result<Disk, String> {
    Disk::open(client, &client.sdcs()[0], name)
}

/// Repeats `io` until it succeeds, on a new connection after each failure.
fn with_disk(
    client: &Client,
    kept: &mut Option<Disk>,
    mut io: impl FnMut(&mut Disk) -> Result<(), String>,
) -> Result<(), Halt> {
    client.phase.retry(|| {
        let mut disk = kept.take().map_or_else(|| open(client, NAME), Ok)?;
        io(&mut disk).map(|()| *kept = Some(disk))
    })
}

fn read_volume(client: &Client, name: &str, model: &Model, checked: &mut Checked) -> Result<(), String> {
    let mut disk = open(client, name)?;
    (0..CHUNKS).try_for_each(|chunk| check(&mut disk, name, &blocks_of(chunk), model, checked))
}

fn check(disk: &mut Disk, name: &str, blocks: &Range<u64>, model: &Model, checked: &mut Checked) -> Result<(), String> {
    let verdict = disk.read(blocks.clone())?.and_then(|values| model.check(blocks.start, &values));
    checked.operations += 1;
    if let Err(why) = verdict
        && checked.violations.len() < MAX_VIOLATIONS
    {
        checked.violations.push(format!("the read of {name} at index {}: {why}", disk.invoked));
    }
    Ok(())
}
