//! Object stores. A [`Store`] makes one attempt at each request, and [`retry`] repeats it.
//!
//! The deletion protocol needs strong consistency: a request sees every PUT and DELETE that completed before it, and a
//! listing contains every object that existed throughout it.

mod directory;
mod s3;

use std::{ops::Range, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use pflex_proto::pb;
use tokio::time::Instant;

pub(crate) use self::directory::{DirectoryStore, TEMPORARY_FILES};
use crate::{Error, Result, Spawner};

/// Bounds the memory for an object that is read whole. The largest are manifests, with some bytes per earlier backup.
const MAX_RECORD_BYTES: u64 = 64 << 20;
/// With doubling delays, the attempts span 64 times the first delay.
const MAX_ATTEMPTS: u32 = 7;
/// Attempts that end in timeouts stop earlier.
const RETRY_DEADLINE: Duration = Duration::from_secs(90);

/// Keys are relative to the repository, and consist of ASCII letters, digits and `-_./`.
pub(crate) trait Store: Send + Sync {
    /// Reads an object, or as much of `range` as it has. `None` if there is no such object.
    fn get<'a>(&'a self, key: &'a str, range: Option<Range<u64>>) -> BoxFuture<'a, Result<Option<BytesMut>>>;

    /// Creates or replaces an object, atomically and durably.
    fn put<'a>(&'a self, key: &'a str, content: &'a Content) -> BoxFuture<'a, Result<()>>;

    /// Succeeds also if there is no such object.
    fn delete<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<()>>;

    /// One page of the objects under `prefix`, which ends in a slash. `token` is from the page before.
    fn list<'a>(&'a self, prefix: &'a str, token: Option<&'a str>) -> BoxFuture<'a, Result<ListPage>>;

    /// The time until which backups must be locked at `now_ms`; `None` without object lock.
    fn lock_until(&self, _now_ms: u64) -> Option<u64> {
        None
    }

    /// Extends an object's lock to at least `until_ms`. Succeeds also if there is no such object.
    fn lock<'a>(&'a self, _key: &'a str, _until_ms: u64) -> BoxFuture<'a, Result<()>> {
        Box::pin(async { Err(Error::permanent("only an S3 bucket has object lock")) })
    }
}

/// The content of an object, in pieces so that a pack's frames need not be copied.
#[derive(Clone, Debug, Default)]
pub(crate) struct Content {
    pub(crate) pieces: Vec<Bytes>,
    pub(crate) crc32c: u32,
}

impl Content {
    pub(crate) fn new(pieces: Vec<Bytes>) -> Self {
        let crc32c = pieces.iter().fold(0, |crc, piece| crc32c::crc32c_append(crc, piece));
        Self { pieces, crc32c }
    }
}

#[derive(Debug, Default)]
pub(crate) struct ListPage {
    pub(crate) objects: Vec<ListedObject>,
    pub(crate) next: Option<String>,
}

#[derive(Debug)]
pub(crate) struct ListedObject {
    pub(crate) key: String,
    pub(crate) bytes: u64,
    pub(crate) modified_ms: u64,
    /// It is in a storage class that cannot be read at once.
    pub(crate) is_archived: bool,
}

/// Validates a location, without any IO to it.
pub(crate) fn open(
    location: &pb::BackupLocation,
    secrets: &pb::BackupSecrets,
    spawner: Option<Spawner>,
) -> Result<Arc<dyn Store>> {
    let url = location.url.as_str();
    if let Some(bucket_and_prefix) = url.strip_prefix("s3://") {
        return Ok(Arc::new(s3::S3Store::new(bucket_and_prefix, location, secrets, spawner)?));
    }
    if location.as_of_ms != 0 {
        return Err(Error::permanent("only a versioned S3 bucket can be read as of an earlier time"));
    }
    match url.strip_prefix("file://").unwrap_or(url) {
        path if path.starts_with('/') => Ok(Arc::new(DirectoryStore::new(path.into()))),
        _ => Err(Error::permanent("the backup URL must be s3://BUCKET[/PREFIX] or file:///DIRECTORY")),
    }
}

/// Repeats `attempt` after transient errors, with exponential backoff and jitter.
pub(crate) async fn retry<T, F: Future<Output = Result<T>>>(
    first_delay: Duration,
    attempt: impl FnMut() -> F,
) -> Result<T> {
    retry_until(RETRY_DEADLINE, first_delay, attempt).await
}

/// Like [`retry`], but an attempt that fails after `deadline` is the last.
pub(crate) async fn retry_until<T, F: Future<Output = Result<T>>>(
    deadline: Duration,
    first_delay: Duration,
    mut attempt: impl FnMut() -> F,
) -> Result<T> {
    let started = Instant::now();
    for failures in 0..MAX_ATTEMPTS - 1 {
        match attempt().await {
            Err(error) if error.is_retryable() && started.elapsed() < deadline => {
                tracing::debug!(%error, "retrying a request to the backup target");
                tokio::time::sleep((first_delay * (1 << failures)).mul_f64(rand::random_range(0.5..1.0))).await;
            }
            result => return result,
        }
    }
    attempt().await
}

fn too_large(key: &str) -> Error {
    Error::damaged(format!("object {key} is larger than the format allows"))
}
