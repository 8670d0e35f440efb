//! A seeded simulation of writers and deleters that share a store, on a virtual clock.
//!
//! Requests take random and sometimes very long times, fail before or after their effect, and listings have two keys
//! per page. Workers crash and run twice, and markers expire under them. The oracle: every listed backup restores its
//! point in time, and every successful one that was not deleted is listed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::{FutureExt as _, future::join_all, join};
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use tokio::time::{sleep, timeout};

use crate::{Cleanup, Repository, testing::*};

struct Simulation {
    store: MemoryStore,
    random: Arc<Mutex<ChaCha8Rng>>,
    history: Mutex<History>,
}

#[derive(Default)]
struct History {
    started: BTreeMap<String, ModelVolume>,
    /// Oldest first.
    succeeded: Vec<String>,
    deleted: BTreeSet<String>,
    incrementals: usize,
    violations: Vec<String>,
}

impl Simulation {
    fn below(&self, end: u64) -> u64 {
        self.random.lock().unwrap().random_range(0..end)
    }

    fn milliseconds(&self, end: u64) -> Duration {
        Duration::from_millis(self.below(end))
    }

    /// A new process, with an empty cache.
    fn process(&self) -> Repository {
        let random = self.random.clone();
        let client = self.store.with_hook(move |_, _| {
            let mut random = random.lock().unwrap();
            let longest = if random.random_bool(0.02) { 2000 } else { 10 };
            let delay = Duration::from_millis(random.random_range(1..longest));
            let fault = [Fault::Refused, Fault::ReplyLost].get(random.random_range(0..50)).copied();
            sleep(delay).map(move |()| fault.unwrap_or(Fault::None)).boxed()
        });
        handle(client, &[], checkpointing())
    }

    async fn writer(&self, name: u64) {
        let mut volume = ModelVolume::new(2 * GIB).with([0, 1, 2, 3, GIB, GIB + 1, GIB + 2, GIB + 3], 1);
        let mut base = None::<(String, ModelVolume)>;
        for round in 1..6 {
            let id = format!("{name}-{round}");
            volume = volume.with([self.below(8), GIB + self.below(8)], 2 * round + 1);
            self.history.lock().unwrap().started.insert(id.clone(), volume.clone());
            let attempt = async || {
                let base = base.as_ref().map(|(id, volume)| (id.as_str(), volume));
                back_up(&self.process(), &id, &volume, base).await
            };
            let former_worker = timeout(self.milliseconds(1500), attempt());
            let (_, result) = join!(former_worker, sleep(self.milliseconds(500)).then(|()| attempt()));
            if let Ok(made) = result {
                let mut history = self.history.lock().unwrap();
                history.succeeded.push(id.clone());
                history.incrementals += usize::from(made.volumes[0].incremental);
                base = Some((id, volume.clone()));
            }
            self.check().await;
        }
    }

    async fn deleter(&self) {
        for _ in 0..5 {
            sleep(self.milliseconds(2000)).await;
            // Mostly a backup that is the base of a running one.
            let victim = self.history.lock().unwrap().succeeded.iter().nth_back(self.below(4) as usize).cloned();
            let victim = victim.unwrap_or_default();
            self.history.lock().unwrap().deleted.insert(victim.clone());
            if self.below(6) == 0 {
                self.store.age("pending/");
            }
            let _ = timeout(self.milliseconds(6000), self.process().delete(&victim, &Cleanup::default())).await;
            self.check().await;
        }
    }

    async fn check(&self) {
        let repository = handle(self.store.snapshot(), &[], tuning());
        let (started, mut expected) = {
            let history = self.history.lock().unwrap();
            let kept = history.succeeded.iter().filter(|id| !history.deleted.contains(*id));
            (history.started.clone(), kept.cloned().collect::<BTreeSet<_>>())
        };
        expected.extend(listed_ids(&repository).await);
        for id in expected {
            if let Err(error) = check_restore(&repository, &id, "v", &started[&id]).await {
                self.history.lock().unwrap().violations.push(error.to_string());
            }
        }
    }
}

fn simulate(seed: u64, hidden_suffix: Option<&'static str>) -> History {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    seed_names(seed);
    runtime.block_on(async {
        let (mut store, repository) = new_repository(&[]).await;
        store.page_keys = Some(2);
        store.hidden_suffix = hidden_suffix;
        let random = Arc::new(Mutex::new(ChaCha8Rng::seed_from_u64(!seed)));
        let simulation = Simulation { store: store.clone(), random, history: Mutex::default() };
        join!(join_all((0..2).map(|name| simulation.writer(name))), join_all((0..3).map(|_| simulation.deleter())));
        simulation.check().await;

        store.age("");
        for id in listed_ids(&repository).await.into_iter().chain(["none".into()]) {
            repository.delete(&id, &Cleanup::default()).await.unwrap();
        }
        assert!(store.keys("").iter().all(|key| !key.contains('/')), "PFLEX_SEED={seed} leaks {:?}", store.keys(""));
        simulation.history.into_inner().unwrap()
    })
}

#[test]
fn concurrent_backups_and_deletions_never_damage_a_backup() {
    let first = pflex_proto::test_seed::seed_from_env().unwrap_or_else(|| rand::random::<u32>().into());
    let mut incrementals = 0;
    for seed in first..first + 40 {
        println!("PFLEX_SEED={seed}");
        let history = simulate(seed, None);
        assert_eq!(history.violations, [""; 0], "PFLEX_SEED={seed}");
        incrementals += history.incrementals;
    }
    assert!(incrementals > 40, "only {incrementals} backups shared packs with another");
}

#[test]
fn the_simulation_finds_the_planted_bug_of_no_pending_marker() {
    let violations = |seed| simulate(seed, Some(".marker")).violations;
    let seed = (0..20).find(|&seed| !violations(seed).is_empty()).expect("the planted bug was not found");
    assert_eq!(violations(seed), violations(seed), "a seed must reproduce its run");
}
