//! Wakers that record what has woken a task, so that a task with many sources polls only the ready ones.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    task::{Context, Wake, Waker},
};

use futures::task::AtomicWaker;

/// The sources that have woken a task, by their keys. A wake-up uses up the source's waker, which bounds the list.
#[derive(Debug)]
pub struct Wakeups<K>(Arc<Woken<K>>);

#[derive(Debug)]
struct Woken<K> {
    keys: Mutex<Vec<K>>,
    task: AtomicWaker,
}

struct KeyWaker<K> {
    key: K,
    woken: Arc<Woken<K>>,
}

impl<K> Default for Wakeups<K> {
    fn default() -> Self {
        Self(Arc::new(Woken { keys: Mutex::default(), task: AtomicWaker::new() }))
    }
}

impl<K: Copy + Send + Sync + 'static> Wakeups<K> {
    /// Returns the waker with which to poll one source.
    pub fn waker(&self, key: K) -> Waker {
        Arc::new(KeyWaker { key, woken: Arc::clone(&self.0) }).into()
    }

    /// Appends the sources that were woken since the last call to `keys`. The next one wakes `task`.
    pub fn take(&self, task: &Waker, keys: &mut Vec<K>) {
        self.0.task.register(task);
        keys.append(&mut self.0.keys());
    }
}

impl<K> Woken<K> {
    fn keys(&self) -> MutexGuard<'_, Vec<K>> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<K: Copy> Wake for KeyWaker<K> {
    fn wake(self: Arc<Self>) {
        self.woken.keys().push(self.key);
        self.woken.task.wake();
    }
}

/// One waker for all of a task's rare sources, such as timers and commands. It begins raised.
#[derive(Debug)]
pub struct WakeFlag {
    flag: Arc<Flag>,
    waker: Waker,
}

#[derive(Debug)]
struct Flag {
    is_raised: AtomicBool,
    task: AtomicWaker,
}

impl Default for WakeFlag {
    fn default() -> Self {
        let flag = Arc::new(Flag { is_raised: true.into(), task: AtomicWaker::new() });
        Self { waker: Arc::clone(&flag).into(), flag }
    }
}

impl WakeFlag {
    /// Returns the context for polling the sources, if one has woken since the last call. The caller must poll each
    /// until it is pending, or else wake that context.
    #[inline]
    pub fn take(&self, task: &Waker) -> Option<Context<'_>> {
        self.flag.task.register(task);
        self.flag.is_raised.swap(false, Ordering::AcqRel).then(|| Context::from_waker(&self.waker))
    }
}

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.is_raised.store(true, Ordering::Release);
        self.task.wake();
    }
}
