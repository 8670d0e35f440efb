//! Runs attesters and a fence under generated outages, partitions, restarts, changes of the terms and restores.
//!
//! Revocations, forced promotions, NVMe claims and moves of a disk all wait until the tokens issued so far are gone, so
//! one kind of fence stands for them. No server ever learns of it through the map.

use std::{collections::BTreeSet, time::Duration};

use pflex_proto::ids::{ClusterGeneration, LogTime, Revision, SdsId};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::*;
use crate::clock::{LogTimeFollower, MonotonicTime};

const STEP_MS: u64 = 1_000;
const SERVERS: usize = 7;
const RENEWAL_MS: u64 = 15_000;

/// Each removes one part of safety rule S41.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Bug {
    HalfAttests,
    LeaseCountsFromTheAnswer,
    LeaderSkipsTheLease,
    RestartForgets,
    FormerTermsIgnored,
    NewerTermsCount,
    NewTermsRevive,
    OtherGenerationCounts,
    GraceNeverEnds,
    StartingServerCountsAsOff,
}

struct Server {
    is_on: bool,
    reaches_leader: bool,
    /// Servers on the same side reach each other.
    side: u8,
    generation: ClusterGeneration,
    attester: Attester,
    clock: LogTimeFollower,
    permit: Permit,
}

/// A wait for the first `tokens` tokens.
struct Wait {
    tokens: usize,
    issued_by: LogTime,
    since: u64,
}

struct World {
    bug: Option<Bug>,
    now: u64,
    has_quorum: bool,
    term: u64,
    generation: ClusterGeneration,
    log_time: u64,
    committed: u64,
    revision: u64,
    members: BTreeSet<usize>,
    length: Duration,
    terms: Vec<Terms>,
    fence: Fence,
    servers: Vec<Server>,
    /// The delay of attestations, and those on their way: arrival, receiver, sender, content and time of the request.
    delay_ms: u64,
    answers: Vec<(u64, usize, usize, Attestation, u64)>,
    tokens: Vec<(ClusterGeneration, LogTime)>,
    renew_at: u64,
    waits: Vec<Wait>,
    /// How many tokens are fenced.
    fenced: usize,
}

fn at(ms: u64) -> MonotonicTime {
    MonotonicTime::from_start(Duration::from_millis(ms))
}

fn id(server: usize) -> SdsId {
    SdsId(server as u32)
}

impl Server {
    fn start(number: usize, generation: ClusterGeneration) -> Self {
        let attester = Attester::new(id(number), generation);
        let clock = LogTimeFollower::default();
        Self { is_on: true, reaches_leader: true, side: 0, generation, attester, clock, permit: Permit::default() }
    }

    fn accepts(&self, (generation, issued): (ClusterGeneration, LogTime), now: MonotonicTime) -> bool {
        let Some(((stamp, _), log_time)) = self.clock.newest().zip(self.clock.now(now)) else { return false };
        let expires = LogTime(issued.0 + TOKEN_LIFETIME_MS);
        let is_valid = log_time < expires || self.permit.judge(expires, log_time, now) == Verdict::Attested;
        self.is_on && self.generation == generation && issued.0 <= stamp.0 + MAX_TOKEN_LEAD_MS && is_valid
    }
}

impl World {
    fn new(members: usize, length_s: u64, bug: Option<Bug>) -> Self {
        let generation = ClusterGeneration(1);
        let mut world = Self {
            bug,
            now: 0,
            has_quorum: true,
            term: 1,
            generation,
            log_time: 100_000,
            committed: 0,
            revision: 0,
            members: (0..members).collect(),
            length: Duration::from_secs(length_s),
            terms: Vec::new(),
            fence: Fence::default(),
            servers: (0..SERVERS).map(|number| Server::start(number, generation)).collect(),
            delay_ms: 0,
            answers: Vec::new(),
            tokens: Vec::new(),
            renew_at: 0,
            waits: Vec::new(),
            fenced: 0,
        };
        world.run(20);
        world
    }

    fn run(&mut self, seconds: u64) {
        (0..seconds).for_each(|_| self.step());
    }

