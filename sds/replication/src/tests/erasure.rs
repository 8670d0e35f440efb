//! Coded PGs: the holder's fencing, and what the simulator's MDM and stores never bring about.

use std::sync::Arc;

use pflex_erasure::{BlockBitmap, BlockSize, Scheme, ShardPosition, StripeHeader, StripeId};
use pflex_proto::ids::LayerId;
use pflex_proto::layer_tree::Tree;

use super::*;
use crate::{
    erasure::{
        CodedBlocks, CodedEffect, CodedEvent, Coding, Holder, ListedStack, PartialRead, SealReason, ShardError,
        ShardMessage, ShardPage, ShardReply, ShardRequest, StripeRow,
    },
    limits::{DELETION_BATCH, HOLDER_RETRY, MAX_DELETIONS},
    testing::bugs::{Bug, PLANTED},
};

const SCHEME: Scheme = Scheme::ALL[0];

/// Returns a configuration of 2+1 with these holders: the device, its position, and whether it is complete.
fn coded(config: CoreConfig, holders: &[(u32, u8, bool)]) -> Event<u64> {
    let holder = |&(n, position, is_complete): &(u32, u8, bool)| Holder {
        device: DeviceId(n),
        position: ShardPosition::new(position),
        is_complete,
        member: Some(member(n)),
    };
    let coding = Some(Arc::new(Coding { scheme: SCHEME, holders: holders.iter().map(holder).collect() }));
    Event::Config { config: CoreConfig { coding, ..config }, joiners: Vec::new() }
}

/// Returns a sole primary whose holders are other devices.
fn primary_with(holders: &[(u32, u8, bool)]) -> Harness {
    let mut harness = Harness::primary(&[]);
    for (n, ..) in holders {
        harness.handle(Event::PeerConnected(member(*n)));
    }
    harness.handle(Event::Trees(Arc::new([(chunk(0).vtree, Arc::new(Tree::new()))].into())));
    harness.handle(coded(config(1, vec![member(1)]), holders));
    harness
}

fn header(counter: u64) -> Arc<StripeHeader> {
    let id = StripeId { epoch: 1, counter };
    let blocks = BlockBitmap::from_iter([0]);
    Arc::new(StripeHeader::new(id, SCHEME, BlockSize::STANDARD, blocks, &[0; 3]).unwrap())
}

fn one_block() -> CodedBlocks {
    CodedBlocks::new(header(1), BlockBitmap::from_iter([0]), vec![Default::default()]).unwrap()
}

fn coded_effects(out: &Out) -> Vec<CodedEffect<u64>> {
    out.iter()
        .filter_map(|effect| if let Effect::Coded(coded) = effect { Some((**coded).clone()) } else { None })
        .collect()
}

/// Returns the messages of holders and primaries for device 2.
fn shard_messages(out: &Out) -> Vec<ShardMessage<u64>> {
    sent_messages(out)
        .into_iter()
        .filter_map(|body| if let Body::Shard(it) = body { Some(*it) } else { None })
        .collect()
}

impl Harness {
    fn coded(&mut self, event: CodedEvent<u64>) -> Out {
        self.handle(Event::Coded(Box::new(event)))
    }

    fn shard_reply(&mut self, from: u32, id: Round, reply: ShardReply<u64>) -> Out {
        self.receive(member(from), Body::Shard(Box::new(ShardMessage::Reply(id, reply))))
    }

    /// Reports that stripes have left the row of chunk 0, which is then read and names `named`.
    fn release(&mut self, counters: std::ops::Range<u64>, named: &[u64]) -> Out {
        let out = self.coded(CodedEvent::Released(chunk(0), counters.map(|counter| header(counter).id()).collect()));
        let [CodedEffect::ReadRow(id, chunk)] = coded_effects(&out)[..] else { panic!("expected a read: {out:?}") };
        let in_use = named.iter().copied().map(header).collect();
        let row = StripeRow { chunk, shard_stack: chunk, is_damaged: false, in_use, unused: Vec::new() };
        self.coded(CodedEvent::RowRead(id, row))
    }
}

