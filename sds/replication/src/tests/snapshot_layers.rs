//! Tests of replicating chunks with snapshot layers: space reservations, locking and merging (layer rules L8 to L11,
//! L14).

use std::sync::Arc;

use pflex_proto::ids::{LayerId, VtreeId};
use pflex_proto::layer_tree::Tree;

use super::*;

/// Returns the layer tree and the writable layer of a volume with one snapshot.
fn volume() -> (Arc<Tree>, Head) {
    let mut tree = Tree::new();
    let head = tree.add_layer(LayerId(0)).unwrap();
    let view = Arc::new(tree.view(head));
    (Arc::new(tree), Head::layered(head, view))
}

fn trees(tree: &Arc<Tree>) -> Event<u64> {
    Event::Trees(Arc::new([(VtreeId::default(), Arc::clone(tree))].into()))
}

/// Returns the block reservations requested from the local store and from other replicas.
fn reservation_requests(out: &Out) -> (Vec<ReservationId>, Vec<(Round, ReservationId)>) {
    let own = out.iter().filter_map(|effect| match effect {
        Effect::ReserveBlocks { reservation, .. } => Some(*reservation),
        _ => None,
    });
    let others = out.iter().filter_map(|effect| match effect {
        Effect::Send(Message { body: Body::ReserveBlocks { round, reservation, .. }, .. }) => {
            Some((*round, *reservation))
        }
        _ => None,
    });
    (own.collect(), others.collect())
}

#[test]
fn each_write_reserves_on_every_replica_and_waits_for_no_other_write() {
    let (_, head) = volume();
    let mut harness = Harness::primary(&[2]);
    let needs_space = |write: &mut ClientWrite<u64>| (write.head, write.creates_chunk) = (head.clone(), true);
    let first = reservation_requests(&harness.write(1, needs_space));
    let second = reservation_requests(&harness.write(2, needs_space));
    let ([one], [two]) = (&first.0[..], &second.0[..]) else { panic!("expected one local request per write") };
    let ([(_, first)], [(round, second)]) = (&first.1[..], &second.1[..]) else {
        panic!("expected a request to the secondary")
    };
    assert!(one == first && two == second && one != two);
    assert_eq!(
        applied(&harness.write(3, |write| write.head = head.clone())).len(),
        1,
        "allocated blocks need no reservation"
    );
    assert_eq!(harness.handle(Event::BlocksReserved { reservation: *two, granted: true }), []);
    let out = harness.receive(member(2), Body::BlocksReserved { round: *round, reservation: *two, granted: true });
    assert_eq!(applied(&out), [(2, BLOCK)]);
    let given_back = out.iter().position(|effect| matches!(effect, Effect::ReleaseBlocks { blocks: Some(1) }));
    let is_applied = out.iter().position(|effect| matches!(effect, Effect::Apply { .. }));
    assert!(given_back.is_some_and(|at| Some(at + 1) == is_applied), "the write carries its reservation: {out:?}");
    // The local store rejects the first write. The secondary's reservation is released on the next tick.
    let out = harness.handle(Event::BlocksReserved { reservation: *one, granted: false });
    assert_eq!(answers(&out), [(1, Outcome::Refused(PgRejection::NoSpace { device: DeviceId(1) }))]);
    let keeps = sent_messages(&harness.handle(Event::Tick { jitter: 0 }));
    assert!(matches!(&keeps[..], [Body::KeepBlocks { wanted, .. }] if !wanted.contains(one)), "{keeps:?}");
    assert_eq!(sent_messages(&harness.handle(Event::Tick { jitter: 0 })), [], "once");
}

#[test]
fn a_queued_write_always_requests_a_reservation() {
    let (_, head) = volume();
    let mut harness = Harness::primary(&[]);
    let part = Extent { offset: 100, length: 10 };
    harness.write(1, |write| (write.head, write.extent, write.merge) = (head.clone(), part, true));
    // The write's block exists on arrival, but zeroing ordered ahead of it could free the block.
    assert_eq!(harness.write(2, |write| write.head = head.clone()), []);
    let out = harness.handle(Event::Merged { request: RequestId(1), merged: Some((BLOCK, 1)) });
    assert_eq!(applied(&out), [(1, BLOCK)]);
    let [reservation] = reservation_requests(&out).0[..] else { panic!("{out:?}") };
    assert_eq!(applied(&harness.handle(Event::BlocksReserved { reservation, granted: true })), [(2, BLOCK)]);
}