    fn step(&mut self) {
        self.now += STEP_MS;
        self.log_time += STEP_MS;
        if self.has_quorum {
            (0..SERVERS).for_each(|server| self.heartbeat(server));
            self.lead();
        }
        (0..SERVERS).for_each(|server| self.ask(server));
        let now = self.now;
        for (_, to, from, mut attestation, asked) in self.answers.extract_if(.., |(arrival, ..)| *arrival <= now) {
            match self.bug {
                Some(Bug::NewerTermsCount) => attestation.terms = Revision(0),
                Some(Bug::OtherGenerationCounts) => attestation.generation = self.servers[to].generation,
                _ => {}
            }
            let asked = if self.bug == Some(Bug::LeaseCountsFromTheAnswer) { now } else { asked };
            self.servers[to].attester.record(id(from), attestation, at(asked));
        }
        self.servers.iter_mut().for_each(|server| server.permit = server.attester.permit(at(now)));
    }

    fn heartbeat(&mut self, number: usize) {
        let server = &mut self.servers[number];
        let now = at(self.now);
        if !server.is_on || !server.reaches_leader || !self.members.contains(&number) {
            return;
        }
        if server.generation != self.generation {
            *server = Server { side: server.side, ..Server::start(number, self.generation) };
        }
        let is_starting = server.attester.attestation().is_none();
        self.log_time = self.log_time.max(server.clock.now(now).unwrap_or_default().0);
        let report = Some(server.attester.attestation().unwrap_or_default());
        let report = report.filter(|_| !is_starting || self.bug != Some(Bug::StartingServerCountsAsOff));
        self.fence.record(id(number), report, LogTime(self.log_time), now);

        let mut terms = self.terms.last().cloned().unwrap_or_default();
        match self.bug {
            Some(Bug::GraceNeverEnds) => terms.length *= 100,
            Some(Bug::HalfAttests) if terms.attesters.len() % 2 == 0 => {
                let other = terms.attesters.iter().position(|it| *it != id(number));
                other.into_iter().for_each(|other| _ = terms.attesters.remove(other));
            }
            Some(Bug::RestartForgets) if is_starting => server.attester.observe(LogTime(0), terms.clone()),
            Some(Bug::NewTermsRevive) if !is_starting => server.attester.observe(LogTime(0), terms.clone()),
            _ => {}
        }
        server.clock.observe(self.term, LogTime(self.log_time), now);
        server.attester.observe(server.clock.now(now).unwrap(), terms);
    }

    fn lead(&mut self) {
        let now = at(self.now);
        let log_time = LogTime(self.log_time);
        if self.now >= self.renew_at {
            self.renew_at = self.now + RENEWAL_MS;
            self.committed = self.log_time;
            self.tokens.push((self.generation, log_time));
        }
        self.fence.tick(&self.terms, log_time, now);
        if self.bug == Some(Bug::LeaderSkipsTheLease) {
            self.fence.tick(&self.terms, log_time, at(self.now + 2 * LEASE.as_millis() as u64));
        }
        let retired = self.fence.retired(&self.terms);
        self.terms.retain(|terms| !retired.contains(&terms.revision));
        let attesters = Vec::from_iter(self.members.iter().copied().map(id));
        if self.terms.last().is_none_or(|last| (last.length, &last.attesters) != (self.length, &attesters)) {
            self.revision += 1;
            self.terms.push(Terms { revision: Revision(self.revision), length: self.length, attesters });
        }
        let skipped = if self.bug == Some(Bug::FormerTermsIgnored) { self.terms.len() - 1 } else { 0 };
        let has_ended = |wait: &mut Wait| {
            self.now - wait.since >= REVOKED_WITHIN_MS
                && self.fence.obstacle(&self.terms[skipped..], wait.issued_by, now).is_none()
        };
        if let Some(tokens) = self.waits.extract_if(.., has_ended).map(|wait| wait.tokens).max() {
            self.fenced = self.fenced.max(tokens);
            self.committed = self.log_time;
        }
    }

    fn ask(&mut self, number: usize) {
        let server = &self.servers[number];
        let peers = server.clock.now(at(self.now)).and_then(|log_time| server.attester.peers_to_ask(log_time));
        for peer in peers.into_iter().flatten().map(|peer| peer.0 as usize) {
            let other = &self.servers[peer];
            let answer =
                other.attester.attestation().filter(|_| server.is_on && other.is_on && other.side == server.side);
            self.answers.extend(answer.map(|it| (self.now + self.delay_ms, number, peer, it, self.now)));
        }
    }

    fn begin_fence(&mut self) {
        self.committed = self.log_time;
        self.waits.push(Wait { tokens: self.tokens.len(), issued_by: LogTime(self.committed), since: self.now });
    }

