//! A chain of dependent writes over two volumes, like those of a database and its log.
//!
//! Write *n* goes to cell *n* % [`CELLS`], and only after write *n* - 1 was acknowledged. Cells alternate between the
//! volumes, so a copy that has them at different points has a gap.

use std::{
    ops::RangeInclusive,
    sync::atomic::{AtomicU64, Ordering::SeqCst},
    thread,
    time::Duration,
};

use serde_json::{Value, json};

use super::{Client, Halt, disk::REPLY_TIMEOUT};
use crate::{
    chaos::journal::Outcome,
    checker::crash_consistency,
    nbd::{Address, NbdClient, NbdError},
    stamp::BLOCK_BYTES,
};

/// One rotation takes about 25 s, so a difference changes only a part of the data, and the rest comes from earlier ones.
const CELLS: usize = 512;
/// The distance between two cells of a volume. The blocks between them are never written.
const STRIDE_BYTES: usize = 8 * BLOCK_BYTES;
const VOLUME_BYTES: usize = CELLS / 2 * STRIDE_BYTES;
const WRITE_INTERVAL: Duration = Duration::from_millis(50);

/// The writer's progress, shared with the threads that check copies.
#[derive(Debug)]
pub(crate) struct Chain {
    client: Client,
    volumes: [&'static str; 2],
    acknowledged: AtomicU64,
}

/// The number of the write in each cell of a copy of both volumes; 0 if the cell is empty.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Image(pub(crate) Vec<u64>);

impl Chain {
    /// Creates the volumes, and maps each to another SDC.
    pub(crate) fn create(client: Client, volumes: [&'static str; 2]) -> Result<Self, String> {
        for (volume, (sdc, _)) in volumes.iter().zip(client.sdcs()) {
            let set_up = |words: String| client.change("set-up", &words).map_err(|error| error.to_string());
            set_up(format!("volume create {volume} --size {VOLUME_BYTES} --pool default"))?;
            set_up(format!("volume map {volume} {sdc} --wait"))?;
        }
        Ok(Self { client, volumes, acknowledged: AtomicU64::new(0) })
    }

    pub(crate) fn acknowledged(&self) -> u64 {
        self.acknowledged.load(SeqCst)
    }

    /// Returns the last write that may have been sent.
    pub(crate) fn issued(&self) -> u64 {
        self.acknowledged() + 1
    }

    /// Writes for as long as `task` runs, and returns its result.
    pub(crate) fn write_during<T: Send>(&self, task: impl FnOnce() -> T + Send) -> T {
        thread::scope(|scope| {
            let task = scope.spawn(task);
            let mut disks = [None, None];
            while !task.is_finished() {
                self.write_next(&mut disks);
                thread::sleep(WRITE_INTERVAL);
            }
            task.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// A failed write is repeated through the same SDC, which orders the retry after the failed attempt.
    fn write_next(&self, disks: &mut [Option<NbdClient>; 2]) {
        let write = self.issued();
        let (volume, offset) = locate(write as usize % CELLS);
        let open = || NbdClient::open(self.client.sdcs()[volume].1.clone(), self.volumes[volume], REPLY_TIMEOUT).ok();
        let Some(mut disk) = disks[volume].take().or_else(open) else { return };
        let invoke = self.client.invoke("write", json!({"volume": self.volumes[volume], "value": write}));
        match disk.write(offset as u64, &content(self.client.context.seed, write), false) {
            Ok(()) => {
                self.acknowledged.store(write, SeqCst);
                self.client.complete(invoke, Outcome::Ok, Value::Null);
                disks[volume] = Some(disk);
            }
            Err(error) => self.client.complete(invoke, Outcome::Unknown, json!(error.to_string())),
        }
    }
}

impl Image {
    /// Maps a copy of the two volumes to the first SDC of the client's cluster, and reads it.
    pub(crate) fn read(client: &Client, volumes: &[String; 2]) -> Result<Self, Halt> {
        let (sdc, address) = &client.sdcs()[0];
        let mut data = Vec::new();
        for volume in volumes {
            client.phase.retry(|| client.change("map", &format!("volume map {volume} {sdc}")))?;
            data.push(client.phase.retry(|| read_volume(address, volume))?);
        }
        let invoke = client.invoke("read", json!(volumes));
        let image = Self::decode(client.context.seed, [&data[0], &data[1]]);
        client.complete(invoke, Outcome::Ok, image.as_ref().map_or_else(|why| json!(why), |it| json!(it.newest())));
        image.map_err(|why| Halt::Violation(format!("{} (index {invoke}): {why}", volumes.join(" and "))))
    }

    fn decode(seed: u64, volumes: [&[u8]; 2]) -> Result<Self, String> {
        if let Some(data) = volumes.iter().find(|data| data.len() != VOLUME_BYTES) {
            return Err(format!("a volume has {} bytes, not {VOLUME_BYTES}", data.len()));
        }
        let zeros = vec![0; STRIDE_BYTES - BLOCK_BYTES];
        let cell = |cell| {
            let (volume, offset) = locate(cell);
            let (block, rest) = volumes[volume][offset..offset + STRIDE_BYTES].split_at(BLOCK_BYTES);
            let write = u64::from_le_bytes(*block.first_chunk().expect("a block is longer than a number"));
            let is_in_place = write == 0 || write as usize % CELLS == cell;
            if is_in_place && block == content(seed, write) && rest == zeros {
                return Ok(write);
            }
            Err(format!("volume {volume} is corrupt within {STRIDE_BYTES} bytes from offset {offset}"))
        };
        (0..CELLS).map(cell).collect::<Result<_, _>>().map(Self)
    }

    pub(crate) fn newest(&self) -> u64 {
        self.0.iter().copied().max().unwrap_or(0)
    }

    /// Checks that this is the state of the volumes after one of the writes in `allowed`.
    pub(crate) fn check(&self, allowed: &RangeInclusive<u64>) -> Result<(), String> {
        use crash_consistency::Violation::{Gap, Late, Missing};
        crash_consistency::check(&self.0, allowed).map_err(|violation| match violation {
            Missing(write) => format!("it ends at write {}, but must include write {write}", self.newest()),
            Late(write) => format!("it has write {write}, but must end at write {}", allowed.end()),
            Gap { .. } => violation.to_string(),
        })
    }

    /// Returns the consistent state after write `newest`.
    #[cfg(test)]
    pub(crate) fn after(newest: u64) -> Self {
        let mut cells = vec![0; CELLS];
        (1..=newest).for_each(|write| cells[write as usize % CELLS] = write);
        Self(cells)
    }

    /// Returns the first volume after write `first`, with the second after write `second`.
    #[cfg(test)]
    pub(crate) fn mixed(first: u64, second: u64) -> Self {
        let images = [Self::after(first), Self::after(second)];
        Self((0..CELLS).map(|cell| images[locate(cell).0].0[cell]).collect())
    }
}

/// Returns the volume and the offset of a cell.
const fn locate(cell: usize) -> (usize, usize) {
    (cell % 2, cell / 2 * STRIDE_BYTES)
}

/// Returns the number of a write, followed by noise: data that compresses would make every transfer instantaneous.
fn content(seed: u64, write: u64) -> Vec<u8> {
    let mut block = vec![0; BLOCK_BYTES];
    if write > 0 {
        let (mut word, mut state) = (write, seed ^ write.rotate_left(32));
        for bytes in block.as_chunks_mut().0 {
            *bytes = word.to_le_bytes();
            // Knuth's MMIX generator, whose weak low bits are mixed with the high ones.
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            word = state ^ (state >> 32);
        }
    }
    block
}

fn read_volume(address: &Address, volume: &str) -> Result<Vec<u8>, NbdError> {
    let mut disk = NbdClient::open(address.clone(), volume, REPLY_TIMEOUT)?;
    // One block more than expected is enough to show a wrong size.
    let mut data = vec![0; (disk.size() as usize).min(VOLUME_BYTES + BLOCK_BYTES)];
    disk.read(0, &mut data)?;
    Ok(data)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn volumes_after(newest: u64) -> [Vec<u8>; 2] {
        let mut volumes = [vec![0; VOLUME_BYTES], vec![0; VOLUME_BYTES]];
        for write in 1..=newest {
            let (volume, offset) = locate(write as usize % CELLS);
            volumes[volume][offset..offset + BLOCK_BYTES].copy_from_slice(&content(7, write));
        }
        volumes
    }

    #[test]
    fn written_volumes_decode_to_their_last_write() {
        for newest in [0, 3, 600] {
            let [first, second] = volumes_after(newest);
            assert_eq!(Image::decode(7, [&first, &second]), Ok(Image::after(newest)));
        }
    }

    #[test]
    fn damaged_swapped_and_short_volumes_are_corrupt() {
        let [first, second] = volumes_after(9);
        // In a written cell, between two cells, and in an empty cell.
        for offset in [STRIDE_BYTES + 100, BLOCK_BYTES, VOLUME_BYTES - STRIDE_BYTES + 100] {
            let mut damaged = first.clone();
            damaged[offset] ^= 1;
            assert!(Image::decode(7, [&damaged, &second]).is_err(), "{offset}");
        }
        assert!(Image::decode(7, [&second, &first]).is_err());
        assert!(Image::decode(7, [&first[BLOCK_BYTES..], &second]).is_err());
    }
}
