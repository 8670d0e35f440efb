//! Scripted tests of one replica, for exact replies and for cases that the simulator reaches only by chance.

use pflex_proto::ids::{
    ChunkId, DeviceId, Epoch, Incarnation, Member, OperationId, PgId, SdcId, SdsId, Sequence, Version, VolatilityId,
    VolumeId,
};

use super::{
    limits::{MAX_IN_FLIGHT, SECONDARY_TIMEOUT},
    *,
};

mod busy_peers;
mod damage;
mod erasure;
mod grants;
mod invariants;
mod large_resync;
mod leases;
mod min_in_sync;
mod proposal_backoff;
mod reconciliation;
mod repair;
mod resolution;
mod snapshot_layers;

type Out = Vec<Effect<u64>>;

fn member(n: u32) -> Member {
    Member { device: DeviceId(n), sds: SdsId(n), incarnation: Incarnation(1) }
}

fn chunk(n: u64) -> ChunkId {
    ChunkId { index: pflex_proto::ids::ChunkIndex(n), ..ChunkId::default() }
}

const BLOCK: Extent = Extent { offset: 0, length: 4096 };

/// Test harness for the replica on device 1, by default the primary of epoch 1.
struct Harness {
    pg: Pg<u64>,
    leases: Leases,
    now: Time,
    ticket: EffectTicket,
    /// The test harness lets a resync copy each chunk at once, without throttling.
    permits: bool,
}

impl Harness {
    /// Returns a test harness whose replica is a serving primary with these in-sync secondaries.
    fn primary(secondaries: &[u32]) -> Self {
        let leases = Leases::new(member(1), Time(0));
        let pg = Pg::new(PgId::default(), member(1), Recovered::default(), &leases);
        let mut harness = Self { pg, leases, now: Time(1), ticket: EffectTicket(0), permits: true };
        for secondary in secondaries {
            harness.handle(Event::PeerConnected(member(*secondary)));
        }
        let in_sync: Vec<Member> = std::iter::once(&1).chain(secondaries).map(|n| member(*n)).collect();
        let mut out = harness.handle(Event::Config { config: config(1, in_sync), joiners: Vec::new() });
        while !harness.pg.is_serving() {
            out = out.into_iter().flat_map(|effect| harness.simulate_empty_peers(effect)).collect();
        }
        harness
    }

    /// Returns a test harness whose replica is a secondary, already reconciled with its primary, device 2.
    fn secondary() -> Self {
        let leases = Leases::new(member(1), Time(0));
        let pg: Pg<u64> = Pg::new(PgId::default(), member(1), Recovered::default(), &leases);
        let mut harness = Self { pg, leases, now: Time(1), ticket: EffectTicket(0), permits: true };
        harness.handle(Event::PeerConnected(member(2)));
        let config = CoreConfig { primary: Some(DeviceId(2)), ..config(1, vec![member(1), member(2)]) };
        harness.handle(Event::Config { config, joiners: Vec::new() });
        let round = Round(1);
        harness.receive(member(2), Body::Collect { round });
        harness.receive(member(2), Body::Open { round, last: Sequence(0), operations: OperationSnapshot::default() });
        harness
    }

    fn handle(&mut self, event: Event<u64>) -> Out {
        let mut out = Out::new();
        self.pg.handle(self.now, &self.leases, event, &mut out);
        while self.permits && self.pg.resync_demand().wants_permit {
            self.pg.handle(self.now, &self.leases, Event::SyncPermit, &mut out);
        }
        for effect in &out {
            if let Effect::Apply { ticket, .. } = effect {
                self.ticket = *ticket;
            }
        }
        out
    }

    /// Simulates empty peers and an empty store during reconciliation.
    fn simulate_empty_peers(&mut self, effect: Effect<u64>) -> Out {
        match effect {
            Effect::ListVersions { round, .. } => {
                self.handle(Event::Listed { round, page: VersionPage::whole(Vec::new()) })
            }
            Effect::Send(Message { to, body: Body::Collect { round }, .. }) => {
                let highest = Sequence(0);
                let watermark = Sequence(0);
                self.receive(to, Body::VersionList { round, highest, watermark, entries: Vec::new(), more: false })
            }
            Effect::Send(Message { to, body: Body::Open { round, .. }, .. }) => {
                self.receive(to, Body::Opened { round })
            }
            _ => Out::new(),
        }
    }