    fn elect(&mut self) {
        self.has_quorum = true;
        self.term += 1;
        self.fence = Fence::default();
    }

    /// The clock resumes from the last command, and the waits begin again.
    fn restart_mdms(&mut self) {
        self.elect();
        self.log_time = self.committed;
        self.waits.iter_mut().for_each(|wait| wait.since = self.now);
    }

    /// The MDMs return from an older backup. Once half of the servers have joined them, the others must stop, because
    /// the recovery may end without those.
    fn restore(&mut self) {
        let joins = |number: &&usize| self.servers[**number].is_on && self.servers[**number].reaches_leader;
        if self.terms.len() > 1 || 2 * self.members.iter().filter(joins).count() < self.members.len() {
            return;
        }
        self.generation = ClusterGeneration(self.generation.0 + 1);
        self.committed = 0;
        self.revision = 0;
        self.terms = Vec::new();
        self.waits = Vec::new();
        let tokens = self.tokens.len();
        self.restart_mdms();
        self.run(REVOKED_WITHIN_MS / STEP_MS);
        self.fenced = tokens;
    }

    fn disturb(&mut self, dice: &mut StdRng) {
        let number = dice.random_range(0..SERVERS);
        match dice.random_range(0..20) {
            0..4 if self.has_quorum => self.begin_fence(),
            4 if self.has_quorum => self.has_quorum = false,
            0..6 if dice.random_bool(0.5) => self.restart_mdms(),
            0..6 => self.elect(),
            6..9 => {
                let cut_off = dice.random_range(0.0..1.0);
                let is_split = dice.random_bool(0.5);
                for server in &mut self.servers {
                    server.reaches_leader = !dice.random_bool(cut_off);
                    server.side = u8::from(is_split && server.reaches_leader);
                }
            }
            9..12 => self.servers[number].reaches_leader ^= true,
            12 => self.servers[number].side ^= 1,
            13 => {
                self.servers[number].is_on = false;
                if self.has_quorum && dice.random_bool(0.5) {
                    self.fence.record(id(number), None, LogTime(self.log_time), at(self.now));
                }
            }
            // A server starts only with a leader, which it may lose at once.
            14 | 15 if self.has_quorum => {
                self.servers[number] =
                    Server { side: self.servers[number].side, ..Server::start(number, self.generation) };
                self.heartbeat(number);
                self.servers[number].reaches_leader = dice.random_bool(0.5);
            }
            16 if self.has_quorum => {
                for number in (0..dice.random_range(1..4)).map(|more| (number + more) % SERVERS) {
                    if !self.members.insert(number) && self.members.len() > 1 {
                        self.members.remove(&number);
                    }
                }
            }
            17 if self.has_quorum => self.length = Duration::from_secs([0, 60, 900][dice.random_range(0..3)]),
            18 => self.delay_ms = [0, 0, 2_000, 20_000][dice.random_range(0..4)],
            19 if dice.random_bool(0.3) => self.restore(),
            _ => {}
        }
    }

    fn accepts_fenced_token(&self) -> bool {
        let accepts = |server: &Server| self.tokens[..self.fenced].iter().any(|it| server.accepts(*it, at(self.now)));
        self.servers.iter().any(accepts)
    }

    /// Runs for this long, and returns whether these servers accepted the token throughout.
    fn serves(&mut self, token: (ClusterGeneration, LogTime), servers: &[usize], seconds: u64) -> bool {
        (0..seconds).all(|_| {
            self.step();
            servers.iter().all(|server| self.servers[*server].accepts(token, at(self.now)))
        })
    }

    fn seconds_to_fence(&mut self) -> u64 {
        self.begin_fence();
        let since = self.now;
        while !self.waits.is_empty() {
            self.step();
        }
        assert!(!self.accepts_fenced_token());
        (self.now - since) / 1_000
    }
}

fn is_violated(seed: u64, bug: Option<Bug>) -> bool {
    let mut dice = StdRng::seed_from_u64(seed);
    let mut world = World::new(dice.random_range(1..=6), [60, 900][dice.random_range(0..2)], bug);
    let rate = [0.03, 0.1, 0.3][dice.random_range(0..3)];
    (0..600).any(|_| {
        if dice.random_bool(rate) {
            world.disturb(&mut dice);
        }
        world.step();
        world.accepts_fenced_token()
    })
}

