//! The test fixture: a state machine with a simulated log and store, and shorthands for building commands.

use std::collections::BTreeMap;

use pflex_proto::ids::{DeviceId, Incarnation, LogTime, Member, PgId, PgIndex, PoolId, Revision, SdsId};

use crate::{
    command::{Answer, Body, Command, ErrorCode, Outcome, Request, proto},
    health,
    quorum::{MemberState, Quorum},
    state::{Applied, Explanation, State, Table, model::Pg},
};

pub(crate) const GIB: u64 = 1 << 30;
/// The default test pool.
pub(crate) const POOL: PoolId = PoolId(1);

/// A test's MDM state, and the rows that a store would hold after writing every change.
#[derive(Default)]
pub(crate) struct World {
    pub(crate) state: State,
    pub(crate) store: BTreeMap<(Table, Vec<u8>), Vec<u8>>,
    pub(crate) revision: u64,
    pub(crate) now: u64,
    /// Is added to the wall clock of the commands.
    pub(crate) wall_offset_ms: u64,
    pub(crate) last: Option<Applied>,
    /// Revision of the last command applied through `ok`, excluding automatic activations.
    pub(crate) last_revision: Revision,
    /// If set, the test must activate configurations itself (safety rule S11). Otherwise `ok` activates them after each
    /// command.
    pub(crate) manual_activation: bool,
}

impl World {
    /// A bootstrapped cluster with nothing in it.
    pub(crate) fn new() -> Self {
        let mut world = Self { now: 1_000, ..Self::default() };
        world.ok(Body::BootstrapCluster(proto::BootstrapCluster {
            cluster_id: vec![7; 16],
            secret: vec![9; 32],
            key_id: 1,
            founding: None,
        }));
        world
    }

    /// Returns the texts of the health findings, given a healthy quorum.
    pub(crate) fn findings(&self) -> Vec<String> {
        self.assess(&Default::default()).iter().map(health::Finding::text).collect()
    }

    /// Returns what `pflex why` would, given a healthy quorum.
    pub(crate) fn why(&self, words: &str) -> Vec<Explanation> {
        let findings = self.assess(&Default::default());
        let mut found = self.state.causes().why(words);
        for explanation in &mut found {
            let own = health::judge(explanation, &findings, &self.state);
            let causes: Vec<_> = own.iter().map(|finding| finding.as_cause_of(&explanation.object)).collect();
            explanation.causes.splice(0..0, causes);
        }
        found
    }

    pub(crate) fn assess(&self, devices: &crate::state::DeviceReports) -> Vec<health::Finding> {
        let seen = health::Observations {
            state: &self.state,
            now: self.state.log_time(),
            quorum: &Quorum::sample(&[MemberState::Up; 3], &[]),
            devices,
            unreadable_chunks: Default::default(),
            unreadable_examples: Vec::new(),
            reported: Vec::new(),
        };
        health::assess(seen)
    }

    /// Returns a cluster with domain `d`, pool `p` (two replicas, eight placement groups) and `n` SDSs `s1`.. with one
    /// device each. SDS i has process i and device i, in incarnation 1.
    pub(crate) fn with_sds(n: u8) -> Self {
        Self::with_policy(n, proto::WritePolicy::Sync)
    }

    /// Builds a test cluster of `n` servers whose pool has the given write policy.
    pub(crate) fn with_policy(n: u8, policy: proto::WritePolicy) -> Self {
        let mut world = Self::new();
        world.ok(Body::CreateDomain(proto::CreateDomain { name: "d".into(), if_not_exists: false }));
        let Body::CreatePool(mut pool) = create_pool("p", 2, 8) else { unreachable!() };
        pool.write_policy = policy.into();
        world.ok(Body::CreatePool(pool));
        for i in 1..=n {
            world.ok(create_sds(&format!("s{i}")));
            world.ok(register_sds(i, i, 1));
        }
        world
    }

    pub(crate) fn command(&mut self, command: &Command) -> Outcome {
        self.revision += 1;
        let applied = self.state.apply(Revision(self.revision), LogTime(self.now), command);
        for row in &applied.rows {
            let key = (row.table, row.key.clone());
            match &row.value {
                Some(value) => self.store.insert(key, value.clone()),
                None => self.store.remove(&key),
            };
        }
        let outcome = applied.outcome.clone();
        self.last = Some(applied);
        outcome
    }

    /// The state a restarted MDM would load.
    pub(crate) fn reloaded(&self) -> State {
        State::load(
            self.store.iter().map(|((table, key), value)| (*table, key.as_slice().into(), value.as_slice().into())),
        )
        .expect("rows just written load")
    }