    fn receive(&mut self, from: Member, body: Body<u64>) -> Out {
        self.handle(Event::Message(Message { from, to: member(1), pg: PgId::default(), epoch: Epoch(1), body }))
    }

    fn write(&mut self, operation: u64, change: impl FnOnce(&mut ClientWrite<u64>)) -> Out {
        let mut write = ClientWrite {
            request: RequestId(operation),
            epoch: Epoch(1),
            client: ClientKey { sdc: SdcId(1), volume: VolumeId(1) },
            operation: OperationId(operation),
            low_water: OperationId(0),
            chunk: chunk(0),
            head: Head::default(),
            extent: BLOCK,
            kind: WriteKind::Data(operation),
            merge: false,
            creates_chunk: false,
            spare: false,
            fua: false,
            trace: None,
        };
        change(&mut write);
        self.handle(Event::Write(write))
    }

    fn all_durable(&mut self) -> Out {
        self.handle(Event::Durable { through: self.ticket })
    }
}

/// Returns a test resync payload for a chunk without snapshot layers in which only the first block differs.
fn delta(data: u64) -> ChunkDelta<u64> {
    let version = Some(Version { epoch: Epoch(1), sequence: Sequence(1) });
    let run = BlockRun { layer: Default::default(), first_block: 0, blocks: 1, content: RunContent::Data(data) };
    ChunkDelta { version, tree: None, runs: vec![run], more: false }
}

fn config(epoch: u64, in_sync: Vec<Member>) -> CoreConfig {
    let pg = PgId::default();
    let epoch = Epoch(epoch);
    let primary = Some(DeviceId(1));
    let writeback = false;
    let forced = false;
    let needs_activation = false;
    CoreConfig {
        pg,
        epoch,
        primary,
        in_sync,
        min_in_sync: 1,
        volatility: VolatilityId(9),
        writeback,
        forced,
        needs_activation,
        coding: None,
    }
}

fn applied(out: &Out) -> Vec<(u64, Extent)> {
    let writes = out.iter().filter_map(|effect| match effect {
        Effect::Apply { write, .. } => Some((write.operation.0, write.extent)),
        _ => None,
    });
    writes.collect()
}

fn answers(out: &Out) -> Vec<(u64, Outcome<u64>)> {
    let replies = out.iter().filter_map(|effect| match effect {
        Effect::Reply { request, outcome } => Some((request.0, outcome.clone())),
        _ => None,
    });
    replies.collect()
}

fn written(sequence: u64) -> Outcome<u64> {
    let version = Version { epoch: Epoch(1), sequence: Sequence(sequence) };
    Outcome::Written { volatility: VolatilityId(9), version }
}

/// The only page of a joiner that has no chunks.
fn empty_list(round: Round) -> Body<u64> {
    Body::VersionPage { round, watermark: Sequence(0), range: ChunkRange::ALL, entries: Vec::new() }
}

#[test]
fn a_write_is_acknowledged_when_durable_on_both_replicas() {
    let mut harness = Harness::primary(&[2]);
    let out = harness.write(7, |_| {});
    let Some(Body::Write { round, .. }) = out.iter().find_map(|effect| match effect {
        Effect::Send(message) => Some(message.body.clone()),
        _ => None,
    }) else {
        panic!("expected a write to the secondary: {out:?}")
    };
    assert!(answers(&harness.all_durable()).is_empty());
    let out = harness.receive(member(2), Body::WriteAck { round, through: Sequence(1) });
    assert_eq!(answers(&out), [(7, written(1))]);
}

#[test]
fn a_resend_gets_the_first_outcome_and_is_not_ordered_again() {
    let mut harness = Harness::primary(&[]);
    assert_eq!(applied(&harness.write(7, |_| {})).len(), 1);
    assert_eq!(harness.write(7, |write| write.request = RequestId(70)), [], "the resend waits with the original");
    assert_eq!(answers(&harness.all_durable()), [(7, written(1)), (70, written(1))]);
    assert_eq!(answers(&harness.write(7, |write| write.request = RequestId(71))), [(71, written(1))]);
    harness.write(9, |write| write.low_water = OperationId(8));
    let late = harness.write(7, |write| write.request = RequestId(72));
    assert_eq!(answers(&late), [(72, Outcome::Refused(PgRejection::OldOperation))]);
}

