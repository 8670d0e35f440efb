//! Cold data: a region of a workload's volume whose blocks are written during one fault, and never again. So no later
//! write heals what a fault has broken.
//!
//! Each round of faults has chunks of its own, until all were used. Even chunks have data before, odd ones have none.

use std::{
    ops::Range,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use pflex_testing::blocks;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};

use super::{Client, Halt, REPLY_TIMEOUT};
use crate::{
    chaos::{
        journal::Outcome,
        workloads::{Checked, Context},
    },
    nbd::{NbdClient, NbdError},
    stamp::BLOCK_BYTES,
};

const CHUNK_BYTES: usize = 1 << 20;
const CHUNKS_PER_ROUND: usize = 2;
/// When a round's writes are due, in ms after its beginning. Rounds take from a second to a minute.
const WRITES_AT_MS: [u64; 12] = [100, 300, 600, 1_000, 1_500, 2_200, 3_200, 4_500, 6_500, 9_000, 14_000, 22_000];
/// An even chunk has data for this many of the longest writes.
const FILLED_WRITES: usize = 32;
/// One step in so many reads a chunk, so that later faults show other replicas of it.
const STEPS_PER_READ: u32 = 20;
const STEP_INTERVAL: Duration = Duration::from_millis(50);

/// The path by which a workload reaches its volume. Each call is repeated until it succeeds.
pub(crate) trait Medium {
    /// Writes durably. Returns whether a failed attempt may still land later.
    fn write(&mut self, offset: u64, data: &[u8]) -> Result<bool, Halt>;
    fn read(&mut self, offset: u64, length: usize) -> Result<Vec<u8>, Halt>;
}

/// The region, with the bytes that it must have.
pub(crate) struct ColdData {
    context: Context,
    /// The region's offset in the volume.
    start: u64,
    /// The longest write, in blocks.
    longest: usize,
    image: Vec<u8>,
    /// How many bytes at the start of each chunk are cold already.
    used: Vec<usize>,
    /// The latest round, when it was first seen, and how many of its writes were due.
    round: Option<(u64, Instant, usize)>,
    random: ChaCha8Rng,
}

impl ColdData {
    /// Returns the size of a region.
    pub(crate) const fn bytes(context: &Context) -> u64 {
        context.parameters.cold_chunks * CHUNK_BYTES as u64
    }

    /// Takes the region from `start` on, for writes of up to `longest` blocks, and fills its even chunks.
    pub(crate) fn fill(context: &Context, start: u64, longest: usize, medium: &mut impl Medium) -> Result<Self, Halt> {
        let mut cold = Self {
            context: context.clone(),
            start,
            longest,
            image: vec![0; Self::bytes(context) as usize],
            used: vec![0; context.parameters.cold_chunks as usize],
            round: None,
            random: ChaCha8Rng::seed_from_u64(context.seed ^ start),
        };
        for chunk in (0..cold.used.len()).step_by(2) {
            let length = CHUNK_BYTES.min(FILLED_WRITES * longest * BLOCK_BYTES);
            let data = blocks::data(cold.random.random(), length);
            if cold.write(medium, chunk * CHUNK_BYTES, &data)? {
                cold.used[chunk] = length;
            }
        }
        Ok(cold)
    }

    /// Writes if a fault is in progress and a write is due, and sometimes reads.
    pub(crate) fn step(&mut self, medium: &mut impl Medium) -> Result<(), Halt> {
        if let Some(chunk) = self.chunk_to_write() {
            return self.write_once(medium, chunk);
        }
        if !self.random.random_ratio(1, STEPS_PER_READ) {
            return Ok(());
        }
        let chunk = self.random.random_range(0..self.used.len());
        self.check(medium, chunk * CHUNK_BYTES..chunk * CHUNK_BYTES + self.used[chunk])
    }

    /// Reads the whole region.
    pub(crate) fn verify(&mut self, medium: &mut impl Medium) -> Result<(), Halt> {
        (0..self.image.len()).step_by(CHUNK_BYTES).try_for_each(|at| self.check(medium, at..at + CHUNK_BYTES))
    }

    /// Keeps cold data in `volume` through the first SDC, until the client's workload finishes.
    pub(crate) fn spawn(client: Client, volume: &'static str, start: u64, longest: usize) -> ColdWriter {
        ColdWriter(thread::spawn(move || {
            let mut medium = Nbd { client: &client, volume, connection: None };
            let mut cold = Self::fill(&client.context, start, longest, &mut medium)?;
            while client.phase.is_running() {
                cold.step(&mut medium)?;
                thread::sleep(STEP_INTERVAL);
            }
            cold.verify(&mut medium)
        }))
    }

    fn chunk_to_write(&mut self) -> Option<usize> {
        let current = self.context.faults.current()?;
        let round = self.round.take().filter(|(number, ..)| *number == current);
        let (_, began, writes) = self.round.insert(round.unwrap_or((current, Instant::now(), 0)));
        if began.elapsed() < Duration::from_millis(*WRITES_AT_MS.get(*writes)?) {
            return None;
        }
        *writes += 1;
        Some((current as usize * CHUNKS_PER_ROUND + *writes % CHUNKS_PER_ROUND) % self.used.len())
    }