    /// Injects a bug: drops a request's stored outcome while keeping the session's accounting consistent.
    pub(crate) fn drop_outcome(&mut self, request: Request) {
        let mut nowhere = Vec::new();
        if let Some(gone) = self.state.outcomes.remove((request.client, request.sequence)) {
            self.state.sessions.update(request.client, |session| session.stored_weight -= gone.weight());
        }
        self.state.outcomes.drain(&mut nowhere);
        self.state.sessions.drain(&mut nowhere);
    }

    pub(crate) fn apply(&mut self, body: Body) -> Outcome {
        self.command(&Command::internal(1_700_000_000_000 + self.wall_offset_ms, body))
    }

    pub(crate) fn apply_once(&mut self, request: Request, body: Body) -> Outcome {
        self.command(&Command::once(request, 1_700_000_000_000 + self.wall_offset_ms, body))
    }

    #[track_caller]
    pub(crate) fn ok(&mut self, body: Body) -> Answer {
        let outcome = self.apply(body);
        assert!(outcome.error().is_none(), "refused: {}", outcome.error().unwrap());
        self.last_revision = self.state.revision();
        if !self.manual_activation {
            let last = self.last.take();
            self.activate_all();
            self.last = last;
        }
        outcome.result.expect("an outcome has a result")
    }

    #[track_caller]
    pub(crate) fn refused(&mut self, body: Body) -> ErrorCode {
        let outcome = self.apply(body);
        code(&outcome).unwrap_or_else(|| panic!("accepted: {outcome:?}"))
    }

    pub(crate) fn pg(&self, index: u32) -> &Pg {
        self.state.pg(PgId { pool: POOL, index: PgIndex(index) }).expect("the pool is placed")
    }

    /// Returns the index of a placement group with its primary on device `primary` and its secondary on device
    /// `backup`.
    pub(crate) fn pg_between(&self, primary: u32, backup: u32) -> u32 {
        let found = self.state.all_pgs().find(|pg| pg.replicas == [DeviceId(primary), DeviceId(backup)]);
        found.expect("the PGs of three devices cover every pair").id.index.get()
    }

    /// Activates every configuration that has a primary and needs activation (safety rule S11).
    pub(crate) fn activate_all(&mut self) {
        let mut ready: BTreeMap<SdsId, Vec<proto::Proposal>> = BTreeMap::new();
        for pg in self.state.all_pgs().filter(|pg| !pg.is_activated()) {
            let Some(primary) = pg.config.primary.and_then(|device| pg.config.member(device)) else { continue };
            ready.entry(primary.sds).or_default().push(proto::Proposal {
                pool_id: pg.id.pool.get(),
                index: pg.id.index.get(),
                expected_epoch: pg.config.epoch.get(),
                activate: true,
                ..Default::default()
            });
        }
        for (sds, proposals) in ready {
            let process_id = self.state.sds(sds).unwrap().registration.as_ref().unwrap().process.as_bytes().to_vec();
            let outcome =
                self.apply(Body::ReconfigurePgs(proto::ReconfigurePgs { sds_id: sds.get(), process_id, proposals }));
            let Some(Answer::Reconfigured(answer)) = outcome.result else { panic!("{outcome:?}") };
            assert!(answer.results.iter().all(|result| result.accepted), "{answer:?}");
        }
    }

    pub(crate) fn propose(&mut self, sds: u8, process: u8, proposal: proto::Proposal) -> proto::ProposalResult {
        let answer = self.ok(Body::ReconfigurePgs(proto::ReconfigurePgs {
            sds_id: sds.into(),
            process_id: vec![process; 16],
            proposals: vec![proposal],
        }));
        let Answer::Reconfigured(mut reconfigured) = answer else { panic!("{answer:?}") };
        reconfigured.results.remove(0)
    }
}

/// Returns the error code of a command's outcome, or `None` if it succeeded.
pub(crate) fn code(outcome: &Outcome) -> Option<ErrorCode> {
    outcome.error().map(|error| error.code())
}

pub(crate) fn member(n: u32, incarnation: u64) -> Member {
    Member { device: DeviceId(n), sds: SdsId(n), incarnation: Incarnation(incarnation) }
}

pub(crate) fn member_message(n: u32, incarnation: u64) -> proto::Member {
    proto::Member { device_id: n, sds_id: n, incarnation }
}

pub(crate) fn create_pool(name: &str, copies: u32, pg_count: u32) -> Body {
    Body::CreatePool(proto::CreatePool { name: name.into(), copies, pg_count, ..Default::default() })
}