#[test]
fn a_secondary_keeps_a_reservation_until_the_primary_releases_it() {
    let mut secondary = Harness::secondary();
    let round = Round(1);
    let reserve = |reservation| Body::ReserveBlocks {
        round,
        reservation: ReservationId::new(reservation),
        blocks: 3,
        spare: false,
    };
    for reservation in [1, 2, 3] {
        let out = secondary.receive(member(2), reserve(reservation));
        assert_eq!(
            out,
            [Effect::ReserveBlocks { reservation: ReservationId::new(reservation), blocks: 3, spare: false }]
        );
    }
    for reservation in [1, 2] {
        let out =
            secondary.handle(Event::BlocksReserved { reservation: ReservationId::new(reservation), granted: true });
        assert!(matches!(sent_messages(&out)[..], [Body::BlocksReserved { granted: true, .. }]));
    }
    let out = secondary.receive(member(2), reserve(1));
    assert!(
        matches!(sent_messages(&out)[..], [Body::BlocksReserved { granted: true, .. }]),
        "a duplicate request reserves nothing more"
    );
    assert_eq!(out.len(), 1);
    // The secondary releases space reservation 2 at once, and reservation 3 once its store has replied.
    let out = secondary.receive(member(2), Body::KeepBlocks { round, wanted: vec![ReservationId::new(1)] });
    assert_eq!(out, [Effect::ReleaseBlocks { blocks: Some(3) }]);
    let out = secondary.handle(Event::BlocksReserved { reservation: ReservationId::new(3), granted: true });
    assert_eq!(out, [Effect::ReleaseBlocks { blocks: Some(3) }]);
    let next = Event::Config { config: config(2, vec![member(2)]), joiners: Vec::new() };
    assert!(secondary.handle(next).contains(&Effect::ReleaseBlocks { blocks: None }), "the role has ended");
}

#[test]
fn replicas_never_differ_by_more_than_1_mib_of_a_chunk_stack() {
    let (_, head) = volume();
    let mut harness = Harness::primary(&[]);
    let blocks = |first: u32, count: u32| Extent { offset: first * 4096, length: count * 4096 };
    for (operation, extent) in [(1, blocks(0, 256)), (2, blocks(0, 100))] {
        assert_eq!(
            applied(&harness.write(operation, |write| write.extent = extent)).len(),
            1,
            "writes to one layer never wait"
        );
    }
    let out = harness.write(3, |write| (write.head, write.creates_chunk) = (head.clone(), true));
    let [reservation] = reservation_requests(&out).0[..] else { panic!("{out:?}") };
    assert_eq!(
        harness.handle(Event::BlocksReserved { reservation, granted: true }),
        [],
        "a write to a second layer waits and keeps its reservation"
    );
    assert_eq!(harness.write(4, |write| write.extent = blocks(0, 256)), [], "later writes queue behind it");
    assert_eq!(applied(&harness.write(5, |write| write.chunk = chunk(1))).len(), 1, "other chunk stacks do not wait");
    let out = harness.all_durable();
    assert_eq!(applied(&out), [(3, BLOCK)], "the other layer would now exceed the limit: {out:?}");
    assert_eq!(applied(&harness.all_durable()), [(4, blocks(0, 256))]);
}

impl Harness {
    /// Returns a sole primary that is resyncing device 2, which lacks chunk stack 0 of a volume with layers.
    fn with_layered_joiner(tree: &Arc<Tree>) -> (Self, Round, Out) {
        let mut harness = Self::primary(&[]);
        harness.handle(trees(tree));
        harness.handle(Event::PeerConnected(member(2)));
        let out = harness.handle(Event::Config { config: config(1, vec![member(1)]), joiners: vec![member(2)] });
        let [Body::JoinStart { round }] = sent_messages(&out)[..] else { panic!("{out:?}") };
        let out = harness.receive(member(2), empty_list(round));
        let [Effect::ListVersions { round: own, .. }] = out[..] else { panic!("{out:?}") };
        let version = Some(Version { epoch: Epoch(1), sequence: Sequence(1) });
        let page = VersionPage::whole(vec![ChunkEntry { chunk: chunk(0), version }]);
        let out = harness.handle(Event::Listed { round: own, page });
        (harness, round, out)
    }

    /// Runs one resync step: the joiner sends digests and the store reads a delta. Returns the message sent.
    fn part(&mut self, round: Round, tree: &Arc<Tree>, next: Option<LayerId>) -> Body<u64> {
        let chunk = chunk(0);
        self.receive(member(2), Body::Digests { round, chunk, digests: digests(Some(tree), &[1]) });
        let image = ChunkDelta { tree: Some(Arc::clone(tree)), ..delta(5) };
        let out = self.handle(Event::DeltaRead { round, chunk, delta: Some(image), next });
        sent_messages(&out).pop().expect("the part is sent")
    }
}

