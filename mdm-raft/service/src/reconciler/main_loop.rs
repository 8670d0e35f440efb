//! The leader's reconciler loop: bootstraps the cluster, probes SDSs whose heartbeat stream broke, and proposes the
//! commands of the failure detector and the planners.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use pflex_common::{clock::wall_ms, net::Endpoint, networks::Networks, shutdown::Shutdown};
use pflex_mdm_core::{
    command::{Body, Command, FORMER_HOLDERS_VERSION, proto, releases::command_version_of},
    planner::{
        maintenance,
        moves::MoveInputs,
        pg_count, pool_alerts, primary_balance, reachability,
        rebuild::{self, RebuildInputs},
        scrub,
    },
    state::{
        State,
        model::{Device, Pool, Setting},
    },
};
use pflex_mdm_raft::RaftGroup;
use pflex_proto::ids::{ClusterId, DeviceId, LogTime, SdsId};
use ring::rand::{SecureRandom as _, SystemRandom};
use tokio::{sync::Notify, time::MissedTickBehavior};

use super::{
    isolation,
    leadership_mark::MarkRenewal,
    links::LinkReconciler,
    reports,
    verdicts::{describe_verdicts, log_results, verdict_commands},
};
use crate::liveness::{
    Liveness, Reports,
    mass_failure::MassFailure,
    slow_disks::{RecordedDisk, SlowDiskDetector, WINDOW_MS},
    tracker::{RegisteredSds, Thresholds},
};

/// How often the leader plans rebuilds, drains and rebalances.
const PLAN_INTERVAL: Duration = Duration::from_secs(1);
/// The leader's failure detection interval: well below `Thresholds::refused_delay`, to fail over promptly.
const TICK: Duration = Duration::from_millis(50);
/// How often the leader looks for new faults in the reported links.
const LINK_TICK: Duration = Duration::from_millis(200);
/// Health reports arrive every 10 s, so checking them once a second is enough.
const REPORT_TICKS: u32 = 20;
/// The length, in reconciler ticks, of the window over which disk latencies are compared.
const DISK_TICKS: u32 = WINDOW_MS as u32 / TICK.as_millis() as u32;
/// The connect timeout when the leader probes a server's control port; ample on a LAN.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// More servers take turns. An overloaded leader breaks all streams, and their probes would keep it overloaded.
const PROBES_PER_TICK: usize = 32;

/// Runs the reconciler whenever this MDM is the leader, until `shutdown`.
pub async fn run(cluster: ClusterId, group: RaftGroup, liveness: Liveness, reports: Reports, shutdown: Shutdown) {
    let work = async {
        let mut leader = group.leader();
        while let Ok(term) = leader.wait_for(|view| view.is_leader).await.map(|view| view.term) {
            reports.reset();
            liveness.reset(term);
            let worker = Reconciler {
                cluster,
                group: group.clone(),
                liveness: liveness.clone(),
                reports: reports.clone(),
                probing: Arc::default(),
                is_guard_holding: AtomicBool::new(false),
                links_planned: Notify::new(),
            };
            tokio::select! {
                () = worker.run_as_leader() => {}
                () = worker.plan_placement() => {}
                () = worker.plan_for_links() => {}
                () = isolation::watch(&group, &liveness) => {}
                _ = leader.wait_for(|view| !view.is_leader || view.term != term) => {}
            }
        }
    };
    shutdown.run_until_cancelled(work).await;
}

struct Reconciler {
    cluster: ClusterId,
    group: RaftGroup,
    liveness: Liveness,
    reports: Reports,
    /// The SDSs whose control port the leader is probing now; at most one probe each.
    probing: Arc<Mutex<BTreeSet<SdsId>>>,
    /// Whether the mass-failure guard delayed declaring servers down in the last failure detection scan.
    is_guard_holding: AtomicBool,
    /// Notified when the plan for the network's faults has changed, so that primaries move at once.
    links_planned: Notify,
}