pub(crate) fn create_sds(name: &str) -> Body {
    Body::CreateSds(proto::CreateSds { name: name.into(), ..Default::default() })
}

/// Registers SDS `s{n}` as `process`, with device `n` in the given incarnation.
pub(crate) fn register_sds(n: u8, process: u8, incarnation: u64) -> Body {
    Body::RegisterComponent(proto::RegisterComponent {
        kind: proto::Kind::Sds.into(),
        name: format!("s{n}"),
        process_id: vec![process; 16],
        addresses: Some(proto::Addresses { data: format!("10.0.0.{n}:9700"), ..Default::default() }),
        version: "1".into(),
        devices: vec![opened(n, incarnation)],
        host: Some(host(n)),
        follows_doubling: true,
        follows_layers: true,
        ..Default::default()
    })
}

pub(crate) fn host(n: u8) -> proto::Host {
    proto::Host { name: format!("host{n}"), os: "Debian".into(), cores: 2, ..Default::default() }
}

pub(crate) fn opened(n: u8, incarnation: u64) -> proto::OpenedDevice {
    proto::OpenedDevice {
        uuid: vec![n; 16],
        incarnation,
        capacity_bytes: 10 * GIB,
        path: format!("/dev/{n}"),
        ..Default::default()
    }
}

pub(crate) fn register_sdc(name: &str, process: u8) -> Body {
    Body::RegisterComponent(proto::RegisterComponent {
        kind: proto::Kind::Sdc.into(),
        name: name.into(),
        process_id: vec![process; 16],
        follows_doubling: true,
        ..Default::default()
    })
}

/// Splits pool `p` into `pg_count` placement groups.
pub(crate) fn split_pgs(pg_count: u32) -> Body {
    Body::DoubleGroups(proto::DoubleGroups { pool: "p".into(), pg_count, automatic: false })
}

pub(crate) fn lost(n: u8, process: u8) -> Body {
    Body::SdsLost(proto::SdsLost {
        sds_id: n.into(),
        whole: true,
        process_id: vec![process; 16],
        why: "silent for 3 s".into(),
        ..Default::default()
    })
}

pub(crate) fn returned(n: u8, process: u8, incarnation: u64) -> Body {
    Body::SdsReturned(proto::SdsReturned {
        sds_id: n.into(),
        devices: vec![proto::DeviceLife { device_id: n.into(), incarnation }],
        process_id: vec![process; 16],
    })
}

/// Combines commands that each declare one server down or back into one batch.
pub(crate) fn batch_verdicts(bodies: impl IntoIterator<Item = Body>) -> Body {
    let verdict = |body| match body {
        Body::SdsLost(lost) => proto::sds_verdict::Verdict::Lost(lost),
        Body::SdsReturned(returned) => proto::sds_verdict::Verdict::Returned(returned),
        other => panic!("{other:?} is no verdict"),
    };
    let verdicts = bodies.into_iter().map(|body| proto::SdsVerdict { verdict: Some(verdict(body)) }).collect();
    Body::JudgeSds(proto::JudgeSds { verdicts })
}

pub(crate) fn create_volume(name: &str, size: u64) -> Body {
    Body::CreateVolume(proto::CreateVolume { name: name.into(), size_bytes: size, ..Default::default() })
}

/// Returns the commands that create the project `shop` with these volumes.
pub(crate) fn create_project(limits: pflex_proto::pb::ProjectChange, volumes: &[&str]) -> Vec<Body> {
    let project = "shop".to_owned();
    let kind = pflex_proto::pb::EntityKind::Volume.into();
    let create = Body::SetProject(proto::SetProject { name: project.clone(), is_new: true, change: Some(limits) });
    let assign = |name: &&str| proto::AssignProject { project: project.clone(), kind, name: (*name).into() };
    [create].into_iter().chain(volumes.iter().map(assign).map(Body::AssignProject)).collect()
}

pub(crate) fn create_sdc(name: &str) -> Body {
    Body::CreateSdc(proto::CreateSdc { name: name.into(), if_not_exists: false })
}

pub(crate) fn map(volume: &str, sdc: &str) -> Body {
    Body::MapVolume(proto::MapVolume { volume: volume.into(), sdc: sdc.into(), ..Default::default() })
}

pub(crate) fn unmap(volume: &str, sdc: &str) -> Body {
    Body::UnmapVolume(proto::UnmapVolume { volume: volume.into(), sdc: sdc.into() })
}

pub(crate) fn delete(kind: proto::Object, name: &str) -> Body {
    Body::Delete(proto::Delete { kind: kind.into(), name: name.into() })
}