#[test]
fn a_large_chunk_stack_is_precopied_in_acknowledged_parts_before_it_is_locked() {
    let (tree, _) = volume();
    let (mut harness, round, out) = Harness::with_layered_joiner(&tree);
    let request = |layers| Body::DigestsRequest { round, chunk: chunk(0), tree: Some(Arc::clone(&tree)), layers };
    assert_eq!(sent_messages(&out), [request(LayerSelection::ALL)]);
    let synced = Body::ChunkSynced { round, chunk: chunk(0) };
    for operation in 1..=70 {
        // Each part of the chunk is copied in time, but together they take longer than the resync timeout.
        harness.now = harness.now.plus(limits::JOINER_TIMEOUT / 2);
        assert!(sent_messages(&harness.handle(Event::Tick { jitter: 0 })).is_empty());
        let next = (operation < 70).then_some(LayerId(operation as u32));
        let sent = harness.part(round, &tree, next);
        assert!(
            matches!(sent, Body::SyncChunk { delta: ChunkDelta { more: true, .. }, .. }),
            "the chunk stays unsynced"
        );
        let out = harness.write(operation, |_| {});
        assert_eq!(
            (applied(&out).len(), sent_messages(&out)),
            (1, vec![]),
            "ordered at once, and not sent to the joiner"
        );
        assert_eq!(
            sent_messages(&harness.receive(member(2), synced.clone())),
            [request(next.map_or(LayerSelection::only([LayerId(0)]), LayerSelection::starting_at))],
            "the next part, and at last the layer that was written"
        );
    }
    assert_eq!(harness.write(71, |_| {}), [], "the chunk is now locked");
    let sent = harness.part(round, &tree, None);
    assert!(
        matches!(sent, Body::SyncChunk { delta: ChunkDelta { more: false, .. }, .. }),
        "the last part has the version"
    );
    let out = harness.receive(member(2), synced);
    assert!(
        matches!(sent_messages(&out)[..], [Body::Write { .. }, ..]),
        "the joiner is synced and gets new writes: {out:?}"
    );
}

/// A joiner that can no longer read the chunk's row reports no block, and then drops what it has received.
#[test]
fn a_joiner_that_loses_a_stack_during_its_copy_gets_all_layers_again() {
    for next in [Some(LayerId(1)), None] {
        let (tree, _) = volume();
        let (mut harness, round, _) = Harness::with_layered_joiner(&tree);
        harness.part(round, &tree, next);
        harness.receive(member(2), Body::ChunkSynced { round, chunk: chunk(0) });
        let digests = Digests::empty(Some(tree));
        let out = harness.receive(member(2), Body::Digests { round, chunk: chunk(0), digests });
        let [Effect::ReadDelta { theirs, .. }] = &out[..] else { panic!("{out:?}") };
        assert_eq!(theirs.layers, LayerSelection::ALL, "a later page, or the locked pass");
    }
}

#[test]
fn a_replica_does_not_merge_layers_while_a_delta_may_be_in_flight() {
    let (tree, _) = volume();
    let round = Round(2);
    let chunk = chunk(0);
    let mut secondary = Harness::secondary();
    assert!(secondary.pg.may_merge(chunk));
    secondary.receive(member(2), Body::Collect { round });
    let request = Body::DigestsRequest { round, chunk, tree: Some(Arc::clone(&tree)), layers: LayerSelection::ALL };
    secondary.receive(member(2), request.clone());
    assert!(!secondary.pg.may_merge(chunk) && secondary.pg.may_merge(super::chunk(1)));
    let image = ChunkDelta { tree: Some(tree), ..delta(5) };
    secondary.receive(member(2), Body::Fix { round, chunk, delta: image, operations: Vec::new() });
    secondary.receive(member(2), Body::Open { round, last: Sequence(3), operations: OperationSnapshot::default() });
    assert!(secondary.pg.may_merge(chunk), "the epoch is open");
    // A scrub on the primary starts to overwrite the secondary's differing chunk.
    secondary.receive(member(2), request);
    assert!(!secondary.pg.may_merge(chunk));
    secondary.handle(Event::PeerConnected(member(2)));
    assert!(secondary.pg.may_merge(chunk), "a late message from a broken connection is ignored");
}

#[test]
fn a_replica_that_diverges_too_far_is_removed_and_resynced() {
    assert_second_page_is_too_much([256, 1].map(|blocks| vec![BlockRun { blocks, ..delta(5).runs.remove(0) }]));
}

/// Runs of zeros have no data, but the receiver's decoder limits their number.
#[test]
fn a_fix_never_has_more_runs_than_a_page() {
    let zeros = BlockRun { content: RunContent::Zeros, ..delta(5).runs.remove(0) };
    assert_second_page_is_too_much([crate::limits::MAX_DELTA_RUNS, 1].map(|runs| vec![zeros.clone(); runs]));
}

