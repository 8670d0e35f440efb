//! Tests of repairing unreadable blocks from a secondary (safety rule S13).

use super::*;

/// Writes part of an unreadable block, and returns the repair request sent to secondary 2.
fn unreadable_edge(harness: &mut Harness) -> Body<u64> {
    let part = Extent { offset: 100, length: 10 };
    harness.write(1, |write| (write.extent, write.merge) = (part, true));
    let out = harness.handle(Event::Merged { request: RequestId(1), merged: None });
    let [Effect::FindUnreadable { round, extent: BLOCK, .. }] = out[..] else {
        panic!("expected a search for bad blocks: {out:?}")
    };
    let version = Some(Version { epoch: Epoch(1), sequence: Sequence(5) });
    let found = Event::UnreadableFound { round, chunk: chunk(0), version, blocks: vec![LayerBlock::in_base_layer(0)] };
    let out = harness.handle(found);
    assert_eq!(harness.write(2, |_| {}), [], "the chunk is locked");
    let [request] = &sent_messages(&out)[..] else { panic!("expected one request: {out:?}") };
    request.clone()
}

fn answer_to(request: &Body<u64>, sequence: u64, data: Option<u64>) -> Body<u64> {
    let Body::FetchBlocks { round, chunk, live_layer, extent } = request.clone() else { panic!("{request:?}") };
    Body::Blocks {
        round,
        chunk,
        live_layer,
        extent,
        version: Some(Version { epoch: Epoch(1), sequence: Sequence(sequence) }),
        data,
    }
}

#[test]
fn an_unreadable_block_is_repaired_from_a_replica_with_the_same_version() {
    let mut harness = Harness::primary(&[2]);
    let request = unreadable_edge(&mut harness);
    let out = harness.receive(member(2), answer_to(&request, 5, Some(77)));
    let [Effect::Repair { extent: BLOCK, data: 77, .. }, Effect::Merge { .. }] = out[..] else { panic!("{out:?}") };
    assert_eq!(harness.receive(member(2), answer_to(&request, 5, Some(77))), [], "once");
    let out = harness.handle(Event::Merged { request: RequestId(1), merged: Some((BLOCK, 1)) });
    assert_eq!(applied(&out), [(1, BLOCK), (2, BLOCK)]);
}

#[test]
fn a_block_with_another_or_no_version_is_rejected_and_the_request_fails() {
    for (sequence, data) in [(6, Some(77)), (5, None)] {
        let mut harness = Harness::primary(&[2]);
        let request = unreadable_edge(&mut harness);
        let out = harness.receive(member(2), answer_to(&request, sequence, data));
        assert!(matches!(out[..], [Effect::Unreadable { extent: BLOCK, .. }, Effect::Merge { .. }]), "{out:?}");
        let out = harness.handle(Event::Merged { request: RequestId(1), merged: None });
        assert_eq!(answers(&out), [(1, Outcome::Refused(PgRejection::Unreadable))]);
        assert_eq!(applied(&out), [(2, BLOCK)], "queued writes continue");
    }
}

/// A write ended the first repair, and a second repair requests the same block.
#[test]
fn a_reply_to_an_earlier_repair_does_not_mark_the_block_lost() {
    let mut harness = Harness::primary(&[2]);
    let request = unreadable_edge(&mut harness);
    for data in [Some(76), None] {
        assert_eq!(harness.receive(member(2), answer_to(&request, 4, data)), [], "the reply predates the last write");
    }
    let out = harness.receive(member(2), answer_to(&request, 5, Some(77)));
    let [Effect::Repair { extent: BLOCK, data: 77, .. }, Effect::Merge { .. }] = out[..] else { panic!("{out:?}") };
}

/// The block is not known to be lost until the unresponsive replica replies or is removed.
#[test]
fn an_unresponsive_replica_may_still_have_the_block() {
    for times_out in [true, false] {
        let mut harness = Harness::primary(&[2]);
        unreadable_edge(&mut harness);
        let out = if times_out {
            assert_eq!(harness.after_ms(SECONDARY_TIMEOUT.as_millis() as u64), []);
            harness.now = harness.now.plus(std::time::Duration::from_millis(1));
            harness.handle(Event::Tick { jitter: 0 })
        } else {
            harness.handle(Event::PeerDisconnected(member(2)))
        };
        assert!(matches!(out[..], [Effect::Merge { .. }]), "no block is reported as lost: {out:?}");
        let out = harness.handle(Event::Merged { request: RequestId(1), merged: None });
        assert_eq!(answers(&out), [(1, Outcome::Refused(PgRejection::Unrepaired))], "the client may retry");
    }
}

#[test]
fn a_block_unreadable_on_the_only_replica_is_lost() {
    let mut harness = Harness::primary(&[]);
    harness.write(1, |write| (write.extent, write.merge) = (Extent { offset: 100, length: 10 }, true));
    let out = harness.handle(Event::Merged { request: RequestId(1), merged: None });
    assert!(matches!(out[..], [Effect::Unreadable { .. }, Effect::Reply { .. }]), "{out:?}");
    assert_eq!(answers(&out), [(1, Outcome::Refused(PgRejection::Unreadable))]);
}
