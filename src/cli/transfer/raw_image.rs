//! Reads a raw disk image from a file, block device or pipe, without its holes and zero blocks. All calls block.

use std::{
    fs::{File, Metadata},
    io::{self, IsTerminal as _, Read as _, Seek as _, SeekFrom},
    ops::Range,
    os::{
        fd::AsFd as _,
        unix::fs::{FileExt as _, FileTypeExt as _},
    },
    path::Path,
};

use pflex_proto::sizes_and_chunk_to_pg::BLOCK_SIZE;
use rustix::io::Errno;

use super::{
    Format,
    export_format::{self, MAX_RECORD},
    file_signature::Signature,
    input_files::describe,
};
use crate::{
    base::error::{Exit, Failure},
    host::nbd_client::Record,
};

pub(super) const BLOCK: u64 = BLOCK_SIZE as u64;

/// What one read of the image found.
pub(super) struct Piece {
    pub(super) bytes_read: u64,
    /// The non-zero runs, in whole blocks.
    pub(super) records: Vec<Record>,
}

pub(super) struct RawImage {
    /// How error messages refer to this import.
    pub(super) what: String,
    /// `None` for a pipe of unknown length.
    pub(super) length: Option<u64>,
    file: File,
    source: Source,
}

enum Source {
    /// A file or block device, with its metadata when it was opened.
    Seekable(Metadata),
    /// A pipe, with the piece that was read to check its format.
    Stream(Vec<u8>),
}

impl RawImage {
    /// Opens the image for volume `name`. It must have `expected` bytes, if given, and unless `force` is set must not
    /// begin like another format.
    pub(super) fn open(path: &Path, name: &str, expected: Option<u64>, force: bool) -> Result<Self, Failure> {
        let what = describe(path);
        let failed = |error| Failure::io(&what, error);
        let file = match path == Path::new("-") {
            true => io::stdin().as_fd().try_clone_to_owned().map(File::from),
            false => File::open(path),
        };
        let mut file = file.map_err(failed)?;
        if file.is_terminal() {
            return Err(Failure::new(Exit::Usage, format!("{what}: it is a terminal")).remedy("name a file"));
        }
        let metadata = file.metadata().map_err(failed)?;
        // An inherited descriptor may be past the start of its file; the image is then the rest, as for any filter.
        let is_seekable = (metadata.is_file() || metadata.file_type().is_block_device())
            && file.stream_position().is_ok_and(|position| position == 0);
        let first = read_piece(&file).map_err(failed)?;
        if first.is_empty() {
            return Err(Failure::new(Exit::Failed, format!("{what}: it is empty")));
        }
        if let Some(signature) = Signature::of(&first).filter(|_| !force) {
            let advice = signature.advice(name, Format::Raw);
            return Err(Failure::new(Exit::Failed, format!("{what}: it is not a raw image"))
                .remedy(format!("{advice}; --force imports its bytes as they are")));
        }
        if !is_seekable {
            return Ok(Self { what, length: expected, file, source: Source::Stream(first) });
        }
        let length = file.seek(SeekFrom::End(0)).map_err(failed)?;
        check_length(length, expected).map_err(failed)?;
        Ok(Self { what, length: Some(length), file, source: Source::Seekable(metadata) })
    }

    /// The bytes that [`Self::read`] will read, if they are known.
    pub(super) fn bytes_to_read(&self) -> Option<u64> {
        match self.source {
            Source::Seekable(_) => Some(self.extents().map(|extent| extent.end - extent.start).sum()),
            Source::Stream(_) => self.length,
        }
    }

