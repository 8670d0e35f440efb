//! Block IO as operations of the journal. Each block holds one number, as a [`stamp`]; 0 is a block of zeros.

use std::{ops::Range, time::Duration};

use serde_json::{Value as Json, json};

use super::Client;
use crate::{
    chaos::journal::Outcome,
    history::{Block, Content, Value},
    nbd::{Address, NbdClient, NbdError},
    stamp::{self, BLOCK_BYTES},
};

/// The size of a block in bytes.
pub(crate) const BLOCK: u64 = BLOCK_BYTES as u64;
/// Longer than the SDC's `io_deadline_s`, so that a running SDC answers every request.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(150);

/// Returns the data of `blocks` that hold `value`.
pub(crate) fn encode(seed: u64, blocks: Range<u64>, value: u64) -> Vec<u8> {
    blocks.map(|block| stamp::write(seed, Block(block), Value(value))).collect::<Vec<_>>().concat()
}

/// Returns the value of each block of `data`, which begins at block `first`, or describes a corrupt block.
pub(crate) fn decode(seed: u64, first: u64, data: &[u8]) -> Result<Vec<u64>, String> {
    let value = |(block, data)| match stamp::read(seed, Block(block), data) {
        Content::Whole(Value(value)) => Ok(value),
        Content::Broken(what) => Err(format!("block {block} is corrupt: {what}")),
    };
    (first..).zip(data.as_chunks::<BLOCK_BYTES>().0).map(value).collect()
}

/// One client's connection to a volume.
#[derive(Debug)]
pub(crate) struct Disk {
    client: Client,
    nbd: NbdClient,
    volume: String,
    sdc: String,
    /// The journal index of the latest invocation.
    pub(crate) invoked: u64,
}

impl Disk {
    /// Opens `volume` on the SDC with this name and address.
    pub(crate) fn open(client: &Client, (sdc, address): &(String, Address), volume: &str) -> Result<Self, String> {
        let nbd = NbdClient::open(address.clone(), volume, REPLY_TIMEOUT)
            .map_err(|error| format!("open {volume} on {sdc}: {error}"))?;
        Ok(Self { client: client.clone(), nbd, volume: volume.to_owned(), sdc: sdc.clone(), invoked: 0 })
    }

    /// Returns the size that the SDC reported when the volume was opened.
    pub(crate) const fn blocks(&self) -> u64 {
        self.nbd.size() / BLOCK
    }

    /// Writes `value` to `blocks`, or trims them if it is 0. After an error the outcome is unknown.
    pub(crate) fn write(&mut self, blocks: Range<u64>, value: u64) -> Result<(), String> {
        let operation = if value == 0 { "trim" } else { "write" };
        self.invoke(operation, &blocks, Some(value));
        let result = match value {
            0 => self.nbd.trim(blocks.start * BLOCK, ((blocks.end - blocks.start) * BLOCK) as u32),
            _ => self.nbd.write(blocks.start * BLOCK, &encode(self.client.context.seed, blocks, value), false),
        };
        result.map_err(|error| self.failed(operation, Outcome::Unknown, &error))?;
        self.client.complete(self.invoked, Outcome::Ok, Json::Null);
        Ok(())
    }

    /// Makes the acknowledged writes durable.
    pub(crate) fn flush(&mut self) -> Result<(), String> {
        self.nbd.flush().map_err(|error| format!("flush {} on {}: {error}", self.volume, self.sdc))
    }

    /// Reads the values of `blocks`. The outer error is a failed request, the inner one corrupt data.
    pub(crate) fn read(&mut self, blocks: Range<u64>) -> Result<Result<Vec<u64>, String>, String> {
        self.invoke("read", &blocks, None);
        let mut data = vec![0; ((blocks.end - blocks.start) * BLOCK) as usize];
        self.nbd.read(blocks.start * BLOCK, &mut data).map_err(|error| self.failed("read", Outcome::Fail, &error))?;
        let values = decode(self.client.context.seed, blocks.start, &data);
        let recorded = match &values {
            // Pairs of a value and the number of consecutive blocks that hold it.
            Ok(values) => values.chunk_by(|a, b| a == b).map(|run| json!([run[0], run.len()])).collect(),
            Err(corrupt) => json!(corrupt),
        };
        self.client.complete(self.invoked, Outcome::Ok, recorded);
        Ok(values)
    }

    fn invoke(&mut self, operation: &str, blocks: &Range<u64>, value: Option<u64>) {
        let mut arguments = json!({"volume": self.volume, "sdc": self.sdc, "blocks": [blocks.start, blocks.end]});
        if let Some(value) = value {
            arguments["value"] = value.into();
        }
        self.invoked = self.client.invoke(operation, arguments);
    }

    fn failed(&self, operation: &str, outcome: Outcome, error: &NbdError) -> String {
        self.client.complete(self.invoked, outcome, json!(error.to_string()));
        format!("{operation} {} on {}: {error}", self.volume, self.sdc)
    }
}

impl Client {
    /// Returns the names and NBD addresses of the cluster's SDCs.
    pub(crate) fn sdcs(&self) -> Vec<(String, Address)> {
        (1..).map(|number| format!("sdc{number}")).zip(self.context.access.nbd_servers()).collect()
    }
}
