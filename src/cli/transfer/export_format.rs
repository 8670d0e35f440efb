//! The format of `volume export` and `volume import`. It is written and read front to back, so it can go through a
//! pipe.
//!
//! After the magic `PFLEXVOL` and the version (u32) come frames; all numbers are little endian. A frame is its kind
//! (u32), an offset (u64), a length (u64), a payload, and the CRC32C of those four (u32).
//!
//! | kind | offset | payload |
//! |---|---|---|
//! | 1 header, the first | 0 | [`Header`] as JSON |
//! | 2 data | in the volume | the data |
//! | 3 zeros | in the volume | none; the length is that of the zeros |
//! | 4 end, the last | 0 | SHA-256 of every byte before this frame |
//!
//! Data and zeros come in rising order, without overlaps, at most [`MAX_RECORD`] bytes each. The CRC keeps a damaged
//! frame from being acted on; the digest finds frames that are missing.

use std::io;

use pflex_proto::sizes_and_chunk_to_pg::BLOCK_SIZE;
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::host::nbd_client::Record;

pub(super) const MAGIC: [u8; 8] = *b"PFLEXVOL";
const VERSION: u32 = 1;
const HEADER: u32 = 1;
const DATA: u32 = 2;
const ZEROS: u32 = 3;
const END: u32 = 4;
/// Maximum bytes in one frame of an export stream; bounds the memory that an import needs.
pub(super) const MAX_RECORD: u64 = 1 << 20;

/// The first frame of an export stream, which describes the exported snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) snapshot: Origin,
    /// The base snapshot of an incremental volume export; `None` for a full export.
    pub(super) since: Option<Origin>,
    pub(super) size_bytes: u64,
    /// Whether the source volume is encrypted. The export stream itself never is.
    pub(super) encrypted: bool,
}

/// Identifies a snapshot in the cluster from which it was exported.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Origin {
    pub(super) name: String,
    /// Distinguishes an exported snapshot from other snapshots with the same name.
    pub(super) id: String,
}

/// The error for a file that is not a volume export; holds the file's first bytes.
#[derive(Debug, thiserror::Error)]
#[error("the file was not written by `pflex volume export`")]
pub(super) struct UnknownFormat(pub(super) [u8; 8]);

/// Splits data read from the volume at `offset` into runs of non-zero blocks and runs of zeros.
pub(super) fn records(mut offset: u64, data: &[u8]) -> Vec<Record> {
    static ZERO_BLOCK: [u8; BLOCK_SIZE as usize] = [0; BLOCK_SIZE as usize];
    let is_zero = |block: &[u8]| *block == ZERO_BLOCK[..block.len()];
    let blocks: Vec<&[u8]> = data.chunks(ZERO_BLOCK.len()).collect();
    let record = |run: &[&[u8]]| {
        let length: u64 = run.iter().map(|block| block.len() as u64).sum();
        offset += length;
        Record { offset: offset - length, length, data: (!is_zero(run[0])).then(|| run.concat()) }
    };
    blocks.chunk_by(|one, next| is_zero(one) == is_zero(next)).map(record).collect()
}

pub(super) struct Writer<W> {
    output: W,
    digest: Context,
}

impl<W: AsyncWrite + Unpin> Writer<W> {
    pub(super) async fn begin(output: W, header: &Header) -> io::Result<Self> {
        let mut writer = Self { output, digest: Context::new(&SHA256) };
        writer.put(&MAGIC).await?;
        writer.put(&VERSION.to_le_bytes()).await?;
        let json = serde_json::to_vec(header)?;
        writer.frame(HEADER, 0, json.len() as u64, &json).await?;
        Ok(writer)
    }

    pub(super) async fn record(&mut self, record: &Record) -> io::Result<()> {
        let kind = if record.data.is_some() { DATA } else { ZEROS };
        self.frame(kind, record.offset, record.length, record.data.as_deref().unwrap_or_default()).await
    }

    pub(super) async fn finish(mut self) -> io::Result<()> {
        let digest = self.digest.clone().finish();
        self.frame(END, 0, digest.as_ref().len() as u64, digest.as_ref()).await?;
        self.output.flush().await
    }

    async fn frame(&mut self, kind: u32, offset: u64, length: u64, payload: &[u8]) -> io::Result<()> {
        let head = frame_head(kind, offset, length);
        self.put(&head).await?;
        self.put(payload).await?;
        self.put(&checksum(&head, payload)).await
    }

    async fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.digest.update(bytes);
        self.output.write_all(bytes).await
    }
}

pub(super) struct Reader<R> {
    input: R,
    digest: Context,
    /// Bytes of the export stream read so far.
    position: u64,
    /// The part of the volume in which the export's next range may lie; ranges must ascend without overlap.
    remaining: std::ops::Range<u64>,
}

impl<R: AsyncRead + Unpin> Reader<R> {
    pub(super) async fn begin(input: R) -> io::Result<(Self, Header)> {
        let mut reader = Self { input, digest: Context::new(&SHA256), position: 0, remaining: 0..0 };
        let magic = reader.read_array().await?;
        if magic != MAGIC {
            return Err(io::Error::other(UnknownFormat(magic)));
        }
        let version = u32::from_le_bytes(reader.read_array().await?);
        if version != VERSION {
            return Err(io::Error::other(format!(
                "the export has format {version}, and this build reads format {VERSION}; import the file with \
                     the release that wrote it"
            )));
        }
        let (HEADER, Record { data: Some(json), .. }) = reader.frame().await? else {
            return Err(reader.damaged("damaged export file: the export's header is missing"));
        };
        let header: Header = serde_json::from_slice(&json)?;
        reader.remaining = 0..header.size_bytes;
        Ok((reader, header))
    }