    /// Changes the chunk's next blocks, for the only time.
    fn write_once(&mut self, medium: &mut impl Medium, chunk: usize) -> Result<(), Halt> {
        let wanted = self.random.random_range(self.longest.div_ceil(4)..=self.longest) * BLOCK_BYTES;
        let length = wanted.min(CHUNK_BYTES - self.used[chunk]);
        if length == 0 {
            return Ok(());
        }
        let at = chunk * CHUNK_BYTES + self.used[chunk];
        self.used[chunk] += length;
        let old = self.image[at..at + length].to_vec();
        let new = match self.random.random_range(0..8) {
            0 => vec![0; length],
            1 => old.rchunks(BLOCK_BYTES).flatten().copied().collect(),
            _ => blocks::data(self.random.random(), length),
        };
        let may_land_late = self.write(medium, at, &new)?;
        if !may_land_late && self.random.random_ratio(1, 8) {
            self.write(medium, at, &old)?;
        }
        Ok(())
    }

    fn write(&mut self, medium: &mut impl Medium, at: usize, data: &[u8]) -> Result<bool, Halt> {
        self.image[at..at + data.len()].copy_from_slice(data);
        medium.write(self.start + at as u64, data)
    }

    fn check(&mut self, medium: &mut impl Medium, bytes: Range<usize>) -> Result<(), Halt> {
        if bytes.is_empty() {
            return Ok(());
        }
        let offset = self.start + bytes.start as u64;
        let found = medium.read(offset, bytes.len())?;
        compare(offset, &found, &self.image[bytes]).map_err(|why| Halt::Violation(format!("cold data: {why}")))
    }
}

/// The thread of [`ColdData::spawn`].
#[derive(Debug)]
pub(crate) struct ColdWriter(JoinHandle<Result<(), Halt>>);

impl ColdWriter {
    /// Waits for the final reads, and adds what they found to `checked`.
    pub(crate) fn finish(self, checked: &mut Checked) {
        if let Err(halt) = self.0.join().expect("the writer does not panic") {
            halt.report(checked);
        }
    }
}

/// Compares bytes that were read at `offset` with the expected ones, and describes the blocks that differ.
pub(crate) fn compare(offset: u64, found: &[u8], expected: &[u8]) -> Result<(), String> {
    if found == expected {
        return Ok(());
    }
    let pairs = (offset..).step_by(BLOCK_BYTES).zip(found.chunks(BLOCK_BYTES).zip(expected.chunks(BLOCK_BYTES)));
    let mut wrong = pairs.filter(|(_, (found, expected))| found != expected);
    let (first, (found, expected)) = wrong.next().ok_or("the length differs")?;
    let describe = |block: &[u8]| match block.iter().all(|byte| *byte == 0) {
        true => "zeros".to_owned(),
        false => format!("data with CRC32C {:08x}", crc32c::crc32c(block)),
    };
    Err(format!(
        "the block at offset {first} holds {}, not {}; {} of the next blocks differ too",
        describe(found),
        describe(expected),
        wrong.count()
    ))
}

struct Nbd<'a> {
    client: &'a Client,
    volume: &'static str,
    connection: Option<NbdClient>,
}

impl Nbd<'_> {
    /// Repeats a request until it succeeds, on a new connection after each failure. Returns whether any attempt failed.
    fn execute(
        &mut self,
        operation: &str,
        (offset, length): (u64, usize),
        mut request: impl FnMut(&mut NbdClient) -> Result<(), NbdError>,
    ) -> Result<bool, Halt> {
        let Self { client, volume, connection } = self;
        let mut has_failed = false;
        client.phase.retry(|| {
            let open = || NbdClient::open(client.sdcs().swap_remove(0).1, volume, REPLY_TIMEOUT);
            let mut nbd = connection.take().map_or_else(open, Ok)?;
            let invoke = client.invoke(operation, json!({"volume": volume, "offset": offset, "length": length}));
            request(&mut nbd).inspect_err(|error| {
                has_failed = true;
                client.complete(invoke, Outcome::Unknown, json!(error.to_string()));
            })?;
            client.complete(invoke, Outcome::Ok, Value::Null);
            *connection = Some(nbd);
            Ok::<(), NbdError>(())
        })?;
        Ok(has_failed)
    }
}

impl Medium for Nbd<'_> {
    fn write(&mut self, offset: u64, data: &[u8]) -> Result<bool, Halt> {
        let is_trim = data.iter().all(|byte| *byte == 0);
        self.execute(if is_trim { "cold-trim" } else { "cold-write" }, (offset, data.len()), |nbd| {
            if is_trim { nbd.trim(offset, data.len() as u32) } else { nbd.write(offset, data, false) }?;
            nbd.flush()
        })
    }

    fn read(&mut self, offset: u64, length: usize) -> Result<Vec<u8>, Halt> {
        let mut data = vec![0; length];
        self.execute("cold-read", (offset, length), |nbd| nbd.read(offset, &mut data))?;
        Ok(data)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stale_block_with_the_same_checksum_is_found() {
        let expected = [blocks::self_checksummed(1), blocks::with_checksum_of_zeros(2)].concat();
        assert_eq!(compare(0, &expected, &expected), Ok(()));
        let stale = [blocks::self_checksummed(3), vec![0; BLOCK_BYTES]].concat();
        let why = compare(8_192, &stale, &expected).unwrap_err();
        assert!(why.starts_with("the block at offset 8192 holds data") && why.contains("1 of the next"), "{why}");
        assert!(compare(0, &expected[..BLOCK_BYTES], &expected).is_err());
    }
}
