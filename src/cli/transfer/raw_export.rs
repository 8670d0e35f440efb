//! Writes a snapshot as a raw disk image: to a file with holes, or with all its zeros to a pipe or block device.

use std::{
    fs::File,
    io::{self, Seek as _, SeekFrom, Write as _},
    os::unix::fs::FileExt as _,
    path::Path,
};

use rustix::{
    fs::{Mode, OFlags},
    io::Errno,
};
use tokio::sync::mpsc;

use super::{
    client::Client,
    export_format::{self, MAX_RECORD},
    extent_reader::ExtentReader,
};
use crate::{
    base::{
        error::{Exit, Failure},
        units::format_size,
    },
    host::nbd_client::{BATCH, Disk, Record},
    terminal::{
        confirm::{ConfirmArgs, confirm_local},
        progress::{Progress, Unit},
    },
};

/// What an output gets for the zeros of the image.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Zeros {
    /// Only for a new, empty file.
    Holes,
    Written,
}

/// Opens a block device for an image of `size` bytes, after the user has confirmed that it is overwritten.
pub(super) fn open_device(path: &Path, size: u64, yes: bool) -> Result<File, Failure> {
    let name = path.display().to_string();
    let failed = |error| Failure::io(format!("open block device {name}"), error);
    // On a block device, O_EXCL fails if it is mounted or otherwise claimed, and keeps it from being mounted meanwhile.
    let mut device = match rustix::fs::open(path, OFlags::WRONLY | OFlags::EXCL | OFlags::CLOEXEC, Mode::empty()) {
        Err(Errno::BUSY) => {
            return Err(Failure::new(Exit::Conflict, format!("block device {name} is in use"))
                .remedy("unmount it, or name another device"));
        }
        opened => File::from(opened.map_err(|error| failed(error.into()))?),
    };
    let length = device.seek(SeekFrom::End(0)).map_err(failed)?;
    if length < size {
        let why = format!("block device {name} has {length} bytes, and the image needs {size}");
        return Err(Failure::new(Exit::Conflict, why).remedy("name a larger device"));
    }
    device.rewind().map_err(failed)?;
    let action = format!("overwrite the first {} of block device {name}", format_size(size));
    confirm_local(ConfirmArgs { yes, dry_run: false }, &action, &name)?;
    Ok(device)
}

/// Writes the image and returns the number of data bytes. A thread writes each batch while the next one is read.
pub(super) async fn copy(client: &Client<'_>, disk: &mut Disk, output: File, zeros: Zeros) -> Result<u64, Failure> {
    let size = disk.size;
    let (sender, receiver) = mpsc::channel(BATCH);
    let writer = tokio::task::spawn_blocking(move || write_pieces(&output, zeros, size, receiver));
    send_pieces(disk, zeros, sender).await.map_err(|error| client.failure(error))?;
    let written = writer.await.unwrap_or_else(|panic| Err(panic.into()));
    written.map_err(|error| Failure::io("write the raw image", error))
}

/// Sends the data in ascending order, and then an empty piece at the image's end. Stops early if the writer has failed.
async fn send_pieces(disk: &mut Disk, zeros: Zeros, sender: mpsc::Sender<Record>) -> io::Result<()> {
    let size = disk.size;
    let mut reader = ExtentReader::new(disk);
    let total = match zeros {
        Zeros::Holes => reader.total_for_progress().await?,
        Zeros::Written => Some(size),
    };
    let mut progress = Progress::new("export", Unit::Bytes);
    let mut done = 0;
    let mut advance = |length: u64| {
        done += length;
        progress.set(done, total);
    };
    advance(0);
    let mut position = 0;
    let mut is_last = false;
    while !is_last {
        let batch = reader.next_batch(&mut advance).await?;
        is_last = batch.is_none();
        for (offset, data) in batch.unwrap_or_else(|| vec![(size, Vec::new())]) {
            while zeros == Zeros::Written && position < offset {
                let length = MAX_RECORD.min(offset - position);
                if sender.send(Record { offset: position, length, data: None }).await.is_err() {
                    return Ok(());
                }
                position += length;
                advance(length);
            }
            let length = data.len() as u64;
            position = offset + length;
            if sender.send(Record { offset, length, data: Some(data) }).await.is_err() {
                return Ok(());
            }
        }
    }
    Ok(())
}

/// A file gets its full length only with the last piece, so that one left by a killed export is too short.
fn write_pieces(output: &File, zeros: Zeros, size: u64, mut pieces: mpsc::Receiver<Record>) -> io::Result<u64> {
    let mut stream = output;
    let zero_piece = vec![0; MAX_RECORD as usize];
    let mut bytes = 0;
    while let Some(piece) = pieces.blocking_recv() {
        let data = piece.data.as_deref();
        for run in export_format::records(piece.offset, data.unwrap_or_default()) {
            let Some(data) = run.data else { continue };
            bytes += run.length;
            if zeros == Zeros::Holes {
                output.write_all_at(&data, run.offset)?;
            }
        }
        match zeros {
            Zeros::Holes if piece.offset == size => output.set_len(size)?,
            Zeros::Holes => {}
            Zeros::Written => stream.write_all(data.unwrap_or(&zero_piece[..piece.length as usize]))?,
        }
    }
    Ok(bytes)
}