impl Reconciler {
    async fn run_as_leader(&self) {
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // When many servers time out at once, the leader delays declaring them down, and its successor confirms. A
        // leader must not take its own delay for a predecessor's, which would lift this mass-failure guard.
        let began = self.group.log_time();
        let mut held_here = false;
        let mut mark_renewal = MarkRenewal::new();
        let mut slow_disks = SlowDiskDetector::default();
        for tick in 0_u32.. {
            ticks.tick().await;
            if self.group.read_stale(|state| state.cluster().is_none()).1 {
                self.bootstrap().await;
                continue;
            }
            self.propose_all(mark_renewal.command_if_due(&self.group).into_iter().collect()).await;
            self.probe(tick);
            let now = self.group.log_time();
            let crawling = self.liveness.crawling();
            let (_, (mut servers, settings, hold)) = self
                .group
                .read_stale(|state| (registered_sds(state, now, &crawling), state.settings(), state.eviction_hold()));
            for server in servers.iter_mut().filter(|server| !server.alive) {
                let (arbiter, now) = self.liveness.links();
                server.is_damped |= arbiter.withholds(now, server.sds);
            }
            let is_confirming = !held_here && hold.is_some_and(|hold| hold.caused_leadership(began, now));
            let findings = self.liveness.scan(&servers, &Thresholds::from_settings(&settings), is_confirming);
            self.is_guard_holding.store(findings.held.is_some(), Ordering::Relaxed);
            self.propose_all(verdict_commands(findings.verdicts)).await;
            if let Some(held) = findings.held.filter(|_| findings.should_transfer) {
                held_here = true;
                self.handle_mass_failure(&held).await;
            }
            if tick % REPORT_TICKS == 0 {
                let unreachable = self.reports.unreachable_servers();
                let devices = self.liveness.device_reports();
                let health = [
                    reports::transitions(&self.group, &self.reports),
                    reports::clock_skew_command(&self.group, &self.reports),
                    self.read(|state, _| reachability::transitions(state, unreachable)),
                    // On a copy, so that the pass over a large pool does not hold up commands.
                    pool_alerts::transitions(&self.read(|state, _| state.clone()), now, &devices, tick / REPORT_TICKS),
                    reports::sample(&self.group, &self.reports, &self.liveness),
                ];
                self.propose_all(health.into_iter().flatten().collect()).await;
                self.propose_all(self.next_rotation_step().into_iter().collect()).await;
                let disks = self.liveness.faults();
                let scrubs = self.group.read_stale(|state| scrub::commands(state, now, &disks)).1;
                self.propose_all(scrubs).await;
            }
            if tick % DISK_TICKS == 0 {
                self.handle_slow_disks(&mut slow_disks, settings.get(Setting::SlowDiskRecovery)).await;
            }
        }
    }

    async fn plan_for_links(&self) {
        let mut links = LinkReconciler::new(&self.group, &self.liveness);
        loop {
            tokio::time::sleep(LINK_TICK).await;
            let before = Arc::clone(self.liveness.links().0.plan());
            let Some(verdicts) = links.poll().await else { continue };
            self.propose_all(verdicts).await;
            if *self.liveness.links().0.plan() != before {
                self.links_planned.notify_one();
            }
        }
    }

    /// Plans rebuilds, primary balancing, PG splits, drains, rebalances and maintenance. Runs concurrently with
    /// `run_as_leader`, so that planning never delays failure detection.
    async fn plan_placement(&self) {
        let mut polls = tokio::time::interval(PLAN_INTERVAL);
        polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut balancer = primary_balance::BalancerState::default();
        loop {
            // IO waits for a plan for the links, so that plan does not wait for the next heartbeat.
            let heard_within = tokio::select! {
                _ = polls.tick() => TICK,
                () = self.links_planned.notified() => PLAN_INTERVAL,
            };
            let may_reconfigure = isolation::may_reconfigure(&self.group, &self.liveness, heard_within).await;
            balancer.set_links(Arc::clone(self.liveness.links().0.plan()));
            // Plan nothing while the mass-failure guard holds: silent servers may be down, or this leader may be
            // partitioned.
            if may_reconfigure && !self.is_guard_holding.load(Ordering::Relaxed) {
                self.propose_all(self.group.read_stale(rebuild::returned_holders).1).await;
                self.propose_all(self.read(rebuild::kept_sources)).await;
                self.start_rebuilds(self.read(RebuildInputs::all)).await;
                let refused = self.liveness.no_space();
                if !refused.is_empty() {
                    self.start_rebuilds(self.read(|state, now| RebuildInputs::out_of_space(state, &refused, now)))
                        .await;
                }
                self.propose_all(self.read(|state, now| balancer.commands(state, now))).await;
                let has_followed = |state: &State, pool: &Pool| self.liveness.devices_pending_split(state, pool) == 0;
                self.propose_all(self.read(|state, now| pg_count::commands(state, &balancer, now, has_followed))).await;
                self.start_moves(&mut balancer).await;
                self.propose_all(self.group.read_stale(maintenance::commands).1).await;
            }
        }
    }

