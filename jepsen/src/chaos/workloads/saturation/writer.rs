//! One connection of the `saturation` workload. A whole pass is one operation of the journal.

use std::collections::HashMap;

use serde_json::{Value as Json, json};

use super::{NAME, model::Model};
use crate::{
    chaos::{
        journal::Outcome,
        workloads::support::{BLOCK, Client, Halt, REPLY_TIMEOUT},
    },
    history::{Block, Value},
    nbd::{Address, NbdClient, NbdError},
    stamp,
};

const WRITE_BYTES: u64 = 1 << 20;
const DEPTH: u64 = 64;
/// All writes of a pass are in flight at once, and none overlaps another.
pub(super) const REGION_BYTES: u64 = DEPTH * WRITE_BYTES;
/// The part of each write that is read back. Reading all of it would halve the write load.
const SAMPLE_BYTES: u64 = 32 << 10;

pub(super) struct Writer {
    client: Client,
    address: Address,
    /// The region's offset in the volume.
    start: u64,
    model: Model,
    /// The number of reads that were checked.
    verified: u64,
}

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Io(#[from] NbdError),
    #[error("{0}")]
    WrongData(String),
}

impl Failure {
    fn is_violation(&self, faults_have_begun: bool) -> bool {
        match self {
            Self::Io(_) => !faults_have_begun,
            Self::WrongData(_) => true,
        }
    }
}

impl Writer {
    pub(super) fn new(client: Client, address: Address, start: u64) -> Self {
        Self { client, address, start, model: Model::default(), verified: 0 }
    }

    /// Writes until the workload finishes. Also returns the number of reads that were checked.
    pub(super) fn run(mut self) -> (u64, Result<(), Halt>) {
        while let Err(failure) = self.connect_and_write() {
            let text = format!("the region at {} MiB: {failure}", self.start >> 20);
            if failure.is_violation(self.client.context.faults.have_begun()) {
                return (self.verified, Err(Halt::Violation(text)));
            }
            if let Err(halt) = self.client.phase.back_off(text) {
                return (self.verified, Err(halt));
            }
        }
        (self.verified, Ok(()))
    }

    fn connect_and_write(&mut self) -> Result<(), Failure> {
        let mut nbd = NbdClient::open(self.address.clone(), NAME, REPLY_TIMEOUT)?;
        // The next pass would hide what a fault has lost.
        self.verify(&mut nbd, 0, SAMPLE_BYTES)?;
        loop {
            let pass = self.model.begin();
            self.record("write", json!({"offset": self.start, "pass": pass}), || Ok(self.write(&mut nbd, pass)?))?;
            self.model.commit();
            if !self.client.phase.is_running() {
                return self.verify(&mut nbd, 0, WRITE_BYTES);
            }
            self.verify(&mut nbd, pass * SAMPLE_BYTES % WRITE_BYTES, SAMPLE_BYTES)?;
        }
    }

    fn write(&self, nbd: &mut NbdClient, pass: u64) -> Result<(), NbdError> {
        let mut data = vec![0; WRITE_BYTES as usize];
        for offset in self.offsets() {
            for (block, bytes) in (offset / BLOCK..).zip(data.as_chunks_mut().0) {
                *bytes = stamp::write(self.client.context.seed, Block(block), Value(pass));
            }
            nbd.submit(offset, WRITE_BYTES as u32, &data)?;
        }
        (0..DEPTH).try_for_each(|_| nbd.complete(0).map(drop))?;
        nbd.flush()
    }

    /// Checks `length` bytes of each write, from `skip` on.
    fn verify(&mut self, nbd: &mut NbdClient, skip: u64, length: u64) -> Result<(), Failure> {
        self.record("read", json!({"offset": self.start + skip, "length": length}), || {
            let mut pending = HashMap::new();
            for offset in self.offsets() {
                nbd.submit(offset + skip, length as u32, &[])?;
                pending.insert(nbd.last_cookie(), (offset + skip) / BLOCK);
            }
            let mut data = vec![0; length as usize];
            while !pending.is_empty() {
                let first = pending.remove(&nbd.complete_into(&mut data)?);
                let first = first.ok_or_else(|| Failure::WrongData("a reply matches no request".to_owned()))?;
                self.model.check(self.client.context.seed, first, &data).map_err(Failure::WrongData)?;
            }
            Ok(())
        })?;
        self.verified += DEPTH;
        Ok(())
    }

    fn offsets(&self) -> impl Iterator<Item = u64> {
        (0..DEPTH).map(|nth| self.start + nth * WRITE_BYTES)
    }

    fn record(&self, operation: &str, value: Json, run: impl FnOnce() -> Result<(), Failure>) -> Result<(), Failure> {
        let invoke = self.client.invoke(operation, value);
        run().inspect_err(|failure| self.client.complete(invoke, Outcome::Unknown, json!(failure.to_string())))?;
        self.client.complete(invoke, Outcome::Ok, Json::Null);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_excuses_an_io_error_but_never_wrong_data() {
        let error = Failure::Io(NbdError::Request(5));
        assert!(error.is_violation(false) && !error.is_violation(true));
        assert!(Failure::WrongData(String::new()).is_violation(true));
    }
}