#[test]
fn nothing_is_ordered_on_a_chunk_whose_edges_are_being_merged() {
    let mut harness = Harness::primary(&[]);
    let part = Extent { offset: 100, length: 10 };
    let out = harness.write(1, |write| (write.extent, write.merge) = (part, true));
    assert!(matches!(out.as_slice(), [Effect::Merge { request: RequestId(1), extent, .. }] if *extent == part));
    assert_eq!(harness.write(2, |_| {}), [], "waits for the merge");
    assert_eq!(applied(&harness.write(3, |write| write.chunk = chunk(1))).len(), 1, "another chunk does not wait");
    let out = harness.handle(Event::Merged { request: RequestId(1), merged: Some((BLOCK, 1)) });
    assert_eq!(applied(&out), [(1, BLOCK), (2, BLOCK)]);
}

#[test]
fn a_write_without_space_is_rejected_before_it_is_ordered() {
    let mut harness = Harness::primary(&[2]);
    let out = harness.write(1, |write| write.creates_chunk = true);
    assert!(applied(&out).is_empty());
    let [Effect::Send(Message { body: Body::Reserve { round, chunk, .. }, .. })] = out.as_slice() else {
        panic!("expected a request to the secondary: {out:?}")
    };
    let refused = Body::Reserved { round: *round, chunk: *chunk, granted: false };
    let granted = Body::Reserved { round: *round, chunk: *chunk, granted: true };
    let full = Outcome::Refused(PgRejection::NoSpace { device: DeviceId(2) });
    assert_eq!(answers(&harness.receive(member(2), refused)), [(1, full)]);
    harness.write(1, |write| write.creates_chunk = true);
    assert_eq!(applied(&harness.receive(member(2), granted)), [(1, BLOCK)]);
}

#[test]
fn a_write_after_zeroing_reserves_space_again() {
    let mut harness = Harness::primary(&[2]);
    let part = Extent { offset: 100, length: 10 };
    harness.write(1, |write| (write.extent, write.merge) = (part, true));
    // The chunk exists when these writes arrive, so neither reserves space; the zeroing may then free it.
    harness.write(2, |write| (write.extent, write.kind) = (Extent::CHUNK, WriteKind::Zeroes));
    harness.write(3, |_| {});
    harness.write(4, |_| {});
    let out = harness.handle(Event::Merged { request: RequestId(1), merged: Some((BLOCK, 1)) });
    assert_eq!(applied(&out), [(1, BLOCK), (2, Extent::CHUNK)]);
    let request = |effect: &Effect<u64>| match effect {
        Effect::Send(Message { body: Body::Reserve { round, chunk, .. }, .. }) => Some((*round, *chunk)),
        _ => None,
    };
    let Some((round, chunk)) = out.iter().find_map(request) else {
        panic!("the write was ordered without a reservation (S4): {out:?}")
    };
    let out = harness.receive(member(2), Body::Reserved { round, chunk, granted: true });
    assert_eq!(applied(&out), [(3, BLOCK), (4, BLOCK)]);
    assert_eq!(out.iter().find_map(request), None, "one reservation request");
}

const NO_FINDINGS: ScrubFindings = ScrubFindings {
    bad_on_primary: 0,
    bad_on_secondaries: 0,
    differing: 0,
    differing_blocks: pflex_erasure::BlockBitmap::EMPTY,
    is_compared: true,
};

/// Describes a stack whose layer 0 begins with blocks that are filled with these bytes.
fn digests(tree: Option<&std::sync::Arc<pflex_proto::layer_tree::Tree>>, fills: &[u8]) -> Digests {
    let block = |(n, fill): (u16, &u8)| (LayerBlock::in_base_layer(n), BlockState::Data(Digest::of(&[*fill; 4096])));
    Digests { blocks: (0..).zip(fills).map(block).collect(), ..Digests::empty(tree.cloned()) }
}