    async fn start_rebuilds(&self, pools: Vec<RebuildInputs>) {
        if pools.iter().any(RebuildInputs::is_coded) && self.can_begin_to_remember_holders() {
            self.propose_all(vec![Body::TrackLosses(proto::TrackLosses {})]).await;
        }
        self.propose_all(plan(pools, |pool| pool.command()).await.into_iter().flatten().collect()).await;
    }

    /// Goes by the releases that the members have registered with, so that a rebuild waits for none of them.
    fn can_begin_to_remember_holders(&self) -> bool {
        let members: Vec<String> = self.group.status().members.keys().map(|id| format!("mdm{id}")).collect();
        self.read(|state, _| {
            let is_new = |name: &String| {
                let release = state
                    .control_daemons()
                    .find(|daemon| daemon.name == *name)
                    .map(|daemon| &daemon.registration.version);
                release.is_some_and(|it| command_version_of(it).is_none_or(|it| it >= FORMER_HOLDERS_VERSION))
            };
            !state.erasure().remembers_holders() && members.iter().all(is_new)
        })
    }

    async fn start_moves(&self, balancer: &mut primary_balance::BalancerState) {
        // A move drops a replica, which must be compared first. Only with content checks can the state record that.
        if !self.read(|state, _| state.has_content_checks()) {
            return;
        }
        let pools = self.read(|state, now| MoveInputs::all(state, balancer, now));
        let mut bodies = Vec::new();
        for ((body, is_balanced), inputs) in plan(pools, |inputs| (inputs.command(), inputs)).await {
            if let Some(shape) = inputs.balance.filter(|_| is_balanced) {
                balancer.mark_balanced(inputs.pool, shape);
            }
            bodies.extend(body);
        }
        self.propose_all(bodies).await;
    }

    fn read<T>(&self, read: impl FnOnce(&State, LogTime) -> T) -> T {
        let now = self.group.log_time();
        self.group.read_stale(|state| read(state, now)).1
    }

    /// Records the disks that became slow or recovered, and starts a drain if one is due.
    async fn handle_slow_disks(&self, detector: &mut SlowDiskDetector, recovery_ms: u64) {
        let findings = detector.close_window(&self.liveness.disks(), &self.recorded_disks(), recovery_ms);
        let judge = |(device, why): (DeviceId, Option<String>)| {
            Body::JudgeDisk(proto::JudgeDisk { device_id: device.get(), why: why.unwrap_or_default() })
        };
        self.propose_all(findings.into_iter().map(judge).collect()).await;
        let reports = self.liveness.device_reports();
        if let (_, Some(device)) =
            self.group.read_stale(|state| state.health().slow_device_to_drain(detector.lasting(), &reports))
        {
            let drain = proto::Drain { device_id: device.get(), slow: true, ..proto::Drain::default() };
            self.propose_all(vec![Body::Drain(drain)]).await;
        }
    }

    /// Returns the pool and the slow flag of each live device, for slow disk detection.
    fn recorded_disks(&self) -> BTreeMap<DeviceId, RecordedDisk> {
        let (_, disks) = self.group.read_stale(|state| {
            let in_service = state.all_devices().filter(|device| device.alive);
            let disks = in_service.filter_map(|device| {
                Some((device.id, RecordedDisk { pool: device.pool?, slow: device.slow.is_some() }))
            });
            disks.collect()
        });
        disks
    }

    /// Records that implausibly many SDSs are silent, and transfers leadership to an MDM that may still reach them.
    async fn handle_mass_failure(&self, held: &MassFailure) {
        let why = format!(
            "{} of {} servers stopped sending heartbeats at once; another MDM leader checks before they are \
                 declared down (mass-failure guard)",
            held.silent, held.total
        );
        let node_id = self.group.identity().node.get();
        self.propose_all(vec![Body::HoldEvictions(proto::HoldEvictions { node_id, why })]).await;
        self.group.transfer_leadership_away().await;
    }

    /// Proposes a new cluster's id and first secret. The state machine rejects a second bootstrap.
    async fn bootstrap(&self) {
        let mut secret = vec![0; 32];
        if SystemRandom::new().fill(&mut secret).is_err() {
            tracing::error!("cannot create the cluster secret: the system random number generator failed; retrying");
            return;
        }
        let bootstrap =
            proto::BootstrapCluster { cluster_id: self.cluster.as_bytes().to_vec(), secret, key_id: 1, founding: None };
        self.propose_all(vec![Body::BootstrapCluster(bootstrap)]).await;
    }

