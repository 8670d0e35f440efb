//! Tests of chunk stacks with layers (L8 to L11, L14): reservations, locking and merging.

use std::sync::Arc;

use pflex_proto::ids::{LayerId, VtreeId};
use pflex_proto::tree::Tree;

use super::*;

/// Returns the tree and head of a volume with one snapshot.
fn volume() -> (Arc<Tree>, Head) {
    let mut tree = Tree::new();
    let head = tree.grow(LayerId(0)).unwrap();
    let view = Arc::new(tree.view(head));
    (Arc::new(tree), Head::of(head, view))
}

fn trees(tree: &Arc<Tree>) -> Event<u64> {
    Event::Trees(Arc::new([(VtreeId::default(), Arc::clone(tree))].into()))
}

/// Returns the block reservations requested from the local store and from other replicas.
fn asked(out: &Out) -> (Vec<Ask>, Vec<(Round, Ask)>) {
    let own = out.iter().filter_map(|effect| match effect {
        Effect::ReserveBlocks { ask, .. } => Some(*ask),
        _ => None,
    });
    let others = out.iter().filter_map(|effect| match effect {
        Effect::Send(Message { body: Body::ReserveBlocks { round, ask, .. }, .. }) => Some((*round, *ask)),
        _ => None,
    });
    (own.collect(), others.collect())
}

#[test]
fn each_write_asks_every_copy_for_room_and_waits_for_nobody_else() {
    let (_, head) = volume();
    let mut talk = Talk::with(&[2]);
    let needs_room = |write: &mut ClientWrite<u64>| (write.head, write.creates_chunk) = (head.clone(), true);
    let (first, second) = (asked(&talk.write(1, needs_room)), asked(&talk.write(2, needs_room)));
    let ([one], [two]) = (&first.0[..], &second.0[..]) else { panic!("the own store is asked like any other") };
    let ([(_, first)], [(round, second)]) = (&first.1[..], &second.1[..]) else { panic!("and the other copy") };
    assert!(one == first && two == second && one != two);
    assert_eq!(applied(&talk.write(3, |write| write.head = head.clone())).len(), 1, "its blocks are there");
    assert_eq!(talk.tell(Event::BlocksReserved { ask: *two, granted: true }), []);
    let out = talk.hear(member(2), Body::BlocksReserved { round: *round, ask: *two, granted: true });
    assert_eq!(applied(&out), [(2, BLOCK)]);
    let given_back = out.iter().position(|effect| matches!(effect, Effect::ReleaseBlocks { blocks: Some(1) }));
    let is_applied = out.iter().position(|effect| matches!(effect, Effect::Apply { .. }));
    assert!(given_back.is_some_and(|at| Some(at + 1) == is_applied), "it takes its promise with it: {out:?}");
    // The local store rejects the first write. The secondary's reservation is released on the next tick.
    let out = talk.tell(Event::BlocksReserved { ask: *one, granted: false });
    assert_eq!(answers(&out), [(1, Outcome::Refused(Refusal::NoSpace { device: DeviceId(1) }))]);
    let keeps = told(&talk.tell(Event::Tick { jitter: 0 }));
    assert!(matches!(&keeps[..], [Body::KeepBlocks { wanted, .. }] if !wanted.contains(one)), "{keeps:?}");
    assert_eq!(told(&talk.tell(Event::Tick { jitter: 0 })), [], "once");
}

#[test]
fn a_write_that_waited_asks_for_room_whatever_was_seen_before() {
    let (_, head) = volume();
    let mut talk = Talk::with(&[]);
    let part = Extent { offset: 100, length: 10 };
    talk.write(1, |write| (write.head, write.extent, write.merge) = (head.clone(), part, true));
    // The write's block exists on arrival, but zeroing ordered ahead of it could free the block.
    assert_eq!(talk.write(2, |write| write.head = head.clone()), []);
    let out = talk.tell(Event::Merged { request: RequestId(1), merged: Some((BLOCK, 1)) });
    assert_eq!(applied(&out), [(1, BLOCK)]);
    let [ask] = asked(&out).0[..] else { panic!("{out:?}") };
    assert_eq!(applied(&talk.tell(Event::BlocksReserved { ask, granted: true })), [(2, BLOCK)]);
}