#[test]
fn replies_to_an_earlier_scrub_are_ignored() {
    let mut harness = Harness::primary(&[2]);
    let healthy = |sequence, sum| VerifiedChunk {
        version: Some(Version { epoch: Epoch(1), sequence: Sequence(sequence) }),
        digests: digests(None, &[sum]),
        bad: Vec::new(),
    };
    let requests = |out: &Out| {
        let own = out.iter().find_map(|effect| match effect {
            Effect::Verify { round, .. } => Some(*round),
            _ => None,
        });
        let secondary = out.iter().find_map(|effect| match effect {
            Effect::Send(Message { body: Body::Verify { round, scrub, .. }, .. }) => Some((*round, *scrub)),
            _ => None,
        });
        (own.expect("the primary verifies its own replica"), secondary.expect("the secondary is asked to verify"))
    };
    let outcome = |out: &Out| {
        out.iter().find_map(|effect| match effect {
            Effect::Scrubbed { outcome, .. } => Some(*outcome),
            _ => None,
        })
    };
    let (own, (round, first)) =
        requests(&harness.handle(Event::Scrub { chunk: chunk(0), confirmed: false, keep: None }));
    harness.handle(Event::Verified { round: own, chunk: chunk(0), verified: healthy(1, 7) });
    harness.now = harness.now.plus(limits::SCRUB_TIMEOUT * 2);
    assert_eq!(outcome(&harness.handle(Event::Tick { jitter: 0 })), Some(ScrubOutcome::Interrupted));
    let (own, (round_again, second)) =
        requests(&harness.handle(Event::Scrub { chunk: chunk(0), confirmed: true, keep: None }));
    assert!(round == round_again && first != second);
    let answer = |scrub, verified| Body::Verified { round, scrub, chunk: chunk(0), verified };
    // Deliver the secondary's late reply to the earlier scrub first, then its reply to the current one.
    harness.receive(member(2), answer(first, healthy(1, 7)));
    let out = harness.handle(Event::Verified { round: own, chunk: chunk(0), verified: healthy(2, 8) });
    assert_eq!(outcome(&out), None, "the secondary has not answered yet");
    let out = harness.receive(member(2), answer(second, healthy(2, 8)));
    assert_eq!(outcome(&out), Some(ScrubOutcome::Checked(NO_FINDINGS)));
}

#[test]
fn the_window_is_bounded() {
    let mut harness = Harness::primary(&[]);
    for operation in 0..MAX_IN_FLIGHT as u64 {
        assert_eq!(applied(&harness.write(operation, |_| {})).len(), 1);
    }
    assert_eq!(answers(&harness.write(1000, |_| {})), [(1000, Outcome::Refused(PgRejection::Busy))]);
    assert_eq!(answers(&harness.all_durable()).len(), MAX_IN_FLIGHT);
    assert_eq!(applied(&harness.write(1000, |_| {})).len(), 1);
}

#[test]
fn an_unresponsive_secondary_is_removed_and_writes_complete_in_the_next_epoch() {
    let mut harness = Harness::primary(&[2]);
    harness.write(1, |_| {});
    harness.all_durable();
    harness.now = harness.now.plus(SECONDARY_TIMEOUT * 2);
    let out = harness.handle(Event::Tick { jitter: 0 });
    let reason = ProposalReason::SecondaryTimedOut(member(2));
    let expected = Proposal { pg: PgId::default(), expected_epoch: Epoch(1), in_sync: vec![member(1)], reason };
    assert!(out.contains(&Effect::Propose(expected)), "{out:?}");
    let mut out = harness.handle(Event::Config { config: config(2, vec![member(1)]), joiners: Vec::new() });
    out = out.into_iter().flat_map(|effect| harness.simulate_empty_peers(effect)).collect();
    assert_eq!(answers(&out), [(1, written(1))], "the write keeps its original version");
}

#[test]
fn a_primary_that_cannot_apply_a_write_serves_no_more() {
    let mut harness = Harness::primary(&[2]);
    harness.write(1, |_| {});
    let out = harness.handle(Event::StoreFailed { ticket: harness.ticket, no_space: false });
    let unknown = Outcome::Refused(PgRejection::OutcomeUnknown { epoch: Epoch(1) });
    assert_eq!(answers(&out), [(1, unknown)]);
    let reason = ProposalReason::PrimaryCannotApply(member(1));
    let expected = Proposal { pg: PgId::default(), expected_epoch: Epoch(1), in_sync: vec![member(2)], reason };
    assert!(out.contains(&Effect::Propose(expected)), "{out:?}");
    assert_eq!(answers(&harness.write(2, |_| {})), [(2, Outcome::Refused(PgRejection::ReplicaFailed))]);
}

