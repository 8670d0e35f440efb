//! The standby cluster, and the faults of its processes and of the link. They overlap the nemeses' rounds.
//!
//! All its processes run on the admin host, which the calling thread must have entered. The link can be broken only if
//! that is a network namespace.

use std::{
    fs,
    net::SocketAddr,
    ops::Range,
    thread,
    time::{Duration, Instant},
};

use rand::{RngExt as _, SeedableRng as _, seq::IndexedRandom as _};
use rand_chacha::ChaCha8Rng;

use crate::{
    chaos::workloads::support::Client,
    cluster::{Access, Cluster, ClusterError, ClusterSpec, Process, Role, default_ports},
    network::PacketAction,
};

/// The time between two faults, in ms: enough for a few recovery points, and for both clusters to become healthy.
const CALM_MS: Range<u64> = 6_000..16_000;
const FAULT_MS: Range<u64> = 500..4_000;
/// Every nth fault outlasts the objective.
const OUTAGE_EVERY: u32 = 6;
const OUTAGE_MS: Range<u64> = 16_000..22_000;
const TICK: Duration = Duration::from_millis(50);
const WORKER: Process = Process { role: Role::Sdc, index: 0 };

pub(super) struct Standby {
    cluster: Cluster,
    /// A client of the primary cluster.
    client: Client,
    random: ChaCha8Rng,
    /// Where the primary's workers reach the standby's.
    pub(super) worker_address: SocketAddr,
}

impl Standby {
    pub(super) fn start(client: &Client) -> Result<Self, String> {
        let context = &client.context;
        // Another seed, so that the standby's faults do not mirror the primary's.
        let seed = context.seed.wrapping_add(5_003);
        let spec = ClusterSpec {
            pflex: context.pflex.clone(),
            dir: context.dir.join("standby"),
            mdm: 3,
            sds: 3,
            sdc: 1,
            device_gib: 4,
            hosts: false,
            features: Default::default(),
            otlp: None,
            environment: Vec::new(),
        };
        let cluster = Cluster::start(spec).map_err(|error| format!("start the standby cluster: {error}"))?;
        let host = context.access.local_address().map_err(|error| format!("find the admin host's address: {error}"))?;
        let port_offset = cluster.access().mdms()[0].1.port() - default_ports::API;
        let worker_address = (host, default_ports::PEER + port_offset).into();
        Ok(Self { cluster, client: client.clone(), random: ChaCha8Rng::seed_from_u64(seed), worker_address })
    }

    pub(super) fn access(&self) -> Access {
        self.cluster.access()
    }

    /// Injects and undoes faults for as long as the nemeses do. Returns the processes that exited by themselves.
    pub(super) fn disturb(&mut self) -> Vec<String> {
        let mut failures = Vec::new();
        for number in 1.. {
            self.hold(CALM_MS);
            for (process, log_tail) in self.cluster.take_crashed() {
                failures.push(format!("{process} of the standby exited unexpectedly; the end of its log:\n{log_tail}"));
                failures.extend(self.cluster.start_one(process).err().map(|error| error.to_string()));
            }
            if !self.client.phase.is_running() {
                break;
            }
            let duration = if number % OUTAGE_EVERY == 0 { OUTAGE_MS } else { FAULT_MS };
            failures.extend(self.inject(duration).err().map(|error| format!("a fault of the standby: {error}")));
        }
        if self.client.phase.is_aborted() {
            // Without this, blocked clients would wait for their timeouts.
            failures.extend(self.cluster.kill_all().err().map(|error| error.to_string()));
        }
        failures
    }

    /// Returns the panics and unexpected exits of the daemons, and saves their logs.
    pub(super) fn failures(&mut self) -> Vec<String> {
        let exited = self.cluster.take_crashed().into_iter().map(|(process, log)| format!("{process} exited:\n{log}"));
        let mut failures: Vec<_> = exited.chain(self.cluster.panics()).collect();
        let logs = self.client.context.dir.join("logs");
        for process in self.cluster.processes() {
            let copy = |()| fs::copy(self.cluster.log_file(process), logs.join(format!("standby-{process}.log")));
            failures.extend(fs::create_dir_all(&logs).and_then(copy).err().map(|error| format!("save a log: {error}")));
        }
        failures.into_iter().map(|text| format!("standby: {text}")).collect()
    }

    /// Keeps the cluster's files after it is dropped.
    pub(super) fn keep(&mut self) {
        self.cluster.keep();
    }

    fn inject(&mut self, duration: Range<u64>) -> Result<(), ClusterError> {
        let access = self.client.context.access.clone();
        if access.has_hosts() && self.random.random_bool(0.4) {
            let actions = [PacketAction::Dropped, PacketAction::Reset, PacketAction::Lost { percent: 30 }];
            let action = *actions.choose(&mut self.random).expect("the list is not empty");
            self.note(format!("break the link to the primary: {action:?}"));
            access.filter_ports(&[default_ports::PEER, self.worker_address.port()], action)?;
            self.hold(duration);
            self.note("heal the link".to_owned());
            return Ok(access.filter_ports(&[], action)?);
        }
        let all = self.cluster.processes();
        let any = *all.choose(&mut self.random).expect("the cluster has processes");
        let victims = match self.random.random_range(0..4) {
            0 => vec![WORKER],
            1 => vec![self.cluster.leader().unwrap_or(any)],
            2 => vec![any],
            _ => all,
        };
        let names = victims.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        if self.random.random_bool(0.3) {
            self.note(format!("pause {names}"));
            victims.iter().try_for_each(|victim| self.cluster.pause(*victim))?;
            self.hold(duration);
            self.note(format!("resume {names}"));
            victims.iter().try_for_each(|victim| self.cluster.resume(*victim))
        } else {
            self.note(format!("kill {names}"));
            victims.iter().try_for_each(|victim| self.cluster.kill(*victim))?;
            self.hold(duration);
            self.note(format!("start {names}"));
            victims.iter().try_for_each(|victim| self.cluster.start_one(*victim))
        }
    }

    /// Waits for a random time, or until the faults are over.
    fn hold(&mut self, milliseconds: Range<u64>) {
        let until = Instant::now() + Duration::from_millis(self.random.random_range(milliseconds));
        while Instant::now() < until && self.client.phase.is_running() {
            thread::sleep(TICK);
        }
    }

    fn note(&self, text: String) {
        self.client.context.journal.note(format!("standby: {text}"));
    }
}
