//! The workload: clients that read and write a few 4 KiB blocks, so few that they contend.
//!
//! Each client is a thread with one connection and one request at a time. Every write's content is unique and fills its
//! block ([`stamp`]), so a read reveals which write it saw and whether the block is torn.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use super::{Recorder, client::Client};
use crate::{
    history::{Action, Block, ProcessId, Value, What},
    nbd::{Address, NbdClient, NbdError},
    stamp::{self, BLOCK_BYTES},
};

/// Workload blocks per chunk. Blocks of one chunk share a version and a PG; other chunks are mostly in other PGs.
const BLOCKS_IN_A_CHUNK: u64 = 2;
const CHUNK_BYTES: u64 = 1 << 20;
/// The offset of the test workload's first block within its chunk, away from the chunk's edges.
const OFFSET_IN_CHUNK_BYTES: u64 = 64 << 10;

/// The parameters of the Jepsen test's read and write workload.
#[derive(Clone, Debug)]
pub struct Load {
    /// The NBD servers that export the test volume; the workload's clients are assigned round-robin.
    pub servers: Vec<Address>,
    /// The name of the test volume's NBD export, which must be large enough for all of the workload's blocks.
    pub export: String,
    /// The number of concurrent clients in the Jepsen workload.
    pub clients: u32,
    /// The number of volume blocks that the Jepsen workload's clients contend for.
    pub blocks: u64,
    /// Seeds the random choices of the Jepsen workload's clients.
    pub seed: u64,
    /// How long a test client waits for an NBD reply; should exceed the product's IO deadline of 120 s.
    pub timeout: Duration,
    /// A client's maximum think time between two operations, which limits the load on a slow machine.
    pub max_think_time: Duration,
}

impl Load {
    /// Returns the byte offset in the test volume of one of the workload's blocks.
    pub const fn offset(block: Block) -> u64 {
        let Block(block) = block;
        block / BLOCKS_IN_A_CHUNK * CHUNK_BYTES + OFFSET_IN_CHUNK_BYTES + block % BLOCKS_IN_A_CHUNK * BLOCK_BYTES as u64
    }

    /// Returns the index of the volume chunk that contains one of the test workload's blocks.
    pub const fn chunk(block: Block) -> u64 {
        Self::offset(block) / CHUNK_BYTES
    }

    /// Returns the volume size needed to hold all of the test workload's blocks.
    pub const fn volume_bytes(&self) -> u64 {
        self.blocks.div_ceil(BLOCKS_IN_A_CHUNK) * CHUNK_BYTES
    }
}

/// A handle to the running clients of the Jepsen read and write workload.
#[derive(Debug)]
pub struct Clients {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Clients {
    /// Starts the Jepsen workload's clients, which record their reads and writes in `recorder`.
    pub fn start(load: &Load, recorder: &Arc<Recorder>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let threads = (0..load.clients)
            .map(|index| {
                let mut client = Client::new(load.clone(), index, Arc::clone(recorder));
                let stop = Arc::clone(&stop);
                thread::spawn(move || {
                    while !stop.load(Ordering::Relaxed) {
                        client.step(&stop);
                    }
                })
            })
            .collect();
        Self { stop, threads }
    }

    /// Stops the Jepsen workload's clients, waiting for each to finish its read or write in flight.
    pub fn stop(self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads {
            thread.join().expect("workload clients do not panic");
        }
    }
}

/// Reads every block once through `server`, and records the reads under `process`.
///
/// # Errors
/// At the first block that cannot be read; the server has exhausted its own retries by then.
pub fn read_all(load: &Load, server: &Address, process: ProcessId, recorder: &Recorder) -> Result<(), NbdError> {
    read(load, server, (0..load.blocks).map(Block), process, recorder)
}

/// As [`read_all`], for some blocks.
///
/// # Errors
/// As [`read_all`], or if a reply takes longer than `load.timeout`.
pub(super) fn read(
    load: &Load,
    server: &Address,
    blocks: impl IntoIterator<Item = Block>,
    process: ProcessId,
    recorder: &Recorder,
) -> Result<(), NbdError> {
    let mut connection = NbdClient::open(server.clone(), &load.export, load.timeout)?;
    for block in blocks {
        let op = recorder.invoke(process, block, Action::Read);
        let mut data = [0; BLOCK_BYTES];
        let outcome = connection.read(Load::offset(block), &mut data);
        recorder.record(match &outcome {
            Ok(()) => What::Ok { op, content: Some(stamp::read(load.seed, block, &data)) },
            Err(error) => What::Fail { op, why: error.to_string() },
        });
        outcome?;
    }
    Ok(())
}

/// Writes a new value to every block through `server`, and records the writes under `process`. The values are those
/// of one more client, so a history may have only one such call.
///
/// # Errors
/// At the first write that is not acknowledged.
pub fn write_all(load: &Load, server: &Address, process: ProcessId, recorder: &Recorder) -> Result<(), NbdError> {
    let mut connection = NbdClient::open(server.clone(), &load.export, load.timeout)?;
    for block in (0..load.blocks).map(Block) {
        let value = Value::for_client(u64::from(load.clients) + 1, block.0 + 1);
        let op = recorder.invoke(process, block, Action::Write(value));
        let outcome = connection.write(Load::offset(block), &stamp::write(load.seed, block, value), false);
        recorder.record(match &outcome {
            Ok(()) => What::Ok { op, content: None },
            Err(error) => What::Unknown { op, why: error.to_string() },
        });
        outcome?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_lie_apart_and_inside_the_volume() {
        let load = Load {
            servers: vec![Address::Unix("/nowhere".into())],
            export: "v".into(),
            clients: 1,
            blocks: 7,
            seed: 1,
            timeout: Duration::from_secs(1),
            max_think_time: Duration::ZERO,
        };
        let offsets: Vec<_> = (0..load.blocks).map(|block| Load::offset(Block(block))).collect();
        assert!(offsets.windows(2).all(|pair| pair[0] + BLOCK_BYTES as u64 <= pair[1]), "{offsets:?}");
        assert!(offsets.iter().all(|offset| offset + BLOCK_BYTES as u64 <= load.volume_bytes()));
        assert!(offsets.iter().all(|offset| offset % BLOCK_BYTES as u64 == 0));
    }
}