#[test]
fn a_sequence_that_came_with_a_fix_is_not_used_again() {
    let leases = Leases::new(member(1), Time(0));
    let mut pg: Pg<u64> = Pg::new(PgId::default(), member(1), Recovered::default(), &leases);
    let mut out = Out::new();
    let other = CoreConfig { primary: Some(DeviceId(2)), ..config(3, vec![member(1), member(2)]) };
    pg.handle(Time(1), &leases, Event::Config { config: other, joiners: Vec::new() }, &mut out);
    let round = Round(1);
    let image = ChunkDelta { version: Some(Version { epoch: Epoch(2), sequence: Sequence(27) }), ..delta(5) };
    let fix = Body::Fix { round, chunk: chunk(0), delta: image, operations: Vec::new() };
    for body in [Body::Collect { round }, fix] {
        let message = Message { from: member(2), to: member(1), pg: PgId::default(), epoch: Epoch(3), body };
        pg.handle(Time(1), &leases, Event::Message(message), &mut out);
    }
    assert!(out.iter().any(|effect| matches!(effect, Effect::FixChunk { .. })), "{out:?}");
    assert_eq!(pg.status().last, Sequence(27), "the primary may die before it opens the epoch");
}

#[test]
fn another_incarnation_of_this_device_is_a_different_member() {
    let leases = Leases::new(member(1), Time(0));
    let own = Member { incarnation: Incarnation(2), ..member(1) };
    let mut pg: Pg<u64> = Pg::new(PgId::default(), own, Recovered::default(), &leases);
    let mut out = Out::new();
    let old = Event::Config { config: config(5, vec![member(1)]), joiners: Vec::new() };
    pg.handle(Time(u64::MAX), &leases, old, &mut out);
    assert_eq!(pg.status().role, RoleName::Outside);
    assert_eq!(out, []);
}

/// Returns the messages that the replica under test sent to its peer, device 2.
fn sent_messages(out: &Out) -> Vec<Body<u64>> {
    let sent = out.iter().filter_map(|effect| match effect {
        Effect::Send(message) if message.to == member(2) => Some(message.body.clone()),
        _ => None,
    });
    sent.collect()
}

impl Harness {
    /// Returns a sole primary that is resyncing chunks 0 and 1 to device 2, the attempt's id, and the first requests.
    fn with_a_joiner() -> (Self, Round, Out) {
        let mut harness = Self::primary(&[]);
        harness.handle(Event::PeerConnected(member(2)));
        let out = harness.handle(Event::Config { config: config(1, vec![member(1)]), joiners: vec![member(2)] });
        let [Body::JoinStart { round }] = sent_messages(&out)[..] else {
            panic!("expected the resync to start: {out:?}")
        };
        let out = harness.receive(member(2), empty_list(round));
        let [Effect::ListVersions { round: own, .. }] = out[..] else {
            panic!("expected the primary's own listing: {out:?}")
        };
        let version = Some(Version { epoch: Epoch(1), sequence: Sequence(1) });
        let entries = [0, 1].map(|n| ChunkEntry { chunk: chunk(n), version }).to_vec();
        let out = harness.handle(Event::Listed { round: own, page: VersionPage::whole(entries) });
        (harness, round, out)
    }

    /// Delivers chunk `n`'s digests and completes the delta read; `None` makes the read fail.
    fn read(&mut self, round: Round, n: u64, data: Option<u64>) -> Out {
        let chunk = chunk(n);
        let out = self.receive(member(2), Body::Digests { round, chunk, digests: Digests::default() });
        assert!(matches!(out[..], [Effect::ReadDelta { .. }]), "{out:?}");
        self.handle(Event::DeltaRead { round, chunk, delta: data.map(delta), next: None })
    }

    fn after_ms(&mut self, ms: u64) -> Vec<Body<u64>> {
        self.now = self.now.plus(std::time::Duration::from_millis(ms));
        sent_messages(&self.handle(Event::Tick { jitter: 0 }))
    }
}