/// Has a new primary find these two pages of differences from its secondary.
fn assert_second_page_is_too_much([first, second]: [Vec<BlockRun<u64>>; 2]) {
    let (tree, _) = volume();
    let leases = Leases::new(member(1), Time(0));
    let recovered = Recovered { highest: Sequence(9), ..Recovered::default() };
    let pg: Pg<u64> = Pg::new(PgId::default(), member(1), recovered, &leases);
    let mut harness = Harness { pg, leases, now: Time(1), ticket: EffectTicket(0), permits: true };
    harness.handle(trees(&tree));
    harness.handle(Event::PeerConnected(member(2)));
    let out = harness.handle(Event::Config { config: config(1, vec![member(1), member(2)]), joiners: Vec::new() });
    let [Body::Collect { round }] = sent_messages(&out)[..] else { panic!("{out:?}") };
    let version = |sequence| Some(Version { epoch: Epoch(1), sequence: Sequence(sequence) });
    let entry = |sequence| vec![ChunkEntry { chunk: chunk(0), version: version(sequence) }];
    let highest = Sequence(9);
    let watermark = Sequence(0);
    let out =
        harness.receive(member(2), Body::VersionList { round, highest, watermark, entries: entry(8), more: false });
    let Some(own) = out.iter().find_map(|effect| match effect {
        Effect::ListVersions { round, .. } => Some(*round),
        _ => None,
    }) else {
        panic!("{out:?}")
    };
    harness.handle(Event::Listed { round: own, page: VersionPage::whole(entry(9)) });
    let mut page = |runs, next| {
        harness.receive(member(2), Body::Digests { round, chunk: chunk(0), digests: digests(Some(&tree), &[]) });
        let image = ChunkDelta { tree: Some(Arc::clone(&tree)), runs, ..delta(5) };
        harness.handle(Event::DeltaRead { round, chunk: chunk(0), delta: Some(image), next })
    };
    assert!(matches!(sent_messages(&page(first, Some(LayerId(1))))[..], [Body::DigestsRequest { .. }]));
    let out = page(second, None);
    assert_eq!(sent_messages(&out), [], "a partial fix would match neither version");
    let out = harness.handle(Event::Tick { jitter: 0 });
    let leaves =
        |effect: &Effect<u64>| matches!(effect, Effect::Propose(Proposal { in_sync, .. }) if *in_sync == [member(1)]);
    assert!(out.iter().any(leaves), "{out:?}");
}

#[test]
fn a_merge_by_a_newer_tree_during_a_scrub_is_not_a_mismatch() {
    let (tree, _) = volume();
    for newer in [false, true] {
        let mut harness = Harness::primary(&[2]);
        harness.handle(trees(&tree));
        let out = harness.handle(Event::Scrub { chunk: chunk(0), confirmed: false, keep: None });
        let [Effect::Verify { round, .. }, Effect::Send(Message { body: Body::Verify { round: of, .. }, .. })] =
            out[..]
        else {
            panic!("{out:?}")
        };
        let healthy = |fills| VerifiedChunk {
            version: Some(Version { epoch: Epoch(1), sequence: Sequence(1) }),
            digests: digests(Some(&tree), fills),
            bad: Vec::new(),
        };
        harness.handle(Event::Verified { round, chunk: chunk(0), verified: healthy(&[7]) });
        if newer {
            let mut tree = Tree::clone(&tree);
            tree.retire_unused(&[LayerId(0)].into());
            harness.handle(trees(&Arc::new(tree)));
        }
        let answer = Body::Verified { round: of, scrub: round, chunk: chunk(0), verified: healthy(&[]) };
        let out = harness.receive(member(2), answer);
        let expected = if newer { ScrubOutcome::Busy } else { ScrubOutcome::Suspect };
        assert_eq!(out, [Effect::Scrubbed { chunk: chunk(0), outcome: expected }]);
    }
}

#[test]
fn a_scrub_treats_only_written_zeros_as_equal_to_a_hole() {
    let (tree, _) = volume();
    for (fill, expected) in [(0, ScrubOutcome::Checked(NO_FINDINGS)), (7, ScrubOutcome::Suspect)] {
        let mut harness = Harness::primary(&[2]);
        harness.handle(trees(&tree));
        let out = harness.handle(Event::Scrub { chunk: chunk(0), confirmed: false, keep: None });
        let [Effect::Verify { round, .. }, Effect::Send(Message { body: Body::Verify { round: of, .. }, .. })] =
            out[..]
        else {
            panic!("{out:?}")
        };
        let replica = |fills: &[u8]| VerifiedChunk {
            version: Some(Version { epoch: Epoch(1), sequence: Sequence(1) }),
            digests: digests(Some(&tree), fills),
            bad: Vec::new(),
        };
        harness.handle(Event::Verified { round, chunk: chunk(0), verified: replica(&[5, fill]) });
        let verified = replica(&[5]);
        let out = harness.receive(member(2), Body::Verified { round: of, scrub: round, chunk: chunk(0), verified });
        assert_eq!(out, [Effect::Scrubbed { chunk: chunk(0), outcome: expected }]);
    }
}
