//! A chain of dependent writes over two volumes, like those of a database and its log.
//!
//! Write *n* goes to cell *n* % [`CELLS`], and only after write *n* - 1 was acknowledged. Cells alternate between the
//! volumes, so a copy that has them at different points has a gap.
//!
//! During a fault, some writes first go to a block between the cells too. Those are the cold data: a later rotation
//! cannot make up for a copy that has missed one.

use std::{
    collections::BTreeMap,
    ops::RangeInclusive,
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    thread,
    time::Duration,
};

use serde_json::{Value, json};

use super::{Client, Halt, disk::REPLY_TIMEOUT};
use crate::{
    chaos::journal::Outcome,
    checker::crash_consistency,
    history::{Block, Content, Value as Stamp},
    nbd::{Address, NbdClient, NbdError},
    stamp::{self, BLOCK_BYTES},
};

/// One rotation takes about 25 s, so a difference changes only a part of the data, and the rest comes from earlier ones.
const CELLS: usize = 512;
/// The distance between two cells of a volume. Each block between them is written at most once.
const STRIDE_BYTES: usize = 8 * BLOCK_BYTES;
const VOLUME_BYTES: usize = CELLS / 2 * STRIDE_BYTES;
/// During a fault, one write in so many is also a cold one. Prime, so that all cells get their turn.
const COLD_EVERY: u64 = 13;
const WRITE_INTERVAL: Duration = Duration::from_millis(50);

/// The writer's progress, shared with the threads that check copies.
#[derive(Debug)]
pub(crate) struct Chain {
    client: Client,
    volumes: [&'static str; 2],
    acknowledged: AtomicU64,
    cold: Mutex<ColdWrites>,
}

/// The number of each cold write, by volume and offset.
type ColdWrites = BTreeMap<(usize, usize), u64>;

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
        Ok(Self { client, volumes, acknowledged: AtomicU64::new(0), cold: Mutex::default() })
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
        let data = content(self.client.context.seed, write);
        let cold_place = Some(locate_cold(write)).filter(|place| self.cold().get(place) == Some(&write));
        let mut offsets = cold_place.map(|(_, offset)| offset).into_iter().chain([offset]);
        match offsets.try_for_each(|offset| disk.write(offset as u64, &data, false)) {
            Ok(()) => {
                self.plan(write + 1);
                self.acknowledged.store(write, SeqCst);
                self.client.complete(invoke, Outcome::Ok, Value::Null);
                disks[volume] = Some(disk);
            }
            Err(error) => self.client.complete(invoke, Outcome::Unknown, json!(error.to_string())),
        }
    }

    /// Decides whether a write is a cold one, before its first attempt.
    fn plan(&self, write: u64) {
        if write.is_multiple_of(COLD_EVERY) && self.client.context.faults.current().is_some() {
            self.cold().entry(locate_cold(write)).or_insert(write);
        }
    }

    fn cold(&self) -> MutexGuard<'_, ColdWrites> {
        self.cold.lock().expect("no code panics while it holds this lock")
    }

    /// Checks that the volumes have every acknowledged write, once the writer has stopped.
    pub(crate) fn verify(&self) -> Result<(), Halt> {
        let image = self.read(&self.client, &self.volumes.map(str::to_owned))?;
        let wrong = |why| Halt::Violation(format!("{} after the faults: {why}", self.volumes.join(" and ")));
        image.check(&(self.acknowledged()..=self.issued())).map_err(wrong)
    }

    /// Maps a copy of the two volumes to the first SDC of the client's cluster, and reads it.
    pub(crate) fn read(&self, client: &Client, volumes: &[String; 2]) -> Result<Image, Halt> {
        let (sdc, address) = &client.sdcs()[0];
        let mut data = Vec::new();
        for volume in volumes {
            client.phase.retry(|| client.change("map", &format!("volume map {volume} {sdc}")))?;
            data.push(client.phase.retry(|| read_volume(address, volume))?);
        }
        let invoke = client.invoke("read", json!(volumes));
        let image = Image::decode(client.context.seed, [&data[0], &data[1]], &self.cold());
        client.complete(invoke, Outcome::Ok, image.as_ref().map_or_else(|why| json!(why), |it| json!(it.newest())));
        image.map_err(|why| Halt::Violation(format!("{} (index {invoke}): {why}", volumes.join(" and "))))
    }
}