#[test]
fn a_holder_serves_only_the_primary_of_its_epoch_and_only_its_own_position() {
    let mut harness = Harness::secondary();
    let of_epoch = |epoch| CoreConfig { primary: Some(DeviceId(2)), ..config(epoch, vec![member(2)]) };
    let holders = [(2, 0, true), (3, 1, true), (1, 2, true)];
    harness.handle(coded(of_epoch(5), &holders));
    let ask = |harness: &mut Harness, from, to, epoch, position| {
        let header = header(1);
        let position = ShardPosition::new(position);
        let put = ShardRequest::Put { chunk: chunk(0), header, position, data: 7, may_use_reserve: false };
        let body = Body::Shard(Box::new(ShardMessage::Request(Round(9), put)));
        harness.handle(Event::Message(Message { from, to, pg: PgId::default(), epoch: Epoch(epoch), body }))
    };
    let refused = [ShardMessage::Reply(Round(9), ShardReply::Failed(ShardError::Refused))];
    let earlier = Member { incarnation: Incarnation(0), ..member(1) };
    for (to, epoch, position) in [(member(1), 4, 2), (member(1), 6, 2), (earlier, 5, 2), (member(1), 5, 1)] {
        let out = ask(&mut harness, member(2), to, epoch, position);
        assert!(coded_effects(&out).is_empty() && shard_messages(&out) == refused, "{out:?}");
    }
    assert_eq!(ask(&mut harness, member(3), member(1), 5, 2), [], "device 3 is not the primary");
    let out = ask(&mut harness, member(2), member(1), 5, 2);
    let [CodedEffect::Serve(caller, _)] = coded_effects(&out)[..] else { panic!("expected it to serve: {out:?}") };
    let out = harness.coded(CodedEvent::Served(caller, ShardReply::Done));
    assert_eq!(shard_messages(&out), [ShardMessage::Reply(Round(9), ShardReply::Done)]);
    harness.handle(coded(of_epoch(6), &holders));
    let out = harness.coded(CodedEvent::Served(caller, ShardReply::Failed(ShardError::Missing)));
    assert_eq!(shard_messages(&out), refused, "a later primary may have deleted the shard");
}

#[test]
fn the_source_and_the_target_of_a_move_count_as_one_holder() {
    let starts_seal = |holders: &[(u32, u8, bool)]| {
        let seal =
            CodedEvent::Seal { request: RequestId(1), chunk: chunk(0), layer: LayerId(0), reason: SealReason::Space };
        !coded_effects(&primary_with(holders).coded(seal)).is_empty()
    };
    let one_position = [(2, 0, true), (3, 1, false), (4, 2, false), (5, 0, true)];
    assert!(!starts_seal(&one_position));
    assert!(starts_seal(&[(2, 0, true), (3, 1, true), (4, 2, false), (5, 0, false)]));
    PLANTED.set(Some(Bug::CountSourceAndTarget));
    assert!(starts_seal(&one_position));
    PLANTED.set(None);
}

#[test]
fn deletions_are_resent_until_they_are_confirmed_and_spare_what_the_row_names() {
    let holders = [(2, 0, true), (3, 1, true), (4, 2, true)];
    let mut harness = primary_with(&holders);
    let deletion = |out: &Out| match &shard_messages(out)[..] {
        [ShardMessage::Request(id, ShardRequest::Delete(keys))] => {
            (*id, keys.iter().map(|key| key.id.counter).collect())
        }
        other => panic!("expected a deletion: {other:?}"),
    };
    let (id, counters): (Round, Vec<u64>) = deletion(&harness.release(1..3, &[1]));
    assert_eq!(counters, [2]);
    assert_eq!(harness.shard_reply(2, id, ShardReply::Failed(ShardError::Refused)), []);
    harness.now = harness.now.plus(HOLDER_RETRY);
    assert_eq!(deletion(&harness.handle(Event::Tick { jitter: 0 })).1, [2]);
    let out = harness.handle(coded(config(2, vec![member(1)]), &holders));
    let (id, counters) = deletion(&out.into_iter().flat_map(|effect| harness.simulate_empty_peers(effect)).collect());
    assert_eq!(counters, [2], "the next epoch repeats it");
    harness.shard_reply(2, id, ShardReply::Done);
    harness.now = harness.now.plus(HOLDER_RETRY);
    assert_eq!(shard_messages(&harness.handle(Event::Tick { jitter: 0 })), []);
}

