//! An in-memory store whose clients can be delayed and made to fail.

use std::{
    collections::BTreeMap,
    ops::{Bound, Range},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::{Bytes, BytesMut};
use futures::{FutureExt as _, future::BoxFuture};
use pflex_common::clock::wall_ms;
use tokio::sync::Notify;

use crate::{
    Error, Result,
    store::{Content, ListPage, ListedObject, Store},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Request {
    Get,
    Put,
    Delete,
    List,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    None,
    /// The request fails without effect.
    Refused,
    /// The request takes effect, and fails.
    ReplyLost,
    /// The request fails for lack of space.
    Full,
}

type Hook = Arc<dyn Fn(Request, &str) -> BoxFuture<'static, Fault> + Send + Sync>;

/// A client of the store. Clones share the objects.
#[derive(Clone, Default)]
pub(crate) struct MemoryStore {
    state: Arc<Mutex<State>>,
    hook: Option<Hook>,
    /// The keys in a page of a listing, if not 1,000.
    pub(crate) page_keys: Option<usize>,
    /// Plants a bug: listings leave out the keys that end in this.
    pub(crate) hidden_suffix: Option<&'static str>,
}

#[derive(Default)]
struct State {
    /// With the time of the last write.
    objects: BTreeMap<String, (Bytes, u64)>,
    requests: Vec<(Request, String)>,
}

/// Stops a client before one request.
#[derive(Default)]
pub(crate) struct Gate {
    used: AtomicBool,
    pub(crate) reached: Notify,
    pub(crate) open: Notify,
}

impl MemoryStore {
    /// A client that awaits `hook` before each request.
    pub(crate) fn with_hook(
        &self,
        hook: impl Fn(Request, &str) -> BoxFuture<'static, Fault> + Send + Sync + 'static,
    ) -> Self {
        Self { hook: Some(Arc::new(hook)), ..self.clone() }
    }

    /// A client that waits at the gate before the first request that `stops` selects.
    pub(crate) fn with_gate(&self, stops: impl Fn(Request, &str) -> bool + Send + Sync + 'static) -> (Self, Arc<Gate>) {
        let gate = Arc::new(Gate::default());
        let shared = gate.clone();
        let client = self.with_hook(move |request, key| {
            let gate = (stops(request, key) && !shared.used.swap(true, Ordering::Relaxed)).then(|| shared.clone());
            async move {
                if let Some(gate) = gate {
                    gate.reached.notify_one();
                    gate.open.notified().await;
                }
                Fault::None
            }
            .boxed()
        });
        (client, gate)
    }

    /// An independent store with the same objects.
    pub(crate) fn snapshot(&self) -> Self {
        let state = State { objects: self.state().objects.clone(), requests: Vec::new() };
        Self { state: Arc::new(Mutex::new(state)), ..Self::default() }
    }

    pub(crate) fn objects(&self, prefix: &str) -> BTreeMap<String, Bytes> {
        let state = self.state();
        let matching = state.objects.iter().filter(|(key, _)| key.starts_with(prefix));
        matching.map(|(key, (content, _))| (key.clone(), content.clone())).collect()
    }

    pub(crate) fn keys(&self, prefix: &str) -> Vec<String> {
        self.objects(prefix).into_keys().collect()
    }

    /// Replaces or removes an object.
    pub(crate) fn set(&self, key: &str, content: Option<Bytes>) {
        match content {
            Some(content) => self.state().objects.insert(key.to_owned(), (content, wall_ms())),
            None => self.state().objects.remove(key),
        };
    }

    /// Makes the objects under `prefix` look decades old.
    pub(crate) fn age(&self, prefix: &str) {
        self.state().objects.iter_mut().filter(|(key, _)| key.starts_with(prefix)).for_each(|(_, object)| object.1 = 0);
    }

    /// The number of such requests since the last call.
    pub(crate) fn take_count(&self, request: Request, prefix: &str) -> usize {
        let requests = std::mem::take(&mut self.state().requests);
        requests.iter().filter(|(kind, key)| *kind == request && key.starts_with(prefix)).count()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    async fn run<T>(&self, request: Request, key: &str, effect: impl FnOnce() -> T) -> Result<T> {
        let fault = if let Some(hook) = &self.hook { hook(request, key).await } else { Fault::None };
        self.state().requests.push((request, key.to_owned()));
        if fault == Fault::Full {
            return Err(Error::new(crate::ErrorKind::Full, "no space"));
        }
        let result = (fault != Fault::Refused).then(effect).filter(|_| fault == Fault::None);
        result.ok_or_else(|| Error::transient("injected fault"))
    }
}

impl Store for MemoryStore {
    fn get<'a>(&'a self, key: &'a str, range: Option<Range<u64>>) -> BoxFuture<'a, Result<Option<BytesMut>>> {
        Box::pin(self.run(Request::Get, key, move || {
            let content = self.state().objects.get(key)?.0.clone();
            let range = range.unwrap_or(0..u64::MAX);
            Some(content[content.len().min(range.start as usize)..content.len().min(range.end as usize)].into())
        }))
    }

    fn put<'a>(&'a self, key: &'a str, content: &'a Content) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.run(Request::Put, key, || self.set(key, Some(content.pieces.concat().into()))))
    }

    fn delete<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.run(Request::Delete, key, || self.set(key, None)))
    }

    fn list<'a>(&'a self, prefix: &'a str, token: Option<&'a str>) -> BoxFuture<'a, Result<ListPage>> {
        Box::pin(self.run(Request::List, prefix, move || {
            let state = self.state();
            let page_keys = self.page_keys.unwrap_or(1000);
            let after = state.objects.range::<str, _>((Bound::Excluded(token.unwrap_or(prefix)), Bound::Unbounded));
            let objects: Vec<_> = after
                .take_while(|(key, _)| key.starts_with(prefix))
                .filter(|(key, _)| !self.hidden_suffix.is_some_and(|suffix| key.ends_with(suffix)))
                .map(|(key, (data, time))| ListedObject {
                    is_archived: false,
                    key: key.clone(),
                    bytes: data.len() as u64,
                    modified_ms: *time,
                })
                .take(page_keys)
                .collect();
            ListPage { next: objects.get(page_keys - 1).map(|last| last.key.clone()), objects }
        }))
    }
}