impl Image {
    fn decode(seed: u64, volumes: [&[u8]; 2], cold: &ColdWrites) -> Result<Self, String> {
        if let Some(data) = volumes.iter().find(|data| data.len() != VOLUME_BYTES) {
            return Err(format!("a volume has {} bytes, not {VOLUME_BYTES}", data.len()));
        }
        let write_at = |(volume, offset): (usize, usize)| {
            let block = volumes[volume][offset..].first_chunk().expect("the offset is that of a block");
            match stamp::read(seed, Block(0), block) {
                Content::Whole(Stamp(write)) => Ok(write),
                Content::Broken(what) => Err(format!("volume {volume} is corrupt at offset {offset}: {what}")),
            }
        };
        let cell = |cell| match write_at(locate(cell))? {
            write if write == 0 || write as usize % CELLS == cell => Ok(write),
            write => Err(format!("cell {cell} has write {write} of another cell")),
        };
        let image = Self((0..CELLS).map(cell).collect::<Result<_, _>>()?);
        let newest = image.newest();
        let between = (0..VOLUME_BYTES).step_by(BLOCK_BYTES).filter(|offset| offset % STRIDE_BYTES != 0);
        for place @ (volume, offset) in between.flat_map(|offset| [(0, offset), (1, offset)]) {
            let found = write_at(place)?;
            let written = cold.get(&place).copied().unwrap_or(0);
            // The copy may have been made between the two parts of the next write.
            if !(found == written && written <= newest + 1 || found == 0 && written > newest) {
                return Err(format!(
                    "it ends at write {newest}, but volume {volume} has write {found} at offset {offset}, where the \
                     cold write is {written}"
                ));
            }
        }
        Ok(image)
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

/// Returns the volume and the offset of a write's cold block, which follows its cell.
const fn locate_cold(write: u64) -> (usize, usize) {
    let (volume, offset) = locate(write as usize % CELLS);
    let nth = write as usize / CELLS % (STRIDE_BYTES / BLOCK_BYTES - 1);
    (volume, offset + (1 + nth) * BLOCK_BYTES)
}

fn content(seed: u64, write: u64) -> [u8; BLOCK_BYTES] {
    stamp::write(seed, Block(0), Stamp(write))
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
            assert_eq!(Image::decode(7, [&first, &second], &ColdWrites::new()), Ok(Image::after(newest)));
        }
    }

    #[test]
    fn a_copy_has_exactly_the_cold_writes_up_to_its_newest() {
        let cold = ColdWrites::from([(locate_cold(6), 6)]);
        let is_accepted = |newest, has_cold_write| {
            let [mut first, second] = volumes_after(newest);
            if has_cold_write {
                first[locate_cold(6).1..][..BLOCK_BYTES].copy_from_slice(&content(7, 6));
            }
            Image::decode(7, [&first, &second], &cold).is_ok()
        };
        assert_eq!([4, 5, 6, 600].map(|newest| is_accepted(newest, true)), [false, true, true, true]);
        assert_eq!([4, 5, 6, 600].map(|newest| is_accepted(newest, false)), [true, true, false, false]);
    }

    #[test]
    fn damaged_swapped_and_short_volumes_are_corrupt() {
        let [first, second] = volumes_after(9);
        // In a written cell, between two cells, and in an empty cell.
        for offset in [STRIDE_BYTES + 100, BLOCK_BYTES, VOLUME_BYTES - STRIDE_BYTES + 100] {
            let mut damaged = first.clone();
            damaged[offset] ^= 1;
            assert!(Image::decode(7, [&damaged, &second], &ColdWrites::new()).is_err(), "{offset}");
        }
        assert!(Image::decode(7, [&second, &first], &ColdWrites::new()).is_err());
        assert!(Image::decode(7, [&first[BLOCK_BYTES..], &second], &ColdWrites::new()).is_err());
    }
}
