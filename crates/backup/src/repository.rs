//! The handle of a repository: its descriptor, and retried access to its objects and records.

use std::{
    ops::Range,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use pflex_common::clock::rfc3339;
use pflex_proto::pb;
use prost::Message;

use crate::{
    Error, Result, Spawner,
    error::unless_damaged,
    format::{
        descriptor::Descriptor,
        encryption::RepositoryKey,
        envelope,
        names::{DESCRIPTOR, RecordKind, RecordName},
    },
    object_cache::ObjectCache,
    store::{self, Content, ListedObject, Store},
    survey::Maintenance,
    tasks,
};

/// How many small requests an operation has in flight.
pub(crate) const CONCURRENT_REQUESTS: usize = 32;
/// How many summaries are tried to tell a damaged descriptor from a wrong key.
const PROBED_SUMMARIES: usize = 4;

/// A backup repository. Clones share the connections and the cache.
#[derive(Clone)]
pub struct Repository(Arc<Shared>);

/// How a [`Repository`] uses the host.
#[derive(Clone, Default)]
pub struct Options {
    /// Runs compression, encryption and checksums, for example on threads of low priority. `None` selects tokio's
    /// blocking threads.
    pub spawner: Option<Spawner>,
}

/// Parameters that only tests change. None is part of the format.
#[derive(Clone, Copy)]
pub(crate) struct Tuning {
    pub(crate) pack_bytes: u32,
    pub(crate) first_checkpoint: Duration,
    pub(crate) first_retry: Duration,
    /// Short, because every operation starts with the descriptor: no work is lost, and a user may be waiting.
    pub(crate) descriptor_deadline: Duration,
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            pack_bytes: 8 << 20,
            first_checkpoint: Duration::from_secs(2),
            first_retry: Duration::from_millis(100),
            descriptor_deadline: Duration::from_secs(4),
        }
    }
}

struct Shared {
    url: String,
    store: Arc<dyn Store>,
    key: Option<RepositoryKey>,
    options: Options,
    tuning: Tuning,
    cache: Mutex<ObjectCache>,
    maintenance: Maintenance,
}

impl Repository {
    /// Validates the location and the secrets, without contacting the store.
    pub fn open(location: &pb::BackupLocation, secrets: &pb::BackupSecrets, options: Options) -> Result<Self> {
        let store = store::open(location, secrets, options.spawner.clone())?;
        let url = match location.as_of_ms {
            0 => location.url.clone(),
            ms => format!("{} as of {}", location.url, rfc3339(ms)),
        };
        Self::with_store(&url, store, &secrets.encryption_key, options, Tuning::default())
    }

    /// Checks the location, the credentials and the key. Creates the repository if there is none.
    ///
    /// No other operation creates a repository, so a backup cannot fill the mount point of an unmounted file system.
    pub async fn check(&self) -> Result<()> {
        self.check_or_create().await?;
        self.check_locking().await
    }

    async fn check_or_create(&self) -> Result<()> {
        let descriptor = self.descriptor().await?;
        let summaries = self.record_names(RecordKind::Summary).await?;
        if let Some(descriptor) = descriptor {
            return descriptor.check_key(self.key(), &self.0.url);
        }
        if !summaries.is_empty() && !self.can_read_any(&summaries).await? {
            let url = &self.0.url;
            return Err(Error::permanent(format!("the backups at {url} cannot be read; check the key file")));
        }
        self.put(DESCRIPTOR, &Content::new(vec![Descriptor::new(self.key()).encode().into()])).await?;
        self.check_writable().await
    }

    pub(crate) fn with_store(
        url: &str,
        store: Arc<dyn Store>,
        key: &[u8],
        options: Options,
        tuning: Tuning,
    ) -> Result<Self> {
        let key = RepositoryKey::new(key)?;
        Ok(Self(Arc::new(Shared {
            url: url.to_owned(),
            store,
            key,
            options,
            tuning,
            cache: Mutex::default(),
            maintenance: Maintenance::default(),
        })))
    }

    pub(crate) fn key(&self) -> Option<&RepositoryKey> {
        self.0.key.as_ref()
    }

    pub(crate) fn tuning(&self) -> Tuning {
        self.0.tuning
    }

    pub(crate) fn store(&self) -> &dyn Store {
        &*self.0.store
    }

    pub(crate) fn maintenance(&self) -> &Maintenance {
        &self.0.maintenance
    }

    /// Requires a descriptor that matches this release and the key.
    pub async fn check_writable(&self) -> Result<()> {
        self.descriptor().await?.ok_or_else(|| self.no_repository())?.check_key(self.key(), &self.0.url)
    }

    /// Like [`Self::check_writable`], but a lost or damaged descriptor does not stand in the way of a restore.
    pub(crate) async fn check_readable(&self) -> Result<()> {
        let error = match self.descriptor().await {
            Ok(Some(descriptor)) => match descriptor.check_key(self.key(), &self.0.url) {
                Ok(()) => return Ok(()),
                Err(error) => error,
            },
            Ok(None) => self.no_repository(),
            Err(error) if error.is_damage() => Error::permanent(error.to_string()),
            Err(error) => return Err(error),
        };
        if self.can_read_any(&self.record_names(RecordKind::Summary).await?).await? { Ok(()) } else { Err(error) }
    }