    /// Returns the next step of the rotation of the IO token signing secret, if one is running and ready to advance.
    fn next_rotation_step(&self) -> Option<Body> {
        let now = self.group.log_time();
        let step = self.group.read_stale(|state| {
            if let Some(key) = state.next_key() {
                let all_have_it = self.liveness.servers_without_key(state, key).is_empty();
                return all_have_it.then(|| Body::SignWithSecret(proto::SignWithSecret { key_id: key.get() }));
            }
            let (old, until) = state.retiring_key()?;
            (until < now).then(|| Body::DropSecret(proto::DropSecret { key_id: old.get() }))
        });
        step.1
    }

    /// Proposes the Raft commands concurrently, so that they share one log sync.
    async fn propose_all(&self, bodies: Vec<Body>) {
        let proposals = bodies.into_iter().map(|body| async {
            let description = describe(&body);
            let quiet = matches!(body, Body::RecordSample(_) | Body::BeginLeadership(_));
            let verdict_lines = describe_verdicts(&body);
            match self.group.propose(Command::internal(wall_ms(), body)).await {
                Ok(outcome) => match outcome.error() {
                    None if !verdict_lines.is_empty() => log_results(&verdict_lines, &outcome),
                    None if quiet => tracing::debug!("{description}"),
                    None => tracing::info!("{description}"),
                    // The state changed, for example because a newer process registered. The next tick decides again.
                    Some(error) => tracing::info!("{description}: not applied: {error}"),
                },
                Err(error) => tracing::warn!("{description}: {error}"),
            }
        });
        futures::future::join_all(proposals).await;
    }

    /// Probes the control port of each SDS whose heartbeat stream broke, with one probe in flight per SDS.
    fn probe(&self, tick: u32) {
        let broken = self.liveness.to_probe();
        let turn = tick as usize % broken.len().div_ceil(PROBES_PER_TICK).max(1);
        for &(sds, process) in broken.chunks(PROBES_PER_TICK).nth(turn).unwrap_or_default() {
            let address = self.group.read_stale(|state| {
                let registration = state.sds(sds)?.registration.as_ref()?;
                let is_local = |address: &str| address.parse::<Endpoint>().is_ok_and(|endpoint| endpoint.is_local());
                let control = &registration.addresses.control;
                let data = &registration.addresses.data;
                // Probing a loopback address says nothing about a server on another host.
                let may_be_elsewhere = is_local(control) && !data.is_empty() && !is_local(data);
                (registration.process == process && !may_be_elsewhere).then(|| control.clone())
            });
            let Some(address) = address.1.filter(|address| !address.is_empty()) else { continue };
            if !lock(&self.probing).insert(sds) {
                continue;
            }
            let liveness = self.liveness.clone();
            let probing = Arc::clone(&self.probing);
            let networks = self.group.tls().networks().clone();
            tokio::spawn(async move {
                if is_connection_refused(&address, &networks).await {
                    liveness.record_connection_refused(sds, process);
                }
                lock(&probing).remove(&sds);
            });
        }
    }
}

