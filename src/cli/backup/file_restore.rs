//! `pflex backup restore --file`: writes one volume of a backup as a sparse raw image, or a metadata backup as the file
//! that `pflex cluster restore` reads. No cluster is involved.

use std::{
    fs::File,
    io,
    os::unix::fs::FileExt as _,
    path::Path,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use pflex_backup::{BackupReader, BoxFuture, Sink};
use pflex_common::volume_wrapping_keys::KeyRing;
use pflex_proto::{
    ids::ByteOffset,
    pb::{Backup, BackupVolume},
    sizes_and_chunk_to_pg::BLOCK_SIZE,
};
use pflex_sdc::VolumeCipher;

use super::catalog::{self, repository_failure};
use crate::{
    base::{
        error::{Exit, Failure},
        signals::Signals,
        units::format_size,
    },
    cli::{env::CommandEnv, transfer::partial_file::PartialFile},
    output::{Document, Record, Value},
    terminal::progress::{Progress, Unit},
};

pub(super) async fn restore(
    env: &CommandEnv,
    reader: &BackupReader,
    path: &Path,
    volume: Option<&str>,
    key_file: Option<&Path>,
    salvage: bool,
) -> Result<(), Failure> {
    let backup = reader.backup();
    let what = format!("restore backup {}", backup.id);
    let failed = |error| Failure::io(format!("write {}", path.display()), error);
    if path.symlink_metadata().is_ok() {
        return Err(Failure::new(
            Exit::Conflict,
            format!("{} exists; a restore never overwrites a file", path.display()),
        )
        .remedy("name a new file"));
    }
    let volume = choose_volume(&what, backup, volume)?;
    let cipher = volume.map(|volume| cipher_of(&what, volume, key_file)).transpose()?.flatten();
    let size = volume.map_or(backup.read_bytes, |volume| volume.size_bytes);
    // Signals are caught from before the partial file exists, so that it is always removed.
    let mut signals = Signals::listen()?;
    let partial = PartialFile::create("pflex-restore.", path).map_err(failed)?;
    let is_decrypted = cipher.is_some();
    let sink = Arc::new(FileSink(Arc::new(Image { file: partial.file().try_clone().map_err(failed)?, cipher })));
    let copy = async {
        let on_progress = progress_bar("restore");
        let copied = match volume {
            Some(volume) if salvage => {
                reader.salvage(&volume.name, sink, &on_progress).await.map(|it| it.ranges(volume, usize::MAX))
            }
            Some(volume) => reader.restore(&volume.name, sink, 0, &on_progress).await.map(|()| Vec::new()),
            None => reader.restore_metadata(sink, &on_progress).await.map(|()| Vec::new()),
        };
        copied.map_err(|error| {
            let remedy = (error.is_damage() && volume.is_some() && !salvage)
                .then(|| "--salvage restores what is intact".to_owned());
            repository_failure(&what, error).add_remedy(remedy)
        })
    };
    let lost = signals.interrupt(copy).await?;
    partial.file().set_len(size).map_err(failed)?;
    partial.finish().await.map_err(failed)?;
    let file = path.display().to_string();
    eprintln!("restored backup {} ({})", backup.id, catalog::summary(backup));
    if is_decrypted {
        eprintln!("warning: the volume is encrypted, and {file} is not: it holds the data in plain text");
    }
    let record = Record::new(&file)
        .column("file", "FILE", &file)
        .column("backup", "BACKUP", &backup.id)
        .column("volume", "VOLUME", volume.map(|volume| &volume.name))
        .column("size_bytes", "SIZE", Value::Bytes(size));
    env.print(&Document::One(record.detail("lost", "LOST", super::job::lost_ranges(&lost))))?;
    match lost.iter().map(|range| range.length).sum() {
        0 => Ok(()),
        bytes => Err(Failure::new(
            Exit::Failed,
            format!("{what}: {} could not be read, and {file} has zeros there", format_size(bytes)),
        )),
    }
}

/// Returns a progress callback that draws a bar until it is dropped.
pub(super) fn progress_bar(verb: &'static str) -> impl Fn(pflex_backup::Progress) + Send + Sync {
    let bar = Mutex::new(Progress::new(verb, Unit::Bytes));
    move |progress| {
        if let Ok(mut bar) = bar.lock() {
            bar.set(progress.done_bytes, progress.total_bytes);
        }
    }
}

/// Returns the named or the only volume; `None` for a metadata backup.
fn choose_volume<'a>(what: &str, backup: &'a Backup, name: Option<&str>) -> Result<Option<&'a BackupVolume>, Failure> {
    match (name, backup.volumes.as_slice()) {
        (None, [] | [_]) => Ok(backup.volumes.first()),
        (None, _) => Err(Failure::new(Exit::Usage, format!("{what}: it has several volumes, and a file holds one"))
            .remedy(format!("give --volume with one of {}", catalog::content(backup)))),
        (Some(name), volumes) => volumes.iter().find(|volume| volume.name == name).map(Some).ok_or_else(|| {
            Failure::new(Exit::NotFound, format!("{what}: it has no volume {name}, only {}", catalog::content(backup)))
        }),
    }
}

