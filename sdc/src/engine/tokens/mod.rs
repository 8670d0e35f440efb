//! Holds the access tokens of all mapped volumes for the links, and renews them before they expire.
//!
//! In lease mode a token covers any IO until it expires, so authorisation is off the IO path: IO never waits as long as
//! the MDM answers once in 45 s (safety rule S21). The client does not track expiry: the SDS decides, and its refusal
//! triggers a renewal. Renewal times are decided in [`renewal_schedule`]. In per-io mode the volume's token only opens
//! sessions, and each operation requests its own token ([`per_io_token_fetcher`]).

pub mod per_io_token_fetcher;
mod renewal_schedule;

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Duration;

use pflex_proto::auth::io_token::{Token, TokenKey};
use pflex_proto::codec::Reader;
use pflex_proto::ids::VolumeId;
use rand::RngExt;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use self::renewal_schedule::Schedule;
use per_io_token_fetcher::{PerIoTokenQueue, Plan, TokenResult};

/// Minimum interval between IO token requests to the MDM, whatever triggers them.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum backoff after failed IO token requests: well below the 45 s for which the current token remains valid.
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// A token that may expire within this time does not stand in for a newer one: that one may have arrived late.
const EXPIRY_MARGIN: Duration = Duration::from_secs(10);

/// An IO token, which authorises access to a volume, as the MDM issued it.
#[derive(Clone, Debug)]
pub struct HeldToken {
    /// Increases with each new IO token of the volume, so that two tokens can be compared by age.
    pub version: u64,
    /// The encoded IO token and the MDM's signature.
    pub signed: Vec<u8>,
    /// The IO token's secret key, from which the MAC keys of IO sessions are derived.
    pub key: TokenKey,
    /// The token's fields, if this release can decode them.
    fields: Option<Token>,
    received: Instant,
}

impl HeldToken {
    /// Whether this token allows all that `newer` allows, and is sure to remain valid for a round trip.
    pub fn can_stand_in_for(&self, newer: &Self, now: Instant) -> bool {
        let terms = |token: &Token| (token.rights, token.from, token.to, token.volume_epoch, token.mode);
        self.fields.as_ref().zip(newer.fields.as_ref()).is_some_and(|(own, fields)| {
            let left = Duration::from_millis(own.expires.0.saturating_sub(fields.issued.0));
            terms(own) == terms(fields) && now.saturating_duration_since(newer.received) + EXPIRY_MARGIN < left
        })
    }
}

/// Holds the current IO token of one volume.
#[derive(Debug)]
pub struct VolumeAuth {
    volume: VolumeId,
    held: RwLock<Option<Arc<HeldToken>>>,
    versions: watch::Sender<u64>,
    renewal_requests: Arc<RenewalRequests>,
    per_io_queue: Arc<PerIoTokenQueue>,
}

/// Volumes whose IO token was refused or missing since [`TokenKeeper`] last checked. Bounded by the mapped volumes.
#[derive(Debug, Default)]
pub struct RenewalRequests {
    volumes: Mutex<HashSet<VolumeId>>,
    any: Notify,
}

impl RenewalRequests {
    fn add(&self, volume: VolumeId) {
        if self.volumes.lock().unwrap_or_else(PoisonError::into_inner).insert(volume) {
            self.any.notify_one();
        }
    }

