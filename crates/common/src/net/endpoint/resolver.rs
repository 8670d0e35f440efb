//! Name resolution that survives a DNS outage: the process keeps the last addresses of each host name.
//!
//! A name is looked up again for each new connection, so a changed address is followed. The cached addresses are used
//! only when the lookup fails or is slow. At most one lookup per name is in flight.

use std::{
    collections::HashMap,
    io,
    net::{SocketAddr, ToSocketAddrs as _},
    sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::{sync::watch, time::Instant};

/// How long a connection waits for a DNS lookup when it has cached addresses. Raft allows 300 ms for the whole connect.
const LOOKUP_WAIT: Duration = Duration::from_millis(100);
/// The outcome of a DNS lookup is reused for this long: a peer that is down is dialed twenty times a second.
const CACHE_TTL: Duration = Duration::from_secs(1);
/// How often [`Resolver::prefetch`] repeats a DNS lookup that succeeded, and one that failed.
const PREFETCH_INTERVAL: Duration = Duration::from_secs(600);
const PREFETCH_RETRY: Duration = Duration::from_secs(10);
/// The size of the DNS cache: far more names than a cluster has hosts. Beyond it the name that was looked up longest
/// ago is dropped.
const MAX_NAMES: usize = 16_384;

/// The DNS resolver of this process.
pub(super) static SYSTEM: LazyLock<Resolver> =
    LazyLock::new(|| Resolver::new(|host| (host, 0).to_socket_addrs().map(Iterator::collect)));

type Lookup = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// A cache in front of a blocking DNS lookup function.
pub(super) struct Resolver {
    lookup: Arc<Lookup>,
    names: Mutex<HashMap<String, Entry>>,
}

/// The IP addresses of a host name, with port 0.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Resolved {
    pub(super) addresses: Vec<SocketAddr>,
    /// The latest DNS lookup has not confirmed the addresses, so the name may point elsewhere by now.
    pub(super) is_stale: bool,
}

#[derive(Clone)]
struct Entry {
    /// When the latest DNS lookup started.
    started: Instant,
    state: watch::Receiver<State>,
}

#[derive(Clone, Default)]
struct State {
    /// The addresses from the last DNS lookup that succeeded.
    addresses: Vec<SocketAddr>,
    /// The error of the last DNS lookup that finished, if it failed.
    error: Option<(io::ErrorKind, String)>,
    in_flight: bool,
}

impl Resolver {
    pub(super) fn new(lookup: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static) -> Self {
        Self { lookup: Arc::new(lookup), names: Mutex::default() }
    }

    /// Resolves a host name. Fails only for a name that has never resolved in this process.
    pub(super) async fn resolve(&self, host: &str) -> io::Result<Resolved> {
        let Entry { started, mut state } = self.refresh(host, |_| CACHE_TTL);
        let has_addresses = !state.borrow().addresses.is_empty();
        let finished = async { drop(state.wait_for(|state| !state.in_flight).await) };
        if has_addresses {
            let _ = tokio::time::timeout_at(started + LOOKUP_WAIT, finished).await;
        } else {
            finished.await;
        }
        let State { addresses, error, in_flight } = state.borrow().clone();
        match error {
            Some((kind, message)) if addresses.is_empty() => Err(io::Error::new(kind, message)),
            error => Ok(Resolved { addresses, is_stale: in_flight || error.is_some() }),
        }
    }

    /// Caches the addresses of a host that this process may need later, when DNS may be down.
    pub(super) async fn prefetch(&self, host: &str) {
        let max_age = |state: &State| if state.addresses.is_empty() { PREFETCH_RETRY } else { PREFETCH_INTERVAL };
        drop(self.refresh(host, max_age).state.wait_for(|state| !state.in_flight).await);
    }

