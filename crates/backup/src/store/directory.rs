//! A store in a directory, with one file per object.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, BufWriter, Read as _, Seek as _, SeekFrom, Write as _},
    ops::Range,
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    time::UNIX_EPOCH,
};

use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;

use super::{Content, ListPage, ListedObject, MAX_RECORD_BYTES, Store, too_large};
use crate::{Error, ErrorKind, Result, tasks::Task};

/// Holds files until they are complete. Garbage collection removes those that a crash has left.
pub(crate) const TEMPORARY_FILES: &str = "tmp/";
/// A page of a listing ends after the subdirectory that takes it beyond this many objects.
const PAGE_OBJECTS: usize = 10_000;

/// The root is never created: its absence usually means that a file system is not mounted.
pub(crate) struct DirectoryStore {
    root: PathBuf,
}

impl DirectoryStore {
    pub(crate) fn new(root: PathBuf) -> Self {
        Self { root }
    }

    /// Runs `job` on a blocking thread. Returns `None` if the key is missing, but an error if the root is.
    async fn run<T: Send + 'static>(
        &self,
        action: &'static str,
        key: &str,
        job: impl FnOnce(&Path, &str) -> io::Result<T> + Send + 'static,
    ) -> Result<Option<T>> {
        let root = self.root.clone();
        let key = key.to_owned();
        Task::blocking(move || match job(&root, &key) {
            Ok(value) => Ok(Some(value)),
            Err(error) => match error.kind() {
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory if !root.is_dir() => Err(Error::permanent(
                    format!("backup directory {} does not exist on this host; create or mount it", root.display()),
                )),
                io::ErrorKind::NotFound => Ok(None),
                _ => Err(io_error(action, &root.join(key), &error)),
            },
        })
        .await
    }
}

impl Store for DirectoryStore {
    fn get<'a>(&'a self, key: &'a str, range: Option<Range<u64>>) -> BoxFuture<'a, Result<Option<BytesMut>>> {
        Box::pin(async move {
            let limit = range.as_ref().map_or(MAX_RECORD_BYTES, |range| range.end - range.start);
            let range = range.unwrap_or(0..limit + 1);
            match self.run("read", key, move |root, key| read(&root.join(key), range)).await? {
                Some(content) if content.len() as u64 > limit => Err(too_large(key)),
                content => Ok(content.map(|content| Bytes::from(content).into())),
            }
        })
    }

    fn put<'a>(&'a self, key: &'a str, content: &'a Content) -> BoxFuture<'a, Result<()>> {
        let pieces = content.pieces.clone();
        Box::pin(async move {
            let written = self.run("write", key, move |root, key| write(root, key, &pieces)).await?;
            // A concurrent deletion has removed the empty parent directory.
            written.ok_or_else(|| Error::transient(format!("cannot write {key}: its directory was removed")))
        })
    }

    fn delete<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move { self.run("delete", key, remove).await.map(drop) })
    }

    fn list<'a>(&'a self, prefix: &'a str, token: Option<&'a str>) -> BoxFuture<'a, Result<ListPage>> {
        let after = token.map(str::to_owned);
        Box::pin(async move {
            Ok(self.run("list", prefix, move |root, prefix| list(root, prefix, after)).await?.unwrap_or_default())
        })
    }
}

fn read(path: &Path, range: Range<u64>) -> io::Result<Vec<u8>> {
    let mut file = File::open(path)?;
    let length = range.end.min(file.metadata()?.len()).saturating_sub(range.start);
    file.seek(SeekFrom::Start(range.start))?;
    let mut content = Vec::with_capacity(length as usize);
    file.take(length).read_to_end(&mut content)?;
    Ok(content)
}

fn write(root: &Path, key: &str, pieces: &[Bytes]) -> io::Result<()> {
    let temporary = format!("{TEMPORARY_FILES}pflex-{:032x}", rand::random::<u128>());
    create_parents(root, &temporary)?;
    let temporary = root.join(temporary);
    let file = File::options().write(true).create_new(true).mode(0o660).open(&temporary)?;
    let steps = || {
        let mut writer = BufWriter::with_capacity(64 << 10, &file);
        pieces.iter().try_for_each(|piece| writer.write_all(piece))?;
        writer.flush()?;
        file.sync_all()?;
        create_parents(root, key)?;
        fs::rename(&temporary, root.join(key))?;
        // Every level is synced, because a concurrent write may have created a directory and not yet synced it.
        Path::new(key).ancestors().skip(1).try_for_each(|directory| File::open(root.join(directory))?.sync_all())
    };
    steps().inspect_err(|_| drop(fs::remove_file(&temporary)))
}

fn create_parents(root: &Path, key: &str) -> io::Result<()> {
    key.match_indices('/').try_for_each(|(end, _)| match DirBuilder::new().mode(0o770).create(root.join(&key[..end])) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        result => result,
    })
}

fn remove(root: &Path, key: &str) -> io::Result<()> {
    let path = root.join(key);
    fs::remove_file(&path)?;
    let parent = path.parent().unwrap_or(root);
    if key.matches('/').count() > 1 {
        // A pack that returns after a crash is garbage again, so this needs no sync. It fails unless the pack was the
        // last of its backup.
        let _ = fs::remove_dir(parent);
        return Ok(());
    }
    File::open(parent)?.sync_all()
}

/// Lists the files of `prefix` on the first page, and those of its subdirectories in the order of their names.
fn list(root: &Path, prefix: &str, after: Option<String>) -> io::Result<ListPage> {
    let (files, mut subdirectories) = read_directory(root, prefix)?;
    let mut page = ListPage { objects: if after.is_none() { files } else { Vec::new() }, next: None };
    subdirectories.retain(|name| Some(name) > after.as_ref());
    subdirectories.sort();
    for subdirectory in subdirectories {
        match read_directory(root, &subdirectory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => page.objects.extend(result?.0),
        }
        if page.objects.len() >= PAGE_OBJECTS {
            page.next = Some(subdirectory);
            break;
        }
    }
    Ok(page)
}

fn read_directory(root: &Path, prefix: &str) -> io::Result<(Vec<ListedObject>, Vec<String>)> {
    let mut files = Vec::new();
    let mut subdirectories = Vec::new();
    for entry in fs::read_dir(root.join(prefix))? {
        let entry = entry?;
        let key = format!("{prefix}{}", entry.file_name().to_string_lossy());
        let metadata = match fs::metadata(entry.path()) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            result => result?,
        };
        if metadata.is_dir() {
            subdirectories.push(key + "/");
        } else {
            let modified_ms = metadata.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
            files.push(ListedObject { key, bytes: metadata.len(), modified_ms, is_archived: false });
        }
    }
    Ok((files, subdirectories))
}

fn io_error(action: &str, path: &Path, error: &io::Error) -> Error {
    use io::ErrorKind::{
        InvalidFilename, InvalidInput, IsADirectory, NotADirectory, PermissionDenied, QuotaExceeded,
        ReadOnlyFilesystem, StorageFull,
    };
    let message = format!("cannot {action} {}: {error}", path.display());
    match error.kind() {
        StorageFull | QuotaExceeded => Error::new(ErrorKind::Full, format!("{message}; delete backups or add space")),
        PermissionDenied | ReadOnlyFilesystem => Error::new(ErrorKind::Denied, message),
        NotADirectory | IsADirectory | InvalidInput | InvalidFilename => Error::permanent(message),
        _ => Error::transient(message),
    }
}