#[test]
fn no_server_accepts_a_fenced_token() {
    let seed = pflex_proto::test_seed::seed_from_env().unwrap_or(41_u64);
    println!("PFLEX_SEED={seed}");
    assert_eq!((seed..seed + 500).find(|seed| is_violated(*seed, None)), None);
}

#[test]
fn each_part_of_the_rule_is_needed() {
    use Bug::*;
    for bug in [
        HalfAttests,
        LeaseCountsFromTheAnswer,
        LeaderSkipsTheLease,
        RestartForgets,
        FormerTermsIgnored,
        NewerTermsCount,
        NewTermsRevive,
        OtherGenerationCounts,
        GraceNeverEnds,
        StartingServerCountsAsOff,
    ] {
        let seed = (0..5_000).find(|seed| is_violated(*seed, Some(bug)) && !is_violated(*seed, None));
        println!("{bug:?}: seed {seed:?}");
        assert!(seed.is_some(), "{bug:?} is not noticed");
    }
}

#[test]
fn under_every_partition_a_fence_waits_longer_only_without_half_of_the_servers() {
    for (members, cut_off) in (1..=5).flat_map(|members| (0..1_u32 << members).map(move |set| (members, set))) {
        for is_split in [false, true] {
            let mut world = World::new(members, 100, None);
            for (number, server) in world.servers.iter_mut().enumerate() {
                server.reaches_leader = cut_off >> number & 1 == 0;
                server.side = u8::from(is_split && server.reaches_leader);
            }
            let expected = if 2 * cut_off.count_ones() as usize <= members { 70..=70 } else { 170..=173 };
            let seconds = world.seconds_to_fence();
            assert!(expected.contains(&seconds), "{seconds} s without {cut_off:b} of {members} servers");
        }
    }
}

#[test]
fn the_word_that_servers_are_off_ends_the_longer_wait() {
    let mut world = World::new(3, 900, None);
    world.servers[0].is_on = false;
    world.servers[1].is_on = false;
    world.run(5);
    let obstacle = world.fence.obstacle(&world.terms, LogTime(world.log_time), at(world.now)).unwrap();
    assert_eq!((obstacle.unheard, obstacle.left.as_secs()), (vec![id(0), id(1)], 970));
    world.fence.record(id(0), None, LogTime(world.log_time), at(world.now));
    assert_eq!(world.seconds_to_fence(), 70);
}

#[test]
fn a_token_lasts_through_an_outage_a_failure_and_the_return_of_the_quorum() {
    let mut world = World::new(3, 900, None);
    let token = *world.tokens.last().unwrap();
    world.has_quorum = false;
    assert!(world.serves(token, &[0, 1, 2], 300));
    world.servers[0].is_on = false;
    assert!(world.serves(token, &[1, 2], 300));
    // A quorum that fails again before the clients have renewed costs nothing.
    for _ in 0..3 {
        world.restart_mdms();
        assert!(world.serves(token, &[1, 2], 5));
        world.has_quorum = false;
        assert!(world.serves(token, &[1, 2], 60));
    }
    world.elect();
    assert!(world.serves(token, &[1, 2], 25));
    world.run(10);
    assert!(!world.serves(token, &[1], 1), "with a quorum, tokens expire again");
    assert_eq!(world.servers[1].attester.peers_to_ask(LogTime(world.log_time)), None);
}

#[test]
fn the_grace_pauses_without_a_majority_and_ends_after_its_length() {
    let mut world = World::new(3, 300, None);
    let token = *world.tokens.last().unwrap();
    let outage = |world: &mut World| {
        let outage = world.servers[0].attester.outage(LogTime(world.log_time), at(world.now))?;
        Some((outage.age.as_secs(), outage.left.as_secs(), outage.is_attested))
    };
    assert_eq!(outage(&mut world), None);
    world.has_quorum = false;
    world.servers[0].side = 1;
    assert!(world.serves(token, &[1, 2], 100) && !world.serves(token, &[0], 1));
    assert_eq!(outage(&mut world), Some((101, 239, false)));
    world.servers[0].side = 0;
    assert!(world.serves(token, &[0, 1, 2], 198));
    assert_eq!(outage(&mut world), Some((299, 41, true)));
    world.run(61);
    assert!((0..3).all(|server| !world.serves(token, &[server], 1)));
}