    fn take(&self) -> HashSet<VolumeId> {
        std::mem::take(&mut *self.volumes.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl VolumeAuth {
    /// Creates the holder without an IO token. A missing or refused token is reported to `renewal_requests`;
    /// single-operation tokens come from `per_io_queue`.
    pub fn new(
        volume: VolumeId,
        renewal_requests: Arc<RenewalRequests>,
        per_io_queue: Arc<PerIoTokenQueue>,
    ) -> Arc<Self> {
        Arc::new(Self {
            volume,
            held: RwLock::default(),
            versions: watch::Sender::new(0),
            renewal_requests,
            per_io_queue,
        })
    }

    /// Returns the volume that the IO token is for.
    pub const fn volume(&self) -> VolumeId {
        self.volume
    }

    /// Requests a token for one operation, in per-io mode (safety rule S21).
    ///
    /// # Errors
    /// The reason why no token was issued.
    pub async fn operation_token(&self, plan: Plan) -> TokenResult {
        self.per_io_queue.token(plan).await
    }

    /// Returns the current IO token, or `None` before the first one arrives.
    pub fn token(&self) -> Option<Arc<HeldToken>> {
        self.held.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the version of the current IO token, or 0 if there is none.
    pub fn version(&self) -> u64 {
        *self.versions.borrow()
    }

    /// Replaces the current IO token with a newly issued one.
    pub fn set_token(&self, signed: Vec<u8>, key: TokenKey) {
        let version = self.version() + 1;
        let fields = Reader::new(&signed).get().ok();
        let token = HeldToken { version, signed, key, fields, received: Instant::now() };
        *self.held.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(token));
        self.versions.send_replace(version);
    }

    /// Requests a replacement for the token of version `refused` (0: there was no token). The returned receiver signals
    /// a newer token, immediately if there already is one.
    pub fn request_newer(&self, refused: u64) -> watch::Receiver<u64> {
        let mut versions = self.versions.subscribe();
        if *versions.borrow_and_update() > refused {
            versions.mark_changed();
        } else {
            self.renewal_requests.add(self.volume);
        }
        versions
    }
}

/// A volume's IO token, fresh from the MDM.
#[derive(Debug)]
pub struct VolumeToken {
    /// The volume that the IO token is for.
    pub volume: VolumeId,
    /// The encoded IO token and the MDM's signature.
    pub signed: Vec<u8>,
    /// The IO token's secret key, from which the MAC keys of IO sessions are derived.
    pub key: TokenKey,
}

/// Where IO tokens come from: the MDM leader, or a test.
pub trait TokenSource: Send + Sync + 'static {
    /// Requests IO tokens for all `volumes` in one call. The result omits volumes that are refused.
    fn issue(&self, volumes: &[VolumeId]) -> impl Future<Output = anyhow::Result<Vec<VolumeToken>>> + Send;

    /// Requests one single-use IO token for each planned operation. The results are in the order of `plans`.
    fn issue_for(&self, plans: &[Plan]) -> impl Future<Output = anyhow::Result<Vec<TokenResult>>> + Send;
}

/// Holds and renews the IO tokens of all mapped volumes.
#[derive(Debug, Default)]
pub struct TokenKeeper {
    state: Mutex<KeeperState>,
    renewal_requests: Arc<RenewalRequests>,
    per_io_queue: Arc<PerIoTokenQueue>,
}

#[derive(Debug, Default)]
struct KeeperState {
    auths: HashMap<VolumeId, Arc<VolumeAuth>>,
    schedule: Schedule,
}

impl TokenKeeper {
    /// Returns the IO token holder of a volume. The first call creates it and triggers a token request.
    pub fn auth(&self, volume: VolumeId) -> Arc<VolumeAuth> {
        let mut state = self.state();
        let KeeperState { auths, schedule } = &mut *state;
        let auth = auths.entry(volume).or_insert_with(|| {
            schedule.add(volume, Instant::now());
            self.renewal_requests.any.notify_one();
            VolumeAuth::new(volume, Arc::clone(&self.renewal_requests), Arc::clone(&self.per_io_queue))
        });
        Arc::clone(auth)
    }

    /// Installs an IO token that the SDC obtained before it restarted, for use until a newer one is issued.
    pub fn resume(&self, token: VolumeToken) {
        self.auth(token.volume).set_token(token.signed, token.key);
    }

    /// Stops renewing the IO token of a volume that is no longer mapped.
    pub fn remove_volume(&self, volume: VolumeId) {
        let mut state = self.state();
        state.auths.remove(&volume);
        state.schedule.remove(volume);
    }

    /// Renews IO tokens and serves requests for single-operation tokens until `shutdown` is cancelled.
    pub async fn run(&self, source: impl TokenSource, shutdown: CancellationToken) {
        let work = async {
            let mut failures = 0_u32;
            let mut not_before = Instant::now();
            loop {
                self.wait(not_before).await;
                let requested = Instant::now();
                let volumes = self.due(requested);
                if volumes.is_empty() {
                    continue;
                }
                not_before = requested + MIN_INTERVAL;
                match source.issue(&volumes).await {
                    Ok(issued) => {
                        debug!(asked = volumes.len(), issued = issued.len(), "IO tokens renewed");
                        self.install(&volumes, issued, Instant::now());
                        if failures > 0 {
                            info!(failures, "IO token renewal works again");
                        }
                        failures = 0;
                    }
                    Err(error) => {
                        failures += 1;
                        if failures == 1 {
                            warn!(
                                error = format!("{error:#}"),
                                "cannot renew IO tokens; IO continues until they expire, or for the cluster's grace"
                            );
                        }
                        let pause = (MIN_INTERVAL * 2_u32.pow(failures.min(8))).min(MAX_BACKOFF);
                        not_before = Instant::now() + pause.mul_f64(rand::rng().random_range(0.5..=1.0));
                    }
                }
            }
        };
        tokio::select! {
            () = shutdown.cancelled() => {}
            () = work => {}
            () = self.per_io_queue.serve(&source) => {}
        }
    }

    /// Sleeps until `not_before`, and then until an IO token renewal is due or requested.
    async fn wait(&self, not_before: Instant) {
        tokio::time::sleep_until(not_before).await;
        let due = self.state().schedule.next_due();
        let due = async {
            match due {
                Some(due) => tokio::time::sleep_until(due).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = due => {}
            () = self.renewal_requests.any.notified() => {}
        }
    }

    fn due(&self, now: Instant) -> Vec<VolumeId> {
        let mut state = self.state();
        for volume in self.renewal_requests.take() {
            state.schedule.schedule_replacement(volume, now, rand::rng().random());
        }
        state.schedule.due(now)
    }

    fn install(&self, requested: &[VolumeId], issued: Vec<VolumeToken>, now: Instant) {
        let mut state = self.state();
        let random = rand::rng().random();
        let mut missing: HashSet<_> = requested.iter().copied().collect();
        for VolumeToken { volume, signed, key } in issued {
            missing.remove(&volume);
            if let Some(auth) = state.auths.get(&volume) {
                auth.set_token(signed, key);
            }
            state.schedule.record_issued(volume, now, random);
        }
        for volume in missing {
            state.schedule.record_missing(volume, now, random);
        }
    }

    fn state(&self) -> MutexGuard<'_, KeeperState> {
        self.state.lock().expect("no holder panics")
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    /// A fake source of IO tokens whose first `failures` requests fail.
    struct Source {
        failures: AtomicU32,
        requests: Arc<AtomicU32>,
    }

    impl TokenSource for Source {
        async fn issue(&self, volumes: &[VolumeId]) -> anyhow::Result<Vec<VolumeToken>> {
            self.requests.fetch_add(1, Ordering::Relaxed);
            let failing = self.failures.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1));
            anyhow::ensure!(failing.is_err(), "no leader");
            let key = || TokenKey::from_bytes([1; 32]);
            Ok(volumes.iter().map(|volume| VolumeToken { volume: *volume, signed: vec![1], key: key() }).collect())
        }

        async fn issue_for(&self, _plans: &[Plan]) -> anyhow::Result<Vec<TokenResult>> {
            anyhow::bail!("this test requests no per-io tokens")
        }
    }

    #[tokio::test(start_paused = true)]
    async fn tokens_are_renewed_after_15_s_and_failures_are_tried_again_soon() {
        let keeper = Arc::new(TokenKeeper::default());
        let requested = Arc::new(AtomicU32::new(0));
        let auth = keeper.auth(VolumeId(1));
        let source = Source { failures: AtomicU32::new(3), requests: Arc::clone(&requested) };
        let running = Arc::clone(&keeper);
        let shutdown = CancellationToken::new();
        let stop = shutdown.clone();
        let task = tokio::spawn(async move { running.run(source, stop).await });
        let start = Instant::now();
        let mut versions = auth.request_newer(0);
        versions.wait_for(|version| *version == 1).await.unwrap();
        assert!(start.elapsed() < Duration::from_secs(5) && requested.load(Ordering::Relaxed) == 4);
        versions.wait_for(|version| *version == 2).await.unwrap();
        let age = start.elapsed();
        assert!(age > Duration::from_secs(12) && age < Duration::from_secs(23), "{age:?}");
        // Let the token age: one that is refused right after it was issued is replaced only after a backoff
        // (`renewal_schedule`).
        tokio::time::sleep(Duration::from_secs(11)).await;
        let age = start.elapsed();
        let _newer = auth.request_newer(2);
        versions.wait_for(|version| *version == 3).await.unwrap();
        assert!(start.elapsed() < age + Duration::from_secs(1), "a refused token is replaced at once");
        shutdown.cancel();
        task.await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_refused_token_is_requested_again() {
        struct Counting(Arc<Mutex<Vec<VolumeId>>>);
        impl TokenSource for Counting {
            async fn issue(&self, volumes: &[VolumeId]) -> anyhow::Result<Vec<VolumeToken>> {
                self.0.lock().unwrap().extend(volumes);
                let key = || TokenKey::from_bytes([1; 32]);
                Ok(volumes.iter().map(|volume| VolumeToken { volume: *volume, signed: vec![1], key: key() }).collect())
            }

            async fn issue_for(&self, _plans: &[Plan]) -> anyhow::Result<Vec<TokenResult>> {
                anyhow::bail!("this test requests no per-io tokens")
            }
        }
        let keeper = Arc::new(TokenKeeper::default());
        let requested = Arc::new(Mutex::default());
        let bad = keeper.auth(VolumeId(1));
        let good = keeper.auth(VolumeId(2));
        let running = Arc::clone(&keeper);
        let shutdown = CancellationToken::new();
        let source = Counting(Arc::clone(&requested));
        let stop = shutdown.clone();
        let task = tokio::spawn(async move { running.run(source, stop).await });
        good.request_newer(0).changed().await.unwrap();
        // Ten concurrent IOs report each new IO token of the volume `bad` as refused as soon as it arrives.
        let end = Instant::now() + Duration::from_secs(8);
        while Instant::now() < end {
            let refused = bad.version();
            let mut versions: Vec<_> = (0..10).map(|_| bad.request_newer(refused)).collect();
            drop(tokio::time::timeout_at(end, versions[0].changed()).await);
        }
        shutdown.cancel();
        task.await.unwrap();
        let requested = requested.lock().unwrap();
        let count = |volume| requested.iter().filter(|requested| **requested == volume).count();
        assert_eq!(count(VolumeId(2)), 1, "this token was not refused");
        assert!((4..15).contains(&count(VolumeId(1))), "{}", count(VolumeId(1)));
        assert!(good.request_newer(0).has_changed().unwrap(), "a token newer than the refused one already exists");
    }
}