#[test]
fn a_backup_keeps_room_as_long_as_its_primary_wants_it() {
    let mut backup = Talk::backup();
    let round = Round(1);
    let reserve = |ask| Body::ReserveBlocks { round, ask: Ask(ask), blocks: 3, spare: false };
    for ask in [1, 2, 3] {
        let out = backup.hear(member(2), reserve(ask));
        assert_eq!(out, [Effect::ReserveBlocks { ask: Ask(ask), blocks: 3, spare: false }]);
    }
    for ask in [1, 2] {
        let out = backup.tell(Event::BlocksReserved { ask: Ask(ask), granted: true });
        assert!(matches!(told(&out)[..], [Body::BlocksReserved { granted: true, .. }]));
    }
    let out = backup.hear(member(2), reserve(1));
    assert!(matches!(told(&out)[..], [Body::BlocksReserved { granted: true, .. }]), "asked again, promised once");
    assert_eq!(out.len(), 1);
    // Reservation 2 is released immediately, reservation 3 once the store has replied.
    let out = backup.hear(member(2), Body::KeepBlocks { round, wanted: vec![Ask(1)] });
    assert_eq!(out, [Effect::ReleaseBlocks { blocks: Some(3) }]);
    let out = backup.tell(Event::BlocksReserved { ask: Ask(3), granted: true });
    assert_eq!(out, [Effect::ReleaseBlocks { blocks: Some(3) }]);
    let next = Event::Config { config: config(2, vec![member(2)]), joiners: Vec::new() };
    assert!(backup.tell(next).contains(&Effect::ReleaseBlocks { blocks: None }), "the role is over");
}

#[test]
fn copies_never_differ_by_more_than_a_mebibyte_of_a_place() {
    let (_, head) = volume();
    let mut talk = Talk::with(&[]);
    let blocks = |first: u32, count: u32| Extent { offset: first * 4096, length: count * 4096 };
    for (operation, extent) in [(1, blocks(0, 256)), (2, blocks(0, 100))] {
        assert_eq!(applied(&talk.write(operation, |write| write.extent = extent)).len(), 1, "one layer never does");
    }
    let out = talk.write(3, |write| (write.head, write.creates_chunk) = (head.clone(), true));
    let [ask] = asked(&out).0[..] else { panic!("{out:?}") };
    assert_eq!(talk.tell(Event::BlocksReserved { ask, granted: true }), [], "a second layer waits, and keeps its room");
    assert_eq!(talk.write(4, |write| write.extent = blocks(0, 256)), [], "and what comes after it");
    assert_eq!(applied(&talk.write(5, |write| write.chunk = chunk(1))).len(), 1, "other places do not");
    let out = talk.all_durable();
    assert_eq!(applied(&out), [(3, BLOCK)], "now the other layer would be too much: {out:?}");
    assert_eq!(applied(&talk.all_durable()), [(4, blocks(0, 256))]);
}

impl Talk {
    /// Returns a sole primary that is resyncing device 2, which lacks chunk stack 0 of a volume with layers.
    fn with_a_joiner_of_layers(tree: &Arc<Tree>) -> (Self, Round, Out) {
        let mut talk = Self::with(&[]);
        talk.tell(trees(tree));
        talk.tell(Event::PeerConnected(member(2)));
        let out = talk.tell(Event::Config { config: config(1, vec![member(1)]), joiners: vec![member(2)] });
        let [Body::JoinStart { round }] = told(&out)[..] else { panic!("{out:?}") };
        let (highest, watermark) = (Sequence(0), Sequence(0));
        let out =
            talk.hear(member(2), Body::VersionList { round, highest, watermark, entries: Vec::new(), more: false });
        let [Effect::ListVersions { round: own, .. }] = out[..] else { panic!("{out:?}") };
        let version = Some(Version { epoch: Epoch(1), sequence: Sequence(1) });
        let out = talk.tell(Event::Listed { round: own, entries: vec![ChunkEntry { chunk: chunk(0), version }] });
        (talk, round, out)
    }