    pub(crate) async fn compute<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        tasks::compute(self.0.options.spawner.as_ref(), job).await
    }

    pub(crate) async fn get(&self, key: &str, range: Option<Range<u64>>) -> Result<Option<BytesMut>> {
        store::retry(self.0.tuning.first_retry, || self.0.store.get(key, range.clone())).await
    }

    pub(crate) async fn exists(&self, key: &str) -> Result<bool> {
        Ok(self.get(key, Some(0..1)).await?.is_some())
    }

    pub(crate) async fn put(&self, key: &str, content: &Content) -> Result<()> {
        store::retry(self.0.tuning.first_retry, || self.0.store.put(key, content)).await
    }

    /// Deletes objects concurrently.
    pub(crate) async fn remove(&self, keys: Vec<String>) -> Result<()> {
        let remove = |key: String| async move {
            self.cache().remove(&key);
            store::retry(self.0.tuning.first_retry, || self.0.store.delete(&key)).await
        };
        stream::iter(keys).map(Ok).try_for_each_concurrent(CONCURRENT_REQUESTS, remove).await
    }

    /// Lists `prefix` page by page, so that the caller decides what stays in memory.
    pub(crate) async fn scan(&self, prefix: &str, mut visit: impl FnMut(ListedObject) + Send) -> Result<()> {
        let mut token = None::<String>;
        loop {
            let page = store::retry(self.0.tuning.first_retry, || self.0.store.list(prefix, token.as_deref())).await?;
            page.objects.into_iter().for_each(&mut visit);
            token = page.next;
            if token.is_none() {
                return Ok(());
            }
        }
    }

    /// The names of all records of one kind, in ascending order.
    pub(crate) async fn record_names(&self, kind: RecordKind) -> Result<Vec<RecordName>> {
        let mut names = Vec::new();
        self.scan(kind.prefix_and_suffix().0, |object| names.extend(RecordName::parse(kind, &object.key))).await?;
        names.sort();
        Ok(names)
    }

    /// Reads a record from the store. `None` if there is none.
    pub(crate) async fn record<M: Message + Default>(&self, key: &str) -> Result<Option<M>> {
        self.payload(key).await?.map(|payload| decode(key, payload)).transpose()
    }

    /// Reads an immutable record that a listing has just shown.
    pub(crate) async fn cached_record<M: Message + Default>(&self, key: &str) -> Result<Option<M>> {
        let mut payload = self.cache().get(key);
        if payload.is_none() {
            payload = self.payload(key).await?.inspect(|payload| self.cache().insert(key, payload.clone()));
        }
        payload.map(|payload| decode(key, payload)).transpose()
    }

    pub(crate) async fn put_record(&self, key: &str, record: &impl Message) -> Result<()> {
        self.put(key, &self.seal(key, record)).await
    }

    /// Puts a record that `make` creates again for each attempt, and returns the value of the one that succeeded.
    ///
    /// An attempt may take effect although it fails. Repeating it could then undo another's later change.
    pub(crate) async fn put_fresh_record<T, M: Message>(&self, make: impl Fn() -> (T, String, M)) -> Result<T> {
        store::retry(self.0.tuning.first_retry, || {
            let (value, key, record) = make();
            let content = self.seal(&key, &record);
            async move { self.0.store.put(&key, &content).await.map(|()| value) }
        })
        .await
    }

    fn seal(&self, key: &str, record: &impl Message) -> Content {
        Content::new(vec![envelope::seal(self.key(), key, record.encode_to_vec())])
    }

    async fn payload(&self, key: &str) -> Result<Option<Bytes>> {
        self.get(key, None).await?.map(|sealed| envelope::open(self.key(), key, &sealed)).transpose()
    }

    async fn descriptor(&self) -> Result<Option<Descriptor>> {
        let read = || self.0.store.get(DESCRIPTOR, None);
        let content = store::retry_until(self.0.tuning.descriptor_deadline, self.0.tuning.first_retry, read).await?;
        content.map(|content| Descriptor::parse(&content, &self.0.url)).transpose()
    }

    async fn can_read_any(&self, summaries: &[RecordName]) -> Result<bool> {
        for name in summaries.iter().rev().take(PROBED_SUMMARIES) {
            if unless_damaged(self.payload(&name.key(RecordKind::Summary)).await)?.flatten().is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn no_repository(&self) -> Error {
        Error::permanent(format!(
            "there is no backup repository at {} ({DESCRIPTOR} is missing); check the location and that it is mounted",
            self.0.url
        ))
    }

    fn cache(&self) -> MutexGuard<'_, ObjectCache> {
        self.0.cache.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn decode<M: Message + Default>(key: &str, payload: Bytes) -> Result<M> {
    M::decode(payload).map_err(|error| Error::damaged(format!("object {key} is not valid ({error})")))
}