fn cipher_of(what: &str, volume: &BackupVolume, key_file: Option<&Path>) -> Result<Option<VolumeCipher>, Failure> {
    if volume.wrapped_key.is_empty() {
        return Ok(None);
    }
    let failure = |exit, why: String| {
        Failure::new(exit, format!("{what}: {why}"))
            .remedy("give --volume-key-file with the key that its clients had at the time of the backup")
    };
    let key_file = key_file.ok_or_else(|| failure(Exit::Usage, format!("volume {} is encrypted", volume.name)))?;
    let keys = KeyRing::load(key_file).map_err(|error| Failure::new(Exit::Usage, error.to_string()).cause(error))?;
    let key = keys.unwrap(&volume.wrapped_key).map_err(|_| {
        failure(Exit::Conflict, format!("no key in {} opens volume {}", key_file.display(), volume.name))
    })?;
    Ok(Some(VolumeCipher::new(&key)))
}

/// A new file, which receives the plain text of a volume.
struct Image {
    file: File,
    cipher: Option<VolumeCipher>,
}

impl Image {
    /// Leaves holes for zero blocks, which an encrypted volume reveals only here.
    fn write(&self, offset: u64, data: Bytes) -> io::Result<()> {
        let Some(cipher) = &self.cipher else { return self.file.write_all_at(&data, offset) };
        let mut at = offset;
        for piece in cipher.decrypt(ByteOffset(offset), data.into()).pieces() {
            for block in piece.chunks(BLOCK_SIZE as usize) {
                if block.iter().any(|byte| *byte != 0) {
                    self.file.write_all_at(block, at)?;
                }
                at += block.len() as u64;
            }
        }
        Ok(())
    }
}

struct FileSink(Arc<Image>);

impl Sink for FileSink {
    fn write(&self, offset: u64, data: Bytes) -> BoxFuture<'_, pflex_backup::Result<()>> {
        let image = Arc::clone(&self.0);
        Box::pin(async move {
            let written = tokio::task::spawn_blocking(move || image.write(offset, data)).await;
            let written = written.unwrap_or_else(|panic| Err(panic.into()));
            written.map_err(|error| pflex_backup::Error::permanent(format!("cannot write the file: {error}")))
        })
    }

    /// An interrupted restore to a file is not resumed, so the file is synced only once, before it gets its name.
    fn flush(&self) -> BoxFuture<'_, pflex_backup::Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

#[cfg(test)]
mod tests {
    use std::{io::Write as _, os::unix::fs::MetadataExt as _};

    use super::*;

    fn key_file(digit: &str) -> tempfile::NamedTempFile {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        writeln!(file, "{}", digit.repeat(64)).unwrap();
        file
    }

    #[test]
    fn an_encrypted_volume_needs_its_key_and_becomes_a_sparse_plain_image() {
        let right = key_file("1");
        let wrong = key_file("2");
        let wrapped_key = KeyRing::load(right.path()).unwrap().first().unwrap().new_volume_key().unwrap();
        let volume = BackupVolume { wrapped_key, ..BackupVolume::default() };
        assert_eq!(cipher_of("", &volume, None).unwrap_err().exit(), Exit::Usage);
        assert_eq!(cipher_of("", &volume, Some(wrong.path())).unwrap_err().exit(), Exit::Conflict);

        let cipher = cipher_of("", &volume, Some(right.path())).unwrap().unwrap();
        let offset = 1 << 30;
        let mut plain = vec![0; 1 << 20];
        plain.last_chunk_mut::<3>().unwrap().copy_from_slice(b"end");
        let stored = cipher.encrypt(ByteOffset(offset), plain.clone().into()).unwrap();
        let image = Image { file: tempfile::tempfile().unwrap(), cipher: Some(cipher) };
        image.write(offset, stored).unwrap();
        let mut read = vec![1; plain.len()];
        image.file.read_exact_at(&mut read, offset).unwrap();
        assert!(read == plain && image.file.metadata().unwrap().blocks() * 512 < plain.len() as u64 / 2);
    }

    #[test]
    fn one_of_several_volumes_must_be_named() {
        let volumes = ["db", "wal"].map(|name| BackupVolume { name: name.into(), ..BackupVolume::default() }).into();
        let backup = Backup { volumes, ..Backup::default() };
        assert_eq!(choose_volume("", &backup, Some("wal")).unwrap().unwrap().name, "wal");
        assert_eq!(choose_volume("", &backup, None).unwrap_err().exit(), Exit::Usage);
        assert_eq!(choose_volume("", &backup, Some("logs")).unwrap_err().exit(), Exit::NotFound);
    }
}
