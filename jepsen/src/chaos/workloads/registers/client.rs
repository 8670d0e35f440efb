//! One client of the Jepsen workload: it reads and writes blocks over NBD and records the results.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::{Load, Recorder};
use crate::{
    history::{Action, Block, OperationId, ProcessId, Value, What},
    nbd::{Address, NbdClient, NbdError},
    stamp::{self, BLOCK_BYTES},
};

/// Delay between a test client's connection attempts while its NBD server is down.
const RECONNECT_PAUSE: Duration = Duration::from_millis(50);
/// The share of writes among all operations. More writes give more unknown outcomes, but fewer are seen by a read.
const WRITES_PERCENT: u32 = 55;
/// The share of the test workload's writes that set the NBD flag FUA (force unit access).
const FUA_PERCENT: u32 = 15;
/// The share of the test workload's operations that are preceded by an NBD FLUSH.
const FLUSH_PERCENT: u32 = 2;

pub(super) struct Client {
    load: Load,
    server: Address,
    /// The test client's number, from 1; 0 is reserved for [`Value::INITIAL`], the value of unwritten blocks.
    number: u64,
    process: ProcessId,
    written: u64,
    connection: Option<NbdClient>,
    random: ChaCha8Rng,
    recorder: Arc<Recorder>,
}

impl Client {
    pub(super) fn new(load: Load, index: u32, recorder: Arc<Recorder>) -> Self {
        let mut random = ChaCha8Rng::seed_from_u64(load.seed);
        random.set_stream(u64::from(index) + 1);
        let number = u64::from(index) + 1;
        let server = load.servers[index as usize % load.servers.len()].clone();
        Self { load, server, number, process: ProcessId(index), written: 0, connection: None, random, recorder }
    }

    /// Performs the test client's next read or write, or one attempt to connect to its NBD server.
    pub(super) fn step(&mut self, stop: &AtomicBool) {
        let Some(mut connection) = self.connection.take().or_else(|| self.connect()) else {
            thread::sleep(RECONNECT_PAUSE);
            return;
        };
        // If the FLUSH fails, drop the connection. Nothing is recorded, because no read or write was invoked.
        if self.random.random_range(0..100) < FLUSH_PERCENT && connection.flush().is_err() {
            return;
        }
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let block = Block(self.random.random_range(0..self.load.blocks));
        let is_usable = if self.random.random_range(0..100) < WRITES_PERCENT {
            self.write(&mut connection, block)
        } else {
            self.read(&mut connection, block)
        };
        if is_usable {
            self.connection = Some(connection);
        }
        let max_us = self.load.max_think_time.as_micros() as u64;
        if max_us > 0 {
            thread::sleep(Duration::from_micros(self.random.random_range(0..=max_us)));
        }
    }

    fn connect(&self) -> Option<NbdClient> {
        NbdClient::open(self.server.clone(), &self.load.export, self.load.timeout).ok()
    }

    /// Writes a new value to `block`. Returns whether the connection is still usable.
    fn write(&mut self, connection: &mut NbdClient, block: Block) -> bool {
        self.written += 1;
        let value = Value::for_client(self.number, self.written);
        let data = stamp::write(self.load.seed, block, value);
        let fua = self.random.random_range(0..100) < FUA_PERCENT;
        let op = self.recorder.invoke(self.process, block, Action::Write(value));
        match connection.write(Load::offset(block), &data, fua) {
            Ok(()) => {
                self.recorder.record(What::Ok { op, content: None });
                true
            }
            // Even an error reply leaves the outcome unknown: the write may have reached one replica, or execute late.
            Err(error) => self.record_unknown(op, &error),
        }
    }

    fn read(&mut self, connection: &mut NbdClient, block: Block) -> bool {
        let op = self.recorder.invoke(self.process, block, Action::Read);
        let mut data = [0; BLOCK_BYTES];
        match connection.read(Load::offset(block), &mut data) {
            Ok(()) => {
                let content = Some(stamp::read(self.load.seed, block, &data));
                self.recorder.record(What::Ok { op, content });
                true
            }
            // A failed read has no effect, so its outcome is certain.
            Err(error) => {
                self.recorder.record(What::Fail { op, why: error.to_string() });
                false
            }
        }
    }

    /// Records an unknown outcome. The operation may stay in flight for ever, so the client continues under a new
    /// logical process id.
    fn record_unknown(&mut self, op: OperationId, error: &NbdError) -> bool {
        self.recorder.record(What::Unknown { op, why: error.to_string() });
        self.process = ProcessId(self.process.0 + self.load.clients);
        false
    }
}