#[test]
fn an_unreadable_chunk_blocks_no_other_and_is_retried_with_backoff() {
    let (mut harness, round, out) = Harness::with_a_joiner();
    let request = |n| Body::DigestsRequest { round, chunk: chunk(n), tree: None, layers: LayerSelection::ALL };
    assert_eq!(sent_messages(&out), [request(0), request(1)]);
    harness.read(round, 0, None);
    assert_eq!(harness.pg.status().stall, Some(ResyncStall::Unreadable { chunk: chunk(0) }));
    assert!(
        matches!(sent_messages(&harness.read(round, 1, Some(5)))[..], [Body::SyncChunk { .. }]),
        "the other chunk is copied"
    );
    let out = harness.receive(member(2), Body::ChunkSynced { round, chunk: chunk(1) });
    assert_eq!(sent_messages(&out), [], "the joiner is not ready while a chunk is missing");
    assert_eq!(harness.pg.status().joining, Some((member(2), Some(1))));
    // Writes continue during the resync, and are forwarded only for chunks that are already copied.
    assert_eq!(sent_messages(&harness.write(1, |_| {})), []);
    assert!(matches!(sent_messages(&harness.write(2, |write| write.chunk = chunk(1)))[..], [Body::Write { .. }]));
    let through = harness.pg.status().last;
    harness.receive(member(2), Body::WriteAck { round, through });
    harness.all_durable();
    for seconds in [1, 2, 4] {
        assert_eq!(harness.after_ms(seconds * 1000 - 1), []);
        assert_eq!(harness.after_ms(1), [request(0)], "after {seconds} s");
        harness.read(round, 0, None);
    }
    assert_eq!(harness.after_ms(8_000), [request(0)]);
    harness.read(round, 0, Some(7));
    let out = harness.receive(member(2), Body::ChunkSynced { round, chunk: chunk(0) });
    assert!(matches!(sent_messages(&out)[..], [Body::JoinEnd { .. }]), "all chunks are copied: {out:?}");
    assert_eq!(harness.pg.status().stall, None);
}

#[test]
fn a_chunk_is_copied_when_it_is_permitted_and_writes_to_it_do_not_wait_for_that() {
    let (mut harness, round, _) = Harness::with_a_joiner();
    harness.permits = false;
    harness.read(round, 0, None);
    harness.read(round, 1, None);
    assert_eq!(harness.pg.resync_demand(), ResyncDemand::default(), "nothing to copy until the retry");
    assert_eq!(harness.after_ms(1000), []);
    assert_eq!(harness.pg.resync_demand(), ResyncDemand { syncing: 0, wants_permit: true, in_sync: 1 });
    assert_eq!(applied(&harness.write(1, |_| {})).len(), 1, "ordered at once, and not sent to the joiner");
    let out = harness.handle(Event::SyncPermit);
    assert_eq!(
        sent_messages(&out),
        [Body::DigestsRequest { round, chunk: chunk(0), tree: None, layers: LayerSelection::ALL }]
    );
    assert_eq!(harness.pg.resync_demand(), ResyncDemand { syncing: 1, wants_permit: true, in_sync: 1 });
    assert_eq!(applied(&harness.write(2, |_| {})), [], "the write waits while its chunk is copied");
    let out = harness.receive(member(2), Body::Gap { round, after: Sequence(0) });
    assert_eq!(applied(&out).len(), 1, "the write continues when the copy is deferred: {out:?}");
    assert_eq!(harness.pg.resync_demand(), ResyncDemand::default());
}

#[test]
fn a_joiner_without_space_gets_what_fits_and_the_rest_when_there_is_space() {
    let (mut harness, round, _) = Harness::with_a_joiner();
    harness.read(round, 0, Some(5));
    harness.read(round, 1, Some(5));
    for n in [0, 1] {
        assert_eq!(sent_messages(&harness.receive(member(2), Body::ChunkRefused { round, chunk: chunk(n) })), []);
    }
    assert_eq!(harness.pg.status().stall, Some(ResyncStall::NoSpace { device: DeviceId(2) }));
    assert_eq!(harness.after_ms(999), []);
    assert_eq!(harness.after_ms(1).len(), 2);
    for n in [0, 1] {
        harness.read(round, n, Some(5));
        harness.receive(member(2), Body::ChunkSynced { round, chunk: chunk(n) });
    }
    assert_eq!(harness.pg.status().joining, Some((member(2), Some(0))));
    assert_eq!(harness.pg.status().stall, None);
}

#[test]
fn a_joiner_that_cannot_apply_writes_is_retried_with_backoff() {
    let (mut harness, ..) = Harness::with_a_joiner();
    for seconds in [1, 2, 4, 8, 16, 32, 60, 60] {
        harness.receive(member(2), Body::NoSpace);
        assert_eq!(harness.pg.status().stall, Some(ResyncStall::NoSpace { device: DeviceId(2) }));
        assert_eq!(harness.after_ms(seconds * 1000 - 1), []);
        assert!(matches!(harness.after_ms(1)[..], [Body::JoinStart { .. }]), "after {seconds} s");
    }
}

