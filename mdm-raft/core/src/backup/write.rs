//! Writes a backup: packs rows into checksummed blocks, followed by a digest of the whole file.

use std::io::{self, Write};

use prost::Message as _;
use ring::digest::{self, SHA256};

use super::{END, FORMAT, FORMAT_WITHOUT_LAYERS, HEAD, Head, MAGIC, ROWS, checksum, proto};
use crate::state::Table;

/// The target size of a block of rows in a metadata backup; small enough for one gRPC message.
const BLOCK_BYTES: usize = 256 << 10;

/// Writes one metadata backup file.
pub struct BackupWriter<W> {
    to: W,
    digest: digest::Context,
    block_number: u64,
    rows: u64,
    table: Option<Table>,
    block: Vec<proto::Row>,
    bytes: usize,
}

impl<W: Write> BackupWriter<W> {
    /// Starts a backup. Set `layered` if it will contain volume trees or snapshot barriers, which need the newer
    /// format.
    ///
    /// # Errors
    /// If writing fails.
    pub fn new(to: W, head: &Head, layered: bool) -> io::Result<Self> {
        let digest = digest::Context::new(&SHA256);
        let mut writer = Self { to, digest, block_number: 0, rows: 0, table: None, block: Vec::new(), bytes: 0 };
        writer.put(MAGIC)?;
        writer.put(&if layered { FORMAT } else { FORMAT_WITHOUT_LAYERS }.to_le_bytes())?;
        writer.write_block(HEAD, &head.encode_to_vec())?;
        Ok(writer)
    }

    /// Adds a row. The rows of one table must be consecutive.
    ///
    /// # Errors
    /// If writing fails.
    pub fn row(&mut self, table: Table, key: &[u8], value: &[u8]) -> io::Result<()> {
        if self.table != Some(table) || self.bytes >= BLOCK_BYTES {
            self.flush_rows()?;
            self.table = Some(table);
        }
        self.bytes += key.len() + value.len();
        self.rows += 1;
        self.block.push(proto::Row { key: key.to_vec(), value: value.to_vec() });
        Ok(())
    }

    /// Ends the backup; returns how many rows it has.
    ///
    /// # Errors
    /// If writing fails.
    pub fn finish(mut self) -> io::Result<u64> {
        self.flush_rows()?;
        let sha256 = self.digest.clone().finish().as_ref().to_vec();
        self.write_block(END, &proto::End { rows: self.rows, sha256 }.encode_to_vec())?;
        self.to.flush()?;
        Ok(self.rows)
    }

    fn flush_rows(&mut self) -> io::Result<()> {
        let Some(table) = self.table.take() else { return Ok(()) };
        self.bytes = 0;
        let rows = proto::Rows { table: table.name().to_owned(), rows: std::mem::take(&mut self.block) };
        self.write_block(ROWS, &rows.encode_to_vec())
    }

    fn write_block(&mut self, kind: u8, payload: &[u8]) -> io::Result<()> {
        let length = u32::try_from(payload.len())
            .map_err(|_| io::Error::other("cannot write the metadata backup: it has a row larger than 4 GiB"))?;
        let crc = checksum(self.block_number, kind, payload);
        self.block_number += 1;
        let block = [&length.to_le_bytes(), &[kind][..], payload, &crc.to_le_bytes()].concat();
        self.put(&block)
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.digest.update(bytes);
        self.to.write_all(bytes)
    }
}
