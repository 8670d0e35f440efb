//! Simulates safety rule S28 with the real [`Path`]. The host, the MDM and the storage server are models.
//!
//! The host overwrites one block with rising values, and abandons its controller at any moment. A seed decides which task
//! runs and which message arrives next, and freezes gateways. `PFLEX_SEED` runs one seed.

use std::{
    cell::RefCell,
    future::poll_fn,
    rc::Rc,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use futures::{FutureExt as _, future::LocalBoxFuture};
use pflex_proto::ids::SdcId;
use rand::{RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;
use tokio_util::sync::CancellationToken;

use super::{
    path::{Claim, Path},
    protocol::log_pages::AnaState,
};

const SEEDS: u64 = 60;
const STEPS: usize = 4_000;
/// Older controllers end, as at their keep-alive timeout.
const MAX_CONTROLLERS: usize = 5;

/// A step of the rule that is left out.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Bug {
    /// The server accepts the writes of any claim.
    NoFencing,
    /// A claim does not wait for the server.
    EarlyClaim,
    /// A controller does not wait for the host's next event request.
    SkippedConfirmation,
}

struct ModelClaim {
    number: u64,
    lost: CancellationToken,
}

impl Claim for ModelClaim {
    async fn lost(&self) {
        self.lost.cancelled().await;
    }
}

/// A write on its way to the server. It arrives even if its gateway is frozen or gone.
struct Write {
    claim: u64,
    value: u64,
    reply: Rc<RefCell<Option<bool>>>,
}

#[derive(Default)]
struct Cluster {
    claims: Vec<Arc<ModelClaim>>,
    /// The newest claim that the server knows.
    fence: u64,
    network: Vec<Write>,
    /// Writes that stay in the network for much longer than a change of path takes.
    delayed: Vec<Write>,
    block: u64,
}

struct Controller {
    path: Rc<Path<ModelClaim>>,
    claiming: LocalBoxFuture<'static, ()>,
    /// A command stays in the socket until it is first polled. Its output says whether it succeeded.
    commands: Vec<LocalBoxFuture<'static, bool>>,
    event: Event,
    frozen_until: usize,
}

/// Where the controller's only event request is.
#[derive(Clone, Copy)]
enum Event {
    ToGateway,
    AtGateway,
    ToHost,
}

struct Simulation {
    rng: ChaCha8Rng,
    bug: Option<Bug>,
    cluster: Rc<RefCell<Cluster>>,
    /// The host uses the last two, and has abandoned the others.
    controllers: Vec<Controller>,
    /// The value that the host is writing. All lower ones are acknowledged.
    value: u64,
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_write_never_lands_over_a_newer_one() {
    let only = std::env::var("PFLEX_SEED").ok().map(|seed| seed.parse::<u64>().unwrap());
    let mut writes = 0;
    let mut claims = 0;
    for seed in only.map_or(0..=SEEDS, |seed| seed..=seed) {
        let (acknowledged, claimed) = run(seed, None).await.unwrap_or_else(|why| panic!("seed {seed}: {why}"));
        writes += acknowledged;
        claims += claimed;
    }
    assert!(only.is_some() || (writes > 500 && claims > 200), "only {writes} writes and {claims} claims");
}

#[tokio::test(start_paused = true)]
async fn each_step_of_the_rule_is_needed() {
    'bugs: for bug in [Bug::NoFencing, Bug::EarlyClaim, Bug::SkippedConfirmation] {
        for seed in 0..10 * SEEDS {
            if run(seed, Some(bug)).await.is_err() {
                continue 'bugs;
            }
        }
        panic!("{bug:?} was not caught");
    }
}

/// Returns the numbers of acknowledged writes and of claims.
async fn run(seed: u64, bug: Option<Bug>) -> Result<(u64, usize), String> {
    let rng = ChaCha8Rng::seed_from_u64(seed);
    let mut simulation = Simulation { rng, bug, cluster: Rc::default(), controllers: Vec::new(), value: 1 };
    (0..2).for_each(|_| simulation.connect());
    simulation.submit();
    for step in 0..STEPS {
        simulation.step(step);
        let block = simulation.cluster.borrow().block;
        let acknowledged = simulation.value - 1;
        if block < acknowledged {
            return Err(format!("step {step}: the block has {block} after {acknowledged} was acknowledged"));
        }
        tokio::time::advance(Duration::from_millis(10)).await;
    }
    let claims = simulation.cluster.borrow().claims.len();
    Ok((simulation.value - 1, claims))
}

impl Simulation {
    fn step(&mut self, now: usize) {
        let controller = self.rng.random_range(0..self.controllers.len());
        match self.rng.random_range(0..200) {
            0 | 1 => self.abandon(),
            2 => self.controllers[controller].frozen_until = now + self.rng.random_range(0..200),
            3 => {
                let cluster = &mut *self.cluster.borrow_mut();
                cluster.network.extend(cluster.delayed.pop_if(|_| self.rng.random_bool(0.5)));
            }
            4..9 => self.spread_claims(),
            9..30 => self.deliver_write(),
            _ if now < self.controllers[controller].frozen_until => {}
            30..90 => self.move_event_request(controller),
            90..145 => drop(poll(&mut self.controllers[controller].claiming)),
            _ => self.poll_command(controller),
        }
    }

    fn connect(&mut self) {
        let path = Rc::new(Path::new());
        let own = Rc::clone(&path);
        let cluster = Rc::clone(&self.cluster);
        let bug = self.bug;
        let claiming = async move { own.run(SdcId(1), || claim(&cluster, bug)).await }.boxed_local();
        self.controllers.push(Controller {
            path,
            claiming,
            commands: Vec::new(),
            event: Event::ToGateway,
            frozen_until: 0,
        });
        if self.controllers.len() > MAX_CONTROLLERS {
            self.controllers.remove(0);
        }
    }

    fn is_in_use(&self, controller: usize) -> bool {
        controller + 2 >= self.controllers.len()
    }

    /// Gives up one of the two paths, and sends its command again.
    fn abandon(&mut self) {
        let older = self.controllers.len() - 2;
        if self.rng.random() {
            self.controllers.swap(older, older + 1);
        }
        let has_command = !self.controllers[older].commands.is_empty();
        self.connect();
        if has_command {
            self.submit();
        }
    }

    /// The host prefers the optimized path, but its view can be outdated.
    fn submit(&mut self) {
        let older = self.controllers.len() - 2;
        let optimized = (older..older + 2).find(|it| self.controllers[*it].path.ana_state() == AnaState::Optimized);
        let chosen = optimized.filter(|_| self.rng.random_bool(0.95)).unwrap_or(older + self.rng.random_range(0..2));
        let controller = &mut self.controllers[chosen];
        controller
            .commands
            .push(write(Rc::clone(&controller.path), Rc::clone(&self.cluster), self.value).boxed_local());
    }

    fn poll_command(&mut self, controller: usize) {
        let commands = &mut self.controllers[controller].commands;
        let Some(Poll::Ready(has_succeeded)) = commands.first_mut().map(poll) else { return };
        commands.clear();
        if self.is_in_use(controller) {
            self.value += u64::from(has_succeeded);
            self.submit();
        }
    }

    fn move_event_request(&mut self, controller: usize) {
        let is_answered = self.is_in_use(controller) || self.bug == Some(Bug::SkippedConfirmation);
        let Controller { path, event, .. } = &mut self.controllers[controller];
        *event = match *event {
            Event::ToGateway => {
                path.record_event_request();
                Event::AtGateway
            }
            Event::AtGateway if path.take_notice() => Event::ToHost,
            Event::ToHost if is_answered => Event::ToGateway,
            unchanged => unchanged,
        };
    }

    /// The server and the former claimants learn of a claim independently, and late.
    fn spread_claims(&mut self) {
        let mut cluster = self.cluster.borrow_mut();
        let newest = cluster.claims.len();
        if self.rng.random_bool(0.7) {
            cluster.fence = newest as u64;
        } else {
            cluster.claims[..newest.saturating_sub(1)].iter().for_each(|claim| claim.lost.cancel());
        }
    }

    fn deliver_write(&mut self) {
        let mut cluster = self.cluster.borrow_mut();
        if cluster.network.is_empty() {
            return;
        }
        let chosen = self.rng.random_range(0..cluster.network.len());
        let write = cluster.network.remove(chosen);
        if self.rng.random_bool(0.1) {
            return cluster.delayed.push(write);
        }
        let is_accepted = write.claim >= cluster.fence || self.bug == Some(Bug::NoFencing);
        if is_accepted {
            cluster.block = write.value;
        }
        write.reply.replace(Some(is_accepted));
    }
}

async fn claim(cluster: &RefCell<Cluster>, bug: Option<Bug>) -> Result<Arc<ModelClaim>, String> {
    let number = cluster.borrow().claims.len() as u64 + 1;
    let claim = Arc::new(ModelClaim { number, lost: CancellationToken::new() });
    cluster.borrow_mut().claims.push(Arc::clone(&claim));
    until(|| (cluster.borrow().fence >= number || bug == Some(Bug::EarlyClaim)).then_some(())).await;
    Ok(claim)
}

async fn write(path: Rc<Path<ModelClaim>>, cluster: Rc<RefCell<Cluster>>, value: u64) -> bool {
    let Ok(claim) = path.client().await else { return false };
    let reply = Rc::default();
    cluster.borrow_mut().network.push(Write { claim: claim.number, value, reply: Rc::clone(&reply) });
    until(|| reply.take()).await
}

/// Needs no waker, because the simulation polls at random.
async fn until<T>(condition: impl Fn() -> Option<T>) -> T {
    poll_fn(|_| condition().map_or(Poll::Pending, Poll::Ready)).await
}

fn poll<T>(task: &mut LocalBoxFuture<'static, T>) -> Poll<T> {
    task.poll_unpin(&mut Context::from_waker(Waker::noop()))
}