    /// Passes the image to `send` in ascending order, and returns its length.
    pub(super) fn read(self, mut send: impl FnMut(Piece) -> io::Result<()>) -> io::Result<u64> {
        match &self.source {
            Source::Seekable(before) => {
                for Range { mut start, end } in self.extents() {
                    while start < end {
                        // A piece ends at a chunk boundary, so that it becomes a write to one placement group.
                        let mut data = vec![0; (end.min((start + 1).next_multiple_of(MAX_RECORD)) - start) as usize];
                        self.file.read_exact_at(&mut data, start)?;
                        let offset = start;
                        start += data.len() as u64;
                        send(piece(offset, data))?;
                    }
                }
                let after = self.file.metadata()?;
                if after.is_file() && (after.len(), after.modified()?) != (before.len(), before.modified()?) {
                    return Err(io::Error::other("the file was modified during the import"));
                }
                Ok(self.length.unwrap_or_default())
            }
            Source::Stream(first) => {
                let mut offset = 0;
                let mut data = first.clone();
                loop {
                    let end = offset + data.len() as u64;
                    let is_last = (data.len() as u64) < MAX_RECORD;
                    if let Some(expected) = self.length.filter(|expected| end > *expected) {
                        return Err(io::Error::other(format!("the image is longer than --size, {expected} bytes")));
                    }
                    send(piece(offset, data))?;
                    if is_last {
                        return check_length(end, self.length).map(|()| end);
                    }
                    offset = end;
                    data = read_piece(&self.file)?;
                }
            }
        }
    }

    /// The ranges between the holes of a seekable image, each starting at a block boundary.
    fn extents(&self) -> impl Iterator<Item = Range<u64>> {
        let length = self.length.unwrap_or_default();
        let mut offset = 0;
        std::iter::from_fn(move || {
            let (start, end) = match rustix::fs::seek(&self.file, rustix::fs::SeekFrom::Data(offset)) {
                Ok(start) => (start, rustix::fs::seek(&self.file, rustix::fs::SeekFrom::Hole(start)).unwrap_or(length)),
                Err(Errno::NXIO) => return None,
                // Block devices and some file systems do not report holes.
                Err(_) => (offset, length),
            };
            let extent = offset.max(start - start % BLOCK)..length.min(end.max(start + 1).next_multiple_of(BLOCK));
            offset = extent.end;
            (!extent.is_empty()).then_some(extent)
        })
    }
}

/// Reads [`MAX_RECORD`] bytes; fewer only at the end.
fn read_piece(file: &File) -> io::Result<Vec<u8>> {
    let mut data = Vec::with_capacity(MAX_RECORD as usize);
    file.take(MAX_RECORD).read_to_end(&mut data).map(|_| data)
}

/// Pads a partial last block with zeros.
fn piece(offset: u64, mut data: Vec<u8>) -> Piece {
    let bytes_read = data.len() as u64;
    data.resize(bytes_read.next_multiple_of(BLOCK) as usize, 0);
    let mut records = export_format::records(offset, &data);
    records.retain(|record| record.data.is_some());
    Piece { bytes_read, records }
}

fn check_length(length: u64, expected: Option<u64>) -> io::Result<()> {
    match expected.filter(|expected| *expected != length) {
        Some(expected) => Err(io::Error::other(format!("the image has {length} bytes, and --size is {expected}"))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;

    fn open(file: &tempfile::NamedTempFile) -> RawImage {
        RawImage::open(file.path(), "db", None, false).unwrap()
    }

    #[test]
    fn holes_are_not_read_and_a_partial_block_is_padded() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().write_all_at(&[[0; 4096], [1; 4096], [0; 4096]].concat(), GIB).unwrap();
        file.as_file().write_all_at(b"end", 2 * GIB).unwrap();
        let image = open(&file);
        let mut ranges = Vec::new();
        let mut bytes_read = 0;
        let total = image.bytes_to_read();
        let length = image.read(|piece| {
            bytes_read += piece.bytes_read;
            ranges.extend(piece.records.iter().map(|record| (record.offset, record.length)));
            Ok(())
        });
        assert_eq!(length.unwrap(), 2 * GIB + 3);
        assert_eq!(ranges, [(GIB + BLOCK, BLOCK), (2 * GIB, BLOCK)]);
        assert!(total == Some(bytes_read) && bytes_read < GIB / 100, "{total:?}, {bytes_read}");
    }

    #[test]
    fn a_file_that_is_truncated_meanwhile_is_not_taken_for_a_hole() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().write_all_at(b"end", GIB).unwrap();
        let image = open(&file);
        file.as_file().set_len(0).unwrap();
        assert!(image.read(|_| Ok(())).unwrap_err().to_string().contains("modified"));
    }
}