    /// Runs one resync step: the joiner sends checksums and the store reads a delta. Returns the message sent.
    fn part(&mut self, round: Round, tree: &Arc<Tree>, more: bool) -> Body<u64> {
        let (chunk, sums) = (chunk(0), Sums::Layers(Arc::clone(tree), Vec::new()));
        self.hear(member(2), Body::Sums { round, chunk, sums });
        let image = ChunkImage { tree: Some(Arc::clone(tree)), more, ..image(5) };
        let out = self.tell(Event::DifferenceRead { round, chunk, image: Some(image) });
        told(&out).pop().expect("it is sent")
    }
}

#[test]
fn a_place_with_many_layers_is_copied_before_it_is_held_and_each_part_is_answered() {
    let (tree, _) = volume();
    let (mut talk, round, out) = Talk::with_a_joiner_of_layers(&tree);
    let asks = Body::SumsRequest { round, chunk: chunk(0), tree: Some(Arc::clone(&tree)) };
    assert_eq!(told(&out), std::slice::from_ref(&asks));
    let synced = Body::ChunkSynced { round, chunk: chunk(0) };
    for operation in 1..=70 {
        // Together, the parts take longer than the joiner timeout.
        talk.now = talk.now.plus(limits::JOINER_SILENT / 2);
        assert!(told(&talk.tell(Event::Tick { jitter: 0 })).is_empty());
        let sent = talk.part(round, &tree, operation < 70);
        assert!(matches!(sent, Body::SyncChunk { image: ChunkImage { more: true, .. }, .. }), "it stays unsynced");
        let out = talk.write(operation, |_| {});
        assert_eq!((applied(&out).len(), told(&out)), (1, vec![]), "ordered at once, and not sent to the joiner");
        assert_eq!(told(&talk.hear(member(2), synced.clone())), std::slice::from_ref(&asks), "the next part");
    }
    assert_eq!(talk.write(71, |_| {}), [], "now it is held");
    let sent = talk.part(round, &tree, false);
    assert!(matches!(sent, Body::SyncChunk { image: ChunkImage { more: false, .. }, .. }), "with its version");
    let out = talk.hear(member(2), synced);
    assert!(matches!(told(&out)[..], [Body::Write { .. }, ..]), "it has everything, and gets what comes: {out:?}");
}

#[test]
fn a_copy_merges_nothing_while_an_image_of_the_place_may_be_under_way() {
    let (tree, _) = volume();
    let (round, chunk) = (Round(2), chunk(0));
    let mut backup = Talk::backup();
    assert!(backup.pg.may_merge(chunk));
    backup.hear(member(2), Body::Collect { round });
    let asks = Body::SumsRequest { round, chunk, tree: Some(Arc::clone(&tree)) };
    backup.hear(member(2), asks.clone());
    assert!(!backup.pg.may_merge(chunk) && backup.pg.may_merge(super::chunk(1)));
    let image = ChunkImage { tree: Some(tree), ..image(5) };
    backup.hear(member(2), Body::Fix { round, chunk, image, operations: Vec::new() });
    backup.hear(member(2), Body::Open { round, last: Sequence(3), operations: OperationSnapshot::default() });
    assert!(backup.pg.may_merge(chunk), "the epoch is open");
    // A scrub starts to fix the chunk.
    backup.hear(member(2), asks);
    assert!(!backup.pg.may_merge(chunk));
    backup.tell(Event::PeerConnected(member(2)));
    assert!(backup.pg.may_merge(chunk), "what a broken connection brings late is not taken");
}