#[test]
fn a_full_joiner_says_so_before_it_changes_anything() {
    let leases = Leases::new(member(1), Time(0));
    let pg: Pg<u64> = Pg::new(PgId::default(), member(1), Recovered::default(), &leases);
    let mut harness = Harness { pg, leases, now: Time(1), ticket: EffectTicket(0), permits: true };
    harness.handle(Event::PeerConnected(member(2)));
    let config = CoreConfig { primary: Some(DeviceId(2)), ..config(1, vec![member(2)]) };
    harness.handle(Event::Config { config, joiners: vec![member(1)] });
    let round = Round(1);
    harness.receive(member(2), Body::JoinStart { round });
    let image = ChunkDelta { version: Some(Version { epoch: Epoch(1), sequence: Sequence(3) }), ..delta(5) };
    let sync = Body::SyncChunk { round, chunk: chunk(0), delta: image };
    assert_eq!(harness.receive(member(2), sync.clone()), [Effect::Reserve { chunk: chunk(0), spare: true }]);
    let out = harness.handle(Event::Reserved { chunk: chunk(0), granted: false });
    assert_eq!(sent_messages(&out), [Body::ChunkRefused { round, chunk: chunk(0) }]);
    assert_eq!(out.len(), 1, "{out:?}");
    harness.receive(member(2), sync);
    let out = harness.handle(Event::Reserved { chunk: chunk(0), granted: true });
    assert!(matches!(out[..], [Effect::MarkUnsynced { .. }]), "{out:?}");
    let again = harness.receive(member(2), Body::JoinStart { round: Round(2) });
    assert!(again.contains(&Effect::ReleaseReservations), "an ended attempt keeps no reservation: {again:?}");
}

#[test]
fn unused_reservations_are_released_once_all_replicas_have_replied() {
    let mut harness = Harness::primary(&[2, 3]);
    let reserve = |out: &Out| {
        let round = |effect: &Effect<u64>| match effect {
            Effect::Send(Message { to, body: Body::Reserve { round, .. }, .. }) => Some((*to, *round)),
            _ => None,
        };
        out.iter().filter_map(round).collect::<Vec<_>>()
    };
    let requests = reserve(&harness.write(1, |write| write.creates_chunk = true));
    let [(two, in_two), (three, in_three)] = requests[..] else {
        panic!("expected a request to each secondary: {requests:?}")
    };
    let answer = |round, granted| Body::Reserved { round, chunk: chunk(0), granted };
    assert_eq!(answers(&harness.receive(two, answer(in_two, false))).len(), 1, "refused");
    let released = |out: &Out| {
        out.iter().filter(|effect| matches!(effect, Effect::Send(Message { body: Body::Unreserve { .. }, .. }))).count()
    };
    assert_eq!(released(&harness.handle(Event::Tick { jitter: 0 })), 0, "the other reply is in flight");
    harness.receive(three, answer(in_three, true));
    assert_eq!(released(&harness.handle(Event::Tick { jitter: 0 })), 2);
    assert_eq!(released(&harness.handle(Event::Tick { jitter: 0 })), 0, "once");
    // A write that the primary has ordered consumes the space reserved for its new chunk.
    harness.write(2, |write| write.creates_chunk = true);
    harness.receive(two, answer(in_two, true));
    assert_eq!(applied(&harness.receive(three, answer(in_three, true))), [(2, BLOCK)]);
    assert_eq!(released(&harness.handle(Event::Tick { jitter: 0 })), 0);
}

#[test]
fn a_secondary_releases_unneeded_reservations() {
    let mut secondary = Harness::secondary();
    let round = Round(1);
    assert_eq!(
        secondary.receive(member(2), Body::Reserve { round, chunk: chunk(0), spare: true }),
        [Effect::Reserve { chunk: chunk(0), spare: true }]
    );
    let out = secondary.receive(member(2), Body::Unreserve { round, chunk: chunk(0) });
    assert_eq!(out, [Effect::Unreserve { chunk: chunk(0) }]);
    assert_eq!(
        secondary.receive(member(2), Body::Unreserve { round: Round(0), chunk: chunk(0) }),
        [],
        "the message is from an earlier round"
    );
}