fn lock(probing: &Mutex<BTreeSet<SdsId>>) -> std::sync::MutexGuard<'_, BTreeSet<SdsId>> {
    probing.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns whether the connection is refused. Any other result, especially a timeout, is no proof of death (safety rule
/// S8).
async fn is_connection_refused(address: &str, networks: &Networks) -> bool {
    let Ok(endpoint) = address.parse::<Endpoint>() else { return false };
    let answer = tokio::time::timeout(PROBE_TIMEOUT, networks.connect(&endpoint, None)).await;
    matches!(answer, Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Lists all registered SDSs for the failure detector. Makes one pass over the devices, because it runs twenty times a
/// second.
fn registered_sds(state: &State, now: LogTime, crawling: &BTreeMap<DeviceId, Duration>) -> Vec<RegisteredSds> {
    let dispensable = state.health().dispensable_devices(crawling);
    let mut devices: BTreeMap<SdsId, Vec<&Device>> = BTreeMap::new();
    for device in state.all_devices() {
        devices.entry(device.sds).or_default().push(device);
    }
    let awaited = state.pgs().servers_with_unflushed_writes();
    let registered = state.all_sds().filter_map(|sds| Some((sds, sds.registration.as_ref()?.process)));
    registered
        .map(|(sds, process)| {
            let devices = devices.remove(&sds.id).unwrap_or_default();
            RegisteredSds {
                sds: sds.id,
                process,
                alive: sds.alive,
                is_awaited: awaited.contains(&sds.id),
                devices: devices.iter().map(|d| (d.id, d.incarnation, d.alive)).collect(),
                is_damped: !sds.alive && state.health().sds_readmission_time(sds.id, now).is_some(),
                damped_devices: devices
                    .iter()
                    .filter(|device| !device.alive && state.health().device_readmission_time(device.id, now).is_some())
                    .map(|device| device.id)
                    .collect(),
                dispensable_devices: devices.iter().map(|d| d.id).filter(|id| dispensable.contains(id)).collect(),
            }
        })
        .collect()
}

/// Describes a command in one log line. Never prints the body, which may contain a secret (invariant I7).
fn describe(body: &Body) -> String {
    match body {
        Body::BootstrapCluster(_) => "bootstrapping the cluster".to_owned(),
        Body::JudgeSds(judge) => format!("recording {} failure detection results", judge.verdicts.len()),
        Body::HoldEvictions(hold) => hold.why.clone(),
        Body::TrackLosses(_) => "beginning to record replaced holders and lost data".to_owned(),
        Body::MoveCopies(moves) => {
            let why = match moves.kind() {
                proto::MoveKind::Lost | proto::MoveKind::Unspecified => "rebuilding",
                proto::MoveKind::Drain => "draining",
                proto::MoveKind::Balance => "rebalancing",
                proto::MoveKind::Separate => "separating replicas that share a fault domain",
                proto::MoveKind::Return => "using the shards of returned holders for",
                proto::MoveKind::KeepSource => "keeping the sources of moves for",
                proto::MoveKind::NoRoom => "target device is full: retargeting",
            };
            format!("{why} {} replicas of pool #{}", moves.moves.len(), moves.pool_id)
        }
        Body::MoveLeads(moves) if moves.into_reach => {
            format!(
                "moving {} primaries of pool #{} off servers that clients cannot reach",
                moves.moves.len(),
                moves.pool_id
            )
        }
        Body::MoveLeads(moves) => format!("rebalancing {} primaries of pool #{}", moves.moves.len(), moves.pool_id),
        Body::DoubleGroups(split) => format!("splitting pool {} into {} placement groups", split.pool, split.pg_count),
        Body::Drain(drain) => format!("draining slow device {}", drain.device_id),
        Body::NoteDevice(note) => format!("recording disk faults of device {}", note.device_id),
        Body::StartScrub(start) => format!("starting a scrub of pool {}", start.pool),
        Body::EndScrub(end) => format!("scrub {} of pool #{} finished", end.pass, end.pool_id),
        Body::EnterMaintenance(enter) => format!("server {} is ready for maintenance", enter.name),
        Body::SignWithSecret(sign) => {
            format!("now signing IO tokens with version {} of the signing secret", sign.key_id)
        }
        Body::DropSecret(drop) => format!("dropping old version {} of the IO token signing secret", drop.key_id),
        Body::JudgeDisk(judge) if judge.why.is_empty() => format!("device {} is no longer slow", judge.device_id),
        Body::JudgeDisk(judge) => format!("device {} is slow: {}", judge.device_id, judge.why),
        Body::JudgeClock(judge) => format!("recording clock skew changes of {} components", judge.verdicts.len()),
        Body::JudgeRoom(judge) => format!("recording capacity changes of {} pools", judge.pools.len()),
        Body::JudgeReach(judge) => format!("recording server reachability changes of {} clients", judge.clients.len()),
        Body::SetStatuses(set) => format!("recording status changes of {} components", set.entries.len()),
        Body::BeginLeadership(_) => {
            "recording this MDM's new leadership, so that MDM files rolled back to an older state can be detected"
                .to_owned()
        }
        _ => "reconciler command".to_owned(),
    }
}

/// Plans each pool on a blocking thread: thousands of PGs take long, and must not delay failure detection.
async fn plan<Inputs: Send + 'static, Plan: Send + 'static>(pools: Vec<Inputs>, plan: fn(Inputs) -> Plan) -> Vec<Plan> {
    if pools.is_empty() {
        return Vec::new();
    }
    tokio::task::spawn_blocking(move || pools.into_iter().map(plan).collect()).await.unwrap_or_else(|why| {
        tracing::error!("cannot plan replica moves: {why}");
        Vec::new()
    })
}