    /// Returns the export's next range of data or zeros, or `None` once the end frame has verified the whole stream.
    pub(super) async fn next(&mut self) -> io::Result<Option<Record>> {
        let before = self.digest.clone();
        let (kind, record) = self.frame().await?;
        let end = record.offset.saturating_add(record.length);
        match kind {
            DATA | ZEROS if record.offset >= self.remaining.start && end <= self.remaining.end => {
                self.remaining.start = end;
                Ok(Some(record))
            }
            END if record.data.as_deref() != Some(before.finish().as_ref()) => {
                Err(self.damaged("damaged export file: the export's SHA-256 digest is wrong"))
            }
            END if self.input.read(&mut [0]).await? != 0 => {
                Err(self.damaged("damaged export file: there is data after the end of the export"))
            }
            END => Ok(None),
            _ => Err(self.damaged("damaged export file: a data range is out of order or outside the volume")),
        }
    }

    /// Bytes of the export stream read so far.
    pub(super) fn position(&self) -> u64 {
        self.position
    }

    async fn frame(&mut self) -> io::Result<(u32, Record)> {
        let kind = u32::from_le_bytes(self.read_array().await?);
        let offset = u64::from_le_bytes(self.read_array().await?);
        let length = u64::from_le_bytes(self.read_array().await?);
        if length > MAX_RECORD {
            return Err(self.damaged("damaged export file: a frame is too long"));
        }
        let mut payload = vec![0; if kind == ZEROS { 0 } else { length as usize }];
        self.read_exact(&mut payload).await?;
        if self.read_array().await? != checksum(&frame_head(kind, offset, length), &payload) {
            return Err(self.damaged("damaged export file: a checksum is wrong"));
        }
        Ok((kind, Record { offset, length, data: (kind != ZEROS).then_some(payload) }))
    }

    async fn read_array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.read_exact(&mut bytes).await.map(|()| bytes)
    }

    async fn read_exact(&mut self, bytes: &mut [u8]) -> io::Result<()> {
        match self.input.read_exact(bytes).await {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                return Err(self.damaged("incomplete export file: the export is truncated"));
            }
            read => self.position += read? as u64,
        }
        self.digest.update(bytes);
        Ok(())
    }

    fn damaged(&self, what: &str) -> io::Error {
        io::Error::other(format!("{what}, near byte {}", self.position))
    }
}

fn frame_head(kind: u32, offset: u64, length: u64) -> Vec<u8> {
    [&kind.to_le_bytes()[..], &offset.to_le_bytes(), &length.to_le_bytes()].concat()
}

fn checksum(head: &[u8], payload: &[u8]) -> [u8; 4] {
    crc32c::crc32c_append(crc32c::crc32c(head), payload).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn written(records: &[Record]) -> Vec<u8> {
        let snapshot = Origin { name: "v@a".into(), id: "2-3".into() };
        let header = Header { snapshot, since: None, size_bytes: 8192, encrypted: false };
        let mut bytes = Vec::new();
        let mut writer = Writer::begin(&mut bytes, &header).await.unwrap();
        for record in records {
            writer.record(record).await.unwrap();
        }
        writer.finish().await.unwrap();
        bytes
    }

    async fn read(bytes: &[u8]) -> io::Result<Vec<Record>> {
        let mut reader = Reader::begin(bytes).await?.0;
        let mut records = Vec::new();
        while let Some(record) = reader.next().await? {
            records.push(record);
        }
        Ok(records)
    }

    fn sample() -> [Record; 2] {
        [Record { offset: 0, length: 3, data: Some(vec![1, 2, 3]) }, Record { offset: 4096, length: 4096, data: None }]
    }

    #[tokio::test]
    async fn format_1_stays_as_it_is() {
        let stored = include_bytes!("format-1.sample");
        assert_eq!(read(stored).await.unwrap(), sample());
        assert_eq!(written(&sample()).await, stored);
    }

    #[tokio::test]
    async fn truncation_corruption_and_missing_frames_are_detected() {
        let good = written(&sample()).await;
        for at in 0..good.len() {
            let mut changed = good.clone();
            changed[at] ^= 1;
            assert!(read(&good[..at]).await.is_err() && read(&changed).await.is_err(), "byte {at}");
        }
        let end = good.len() - (24 + 32);
        let without_zeros = [&good[..end - 24], &good[end..]].concat();
        assert!(read(&without_zeros).await.unwrap_err().to_string().contains("digest"));
        assert!(read(&good.repeat(2)).await.is_err());
        assert!(read(&written(&[Record { offset: 8192, length: 1, data: None }]).await).await.is_err());
    }

    #[test]
    fn zero_blocks_have_no_payload() {
        let mut data = vec![0; 4 * 4096];
        data[2 * 4096 + 7] = 1;
        let found: Vec<_> =
            records(100, &data).iter().map(|one| (one.offset, one.length, one.data.is_some())).collect();
        assert_eq!(found, [(100, 8192, false), (8292, 4096, true), (12_388, 4096, false)]);
    }
}