#[test]
fn a_copy_that_differs_by_more_than_one_step_can_put_right_leaves_and_is_filled() {
    let (tree, _) = volume();
    let leases = Leases::new(member(1), Time(0));
    let recovered = Recovered { highest: Sequence(9), ..Recovered::default() };
    let pg: Pg<u64> = Pg::new(PgId::default(), member(1), recovered, &leases);
    let mut talk = Talk { pg, leases, now: Time(1), ticket: EffectTicket(0), permits: true };
    talk.tell(trees(&tree));
    talk.tell(Event::PeerConnected(member(2)));
    let out = talk.tell(Event::Config { config: config(1, vec![member(1), member(2)]), joiners: Vec::new() });
    let [Body::Collect { round }] = told(&out)[..] else { panic!("{out:?}") };
    let version = |sequence| Some(Version { epoch: Epoch(1), sequence: Sequence(sequence) });
    let entry = |sequence| vec![ChunkEntry { chunk: chunk(0), version: version(sequence) }];
    let (highest, watermark) = (Sequence(9), Sequence(0));
    let out = talk.hear(member(2), Body::VersionList { round, highest, watermark, entries: entry(8), more: false });
    let Some(own) = out.iter().find_map(|effect| match effect {
        Effect::ListVersions { round, .. } => Some(*round),
        _ => None,
    }) else {
        panic!("{out:?}")
    };
    talk.tell(Event::Listed { round: own, entries: entry(9) });
    let sums = Sums::Layers(Arc::clone(&tree), Vec::new());
    talk.hear(member(2), Body::Sums { round, chunk: chunk(0), sums });
    let image = ChunkImage { tree: Some(tree), more: true, ..image(5) };
    let out = talk.tell(Event::DifferenceRead { round, chunk: chunk(0), image: Some(image) });
    assert_eq!(told(&out), [], "half of it would be neither");
    let out = talk.tell(Event::Tick { jitter: 0 });
    let leaves =
        |effect: &Effect<u64>| matches!(effect, Effect::Propose(Proposal { in_sync, .. }) if *in_sync == [member(1)]);
    assert!(out.iter().any(leaves), "{out:?}");
}

#[test]
fn copies_that_merged_by_a_newer_tree_than_a_scrub_began_with_do_not_differ() {
    let (tree, _) = volume();
    for newer in [false, true] {
        let mut talk = Talk::with(&[2]);
        talk.tell(trees(&tree));
        let out = talk.tell(Event::Scrub { chunk: chunk(0), confirmed: false });
        let [Effect::Verify { round, .. }, Effect::Send(Message { body: Body::Verify { round: of, .. }, .. })] =
            out[..]
        else {
            panic!("{out:?}")
        };
        let sound = |sums| VerifiedChunk {
            version: Some(Version { epoch: Epoch(1), sequence: Sequence(1) }),
            sums: Sums::Layers(Arc::clone(&tree), sums),
            bad: Vec::new(),
        };
        let layer = LayerSums { layer: LayerId(1), written: [1, 0, 0, 0], zeroed: [0; 4], sums: vec![7] };
        talk.tell(Event::Verified { round, chunk: chunk(0), verified: sound(vec![layer]) });
        if newer {
            let mut tree = Tree::clone(&tree);
            tree.settle(&[LayerId(0)].into());
            talk.tell(trees(&Arc::new(tree)));
        }
        let answer = Body::Verified { round: of, scrub: round, chunk: chunk(0), verified: sound(Vec::new()) };
        let out = talk.hear(member(2), answer);
        let expected = if newer { ScrubOutcome::Busy } else { ScrubOutcome::Suspect };
        assert_eq!(out, [Effect::Scrubbed { chunk: chunk(0), outcome: expected }]);
    }
}

#[test]
fn a_scrub_takes_written_zeros_for_a_hole_and_other_data_not() {
    let (tree, _) = volume();
    for (fill, expected) in [(0, ScrubOutcome::Checked(ScrubFindings::default())), (7, ScrubOutcome::Suspect)] {
        let mut talk = Talk::with(&[2]);
        talk.tell(trees(&tree));
        let out = talk.tell(Event::Scrub { chunk: chunk(0), confirmed: false });
        let [Effect::Verify { round, .. }, Effect::Send(Message { body: Body::Verify { round: of, .. }, .. })] =
            out[..]
        else {
            panic!("{out:?}")
        };
        let replica = |written, sums| VerifiedChunk {
            version: Some(Version { epoch: Epoch(1), sequence: Sequence(1) }),
            sums: Sums::Layers(
                Arc::clone(&tree),
                vec![LayerSums { layer: LayerId(0), written: [written, 0, 0, 0], zeroed: [0; 4], sums }],
            ),
            bad: Vec::new(),
        };
        let verified = replica(0b11, vec![5, crc32c::crc32c(&[fill; 4096])]);
        talk.tell(Event::Verified { round, chunk: chunk(0), verified });
        let verified = replica(0b01, vec![5]);
        let out = talk.hear(member(2), Body::Verified { round: of, scrub: round, chunk: chunk(0), verified });
        assert_eq!(out, [Effect::Scrubbed { chunk: chunk(0), outcome: expected }]);
    }
}