    /// Starts a DNS lookup unless one is in flight or the last one is younger than `max_age`.
    fn refresh(&self, host: &str, max_age: impl FnOnce(&State) -> Duration) -> Entry {
        let mut names = self.names();
        let mut state = State::default();
        if let Some(entry) = names.get(host) {
            state = entry.state.borrow().clone();
            // If the lookup thread could not be started, its sender was dropped without a result, and no lookup is in
            // flight.
            let in_flight = state.in_flight && entry.state.has_changed().is_ok();
            if in_flight || entry.started.elapsed() < max_age(&state) {
                return entry.clone();
            }
        } else if names.len() >= MAX_NAMES
            && let Some(oldest) = names.iter().min_by_key(|(_, entry)| entry.started).map(|(name, _)| name.clone())
        {
            names.remove(&oldest);
        }
        let (sender, state) = watch::channel(State { in_flight: true, ..state });
        let lookup = Arc::clone(&self.lookup);
        let name = host.to_owned();
        // Not tokio's blocking pool: a runtime waits for that pool at shutdown, and a lookup can hang for a minute.
        let spawned = std::thread::Builder::new().name("resolver".to_owned()).spawn(move || {
            let outcome = lookup(&name);
            sender.send_modify(|state| state.finish(&name, outcome));
        });
        if let Err(error) = spawned {
            tracing::warn!(host, %error, "cannot start a thread for a name lookup");
        }
        let entry = Entry { started: Instant::now(), state };
        names.insert(host.to_owned(), entry.clone());
        entry
    }

    fn names(&self) -> MutexGuard<'_, HashMap<String, Entry>> {
        self.names.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn finish(&mut self, host: &str, outcome: io::Result<Vec<SocketAddr>>) {
        self.in_flight = false;
        match outcome {
            Ok(addresses) => (self.addresses, self.error) = (addresses, None),
            Err(error) => {
                if self.error.is_none() && !self.addresses.is_empty() {
                    tracing::warn!(host, %error, "the host name no longer resolves; using its last known addresses");
                }
                self.error = Some((error.kind(), error.to_string()));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    type Answers = mpsc::Sender<io::Result<Vec<SocketAddr>>>;

    /// Returns a fake resolver: each lookup takes one result from the channel, and hangs until there is one.
    fn resolver() -> (Resolver, Answers) {
        let (answers, queue) = mpsc::channel();
        let queue = Mutex::new(queue);
        (Resolver::new(move |_| queue.lock().unwrap().recv().map_err(io::Error::other)?), answers)
    }

    fn address(last: u8) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([127, 0, 0, last], 0))]
    }

    /// Lets the cached DNS result expire, waits for a fresh lookup to finish, and resolves the name.
    async fn resolve_after_lookup(
        resolver: &Resolver,
        answers: &Answers,
        answer: io::Result<Vec<SocketAddr>>,
    ) -> io::Result<Resolved> {
        tokio::time::advance(PREFETCH_INTERVAL).await;
        answers.send(answer).unwrap();
        resolver.prefetch("node1").await;
        resolver.resolve("node1").await
    }

    #[tokio::test(start_paused = true)]
    async fn the_last_addresses_outlast_a_dns_outage_and_a_new_answer_replaces_them() {
        let (resolver, answers) = resolver();
        let down = || Err(io::Error::other("temporary failure"));
        let unknown = resolve_after_lookup(&resolver, &answers, down()).await.unwrap_err();
        assert_eq!(unknown.to_string(), "temporary failure");
        let first = resolve_after_lookup(&resolver, &answers, Ok(address(1))).await.unwrap();
        assert_eq!(first, Resolved { addresses: address(1), is_stale: false });
        let cached = resolve_after_lookup(&resolver, &answers, down()).await.unwrap();
        assert_eq!(cached, Resolved { addresses: address(1), is_stale: true });
        let moved = resolve_after_lookup(&resolver, &answers, Ok(address(2))).await.unwrap();
        assert_eq!(moved, Resolved { addresses: address(2), is_stale: false });
    }

    #[tokio::test(start_paused = true)]
    async fn a_lookup_that_hangs_delays_one_connection_briefly_and_later_ones_not_at_all() {
        let (resolver, answers) = resolver();
        resolve_after_lookup(&resolver, &answers, Ok(address(1))).await.unwrap();
        for expected_wait in [LOOKUP_WAIT, Duration::ZERO] {
            tokio::time::advance(CACHE_TTL).await;
            let began = Instant::now();
            assert_eq!(resolver.resolve("node1").await.unwrap(), Resolved { addresses: address(1), is_stale: true });
            assert_eq!(began.elapsed(), expected_wait);
        }
    }
}
