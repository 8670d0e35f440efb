//! Writes a raw disk image into the temporary volume of an import. A new volume reads as zeros, so only data is written.

use std::io;

use pflex_proto::pb::Volume;
use tokio::sync::mpsc;

use super::{
    client::Client,
    import::resize,
    raw_image::{BLOCK, RawImage},
};
use crate::{
    base::error::{Exit, Failure},
    connection::session::Session,
    host::nbd_client::BATCH,
    terminal::progress::{Progress, Unit},
};

/// The size with which the volume is created. For an image of unknown length it grows with the data.
pub(super) fn initial_size(image: &RawImage) -> u64 {
    image.length.map_or(BLOCK, |length| length.div_ceil(BLOCK).saturating_mul(BLOCK))
}

/// Writes the image and gives the volume its size. A thread reads the next batch while one is written.
pub(super) async fn write(
    session: &Session,
    client: &Client<'_>,
    mut volume: Volume,
    image: RawImage,
) -> Result<(), Failure> {
    let unwritten = |error| client.failure(error);
    let mut disk = client.open(&volume, None).await?;
    let what = image.what.clone();
    let is_length_known = image.length.is_some();
    let mut progress = Progress::new("import", Unit::Bytes);
    let total = if progress.is_visible() { image.bytes_to_read() } else { None };
    let (sender, mut receiver) = mpsc::channel(BATCH);
    let send = move |piece| sender.blocking_send(piece).map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe));
    let reader = tokio::task::spawn_blocking(move || image.read(send));
    let mut pieces = Vec::new();
    let mut done = 0;
    progress.set(done, total);
    while receiver.recv_many(&mut pieces, BATCH).await > 0 {
        done += pieces.iter().map(|piece| piece.bytes_read).sum::<u64>();
        let records: Vec<_> = pieces.drain(..).flat_map(|piece| piece.records).collect();
        let end = records.last().map_or(0, |record| record.offset + record.length);
        if end > volume.size_bytes {
            disk.flush().await.map_err(unwritten)?;
            grow(session, &mut volume, end).await?;
            disk = client.open(&volume, None).await?;
        }
        for batch in records.chunks(BATCH) {
            disk.write(batch).await.map_err(unwritten)?;
        }
        progress.set(done, total);
    }
    let length = reader.await.unwrap_or_else(|panic| Err(panic.into())).map_err(|error| Failure::io(&what, error))?;
    disk.flush().await.map_err(unwritten)?;
    let size = length.next_multiple_of(BLOCK);
    resize(session, &mut volume, size).await?;
    drop(progress);
    if !is_length_known {
        eprintln!("note: the input ended after {length} bytes; only with --size is a truncated one detected");
    }
    if size > length {
        eprintln!("note: the image was padded with {} zero bytes to a multiple of 4 KiB", size - length);
    }
    Ok(())
}

/// Grows the volume to twice the `needed` bytes, so that resizes are few, or by less if the pool's over-commit limit
/// refuses that.
async fn grow(session: &Session, volume: &mut Volume, needed: u64) -> Result<(), Failure> {
    let mut spare_blocks = needed / BLOCK;
    loop {
        match resize(session, volume, needed + spare_blocks * BLOCK).await {
            Err(failure) if failure.exit() == Exit::Conflict && spare_blocks > 0 => spare_blocks /= 8,
            outcome => return outcome,
        }
    }
}