#[test]
fn deletions_that_fit_no_queue_are_left_to_an_audit() {
    let mut harness = primary_with(&[(2, 0, true), (3, 1, true), (4, 2, true)]);
    let mut out = Out::new();
    for effect in harness.coded(CodedEvent::Permit) {
        let Effect::Send(Message { to, body: Body::Shard(list), .. }) = effect else { continue };
        let ShardMessage::Request(id, ShardRequest::List(_)) = *list else { continue };
        out = harness.shard_reply(
            to.device.0,
            id,
            ShardReply::Page(ShardPage { end: ListCursor::End, stacks: Vec::new() }),
        );
    }
    let [CodedEffect::ListRows(id, _)] = coded_effects(&out)[..] else { panic!("expected a listing: {out:?}") };
    harness.coded(CodedEvent::RowsListed { id, end: ListCursor::End, rows: Vec::new() });
    let out = harness.release(0..MAX_DELETIONS as u64, &[]);
    let [ShardMessage::Request(_, ShardRequest::Delete(keys))] = &shard_messages(&out)[..] else {
        panic!("expected a deletion: {out:?}")
    };
    assert_eq!((keys.len(), harness.pg.wants_shard_permit()), (DELETION_BATCH, false));
    harness.release(5000..5001, &[]);
    assert!(harness.pg.wants_shard_permit());
}

#[test]
fn a_damaged_shard_stack_stays_beside_a_stripe_that_is_newer_than_the_lists() {
    let discards = |in_use| {
        let mut harness = primary_with(&[(2, 0, true), (3, 1, true), (4, 2, true)]);
        harness.handle(Event::PeerDisconnected(member(4)));
        let mut out = Out::new();
        for effect in harness.coded(CodedEvent::Permit) {
            let Effect::Send(Message { to, body: Body::Shard(list), .. }) = effect else { continue };
            let ShardMessage::Request(id, ShardRequest::List(_)) = *list else { continue };
            let stacks = vec![ListedStack { stack: chunk(0), is_damaged: to == member(2), shards: Vec::new() }];
            out = harness.shard_reply(to.device.0, id, ShardReply::Page(ShardPage { end: ListCursor::End, stacks }));
        }
        let [CodedEffect::ListRows(id, _)] = coded_effects(&out)[..] else { panic!("expected a listing: {out:?}") };
        let row = StripeRow { chunk: chunk(0), shard_stack: chunk(0), is_damaged: false, in_use, unused: Vec::new() };
        let out = harness.coded(CodedEvent::RowsListed { id, end: ListCursor::End, rows: vec![row] });
        matches!(shard_messages(&out)[..], [ShardMessage::Request(_, ShardRequest::Discard(_))])
    };
    assert!(discards(Vec::new()));
    assert!(!discards(vec![header(u64::MAX)]), "device 4 may lack the stripe, and then it needs the damaged shard");
}

#[test]
fn a_replicated_pg_fails_a_read_of_coded_blocks() {
    let mut harness = Harness::primary(&[]);
    let request = RequestId(1);
    let chunk = chunk(0);
    harness.handle(Event::Read(ClientRead { request, epoch: Epoch(1), chunk, head: Head::default(), extent: BLOCK }));
    let out =
        harness.coded(CodedEvent::ReadDone(request, chunk, BLOCK, PartialRead { local: 0, coded: vec![one_block()] }));
    assert_eq!(answers(&out), [(1, Outcome::Refused(PgRejection::Unrepaired))]);
}

#[test]
fn a_joiner_refuses_a_coded_write_to_a_layer_that_it_may_have_merged() {
    let mut harness = Harness::secondary();
    let config = CoreConfig { primary: Some(DeviceId(2)), ..config(2, vec![member(2)]) };
    harness.handle(Event::Config { config, joiners: vec![member(1)] });
    let mut tree = Tree::new();
    let head = tree.add_layer(LayerId(0)).unwrap();
    tree.retire_unused(&[head].into());
    harness.handle(Event::Trees(Arc::new([(chunk(0).vtree, Arc::new(tree))].into())));
    let mut receive = |body| {
        harness.handle(Event::Message(Message {
            from: member(2),
            to: member(1),
            pg: PgId::default(),
            epoch: Epoch(2),
            body,
        }))
    };
    let round = Round(7);
    let none = Sequence(0);
    receive(Body::JoinStart { round });
    let write = |layer| {
        let write = OrderedWrite {
            version: Version { epoch: Epoch(2), sequence: Sequence(1) },
            chunk: chunk(0),
            layer,
            extent: BLOCK,
            kind: WriteKind::Coded(Arc::new(one_block())),
            reservation: None,
            client: ClientKey { sdc: ClientKey::MOVE, volume: VolumeId(0) },
            operation: OperationId(0),
            low_water: OperationId(0),
            trace: None,
        };
        Body::Write { round, previous: none, committed: none, write }
    };
    let out = receive(write(LayerId(0)));
    assert_eq!((applied(&out), sent_messages(&out)), (Vec::new(), vec![Body::Gap { round, after: none }]));
    assert_eq!(applied(&receive(write(head))), [(0, BLOCK)]);
}
