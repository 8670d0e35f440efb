//! Tests of replicas with chunks whose metadata is unreadable (safety rule S13).

use super::*;

fn damage(harness: &mut Harness, chunks: &[u64]) -> Out {
    harness.handle(Event::Damaged(chunks.iter().copied().map(chunk).collect()))
}

/// Starts epoch 2 with this replica alone, whose store lists `entries`.
fn continue_alone(harness: &mut Harness, entries: Vec<ChunkEntry>) {
    harness.now = harness.now.plus(std::time::Duration::from_secs(60));
    let out = harness.handle(Event::Config { config: config(2, vec![member(1)]), joiners: Vec::new() });
    let [Effect::ListVersions { round, .. }] = out[..] else { panic!("{out:?}") };
    harness.handle(Event::Listed { round, page: VersionPage::whole(entries) });
}

#[test]
fn a_primary_steps_down_and_serves_again_if_it_turns_out_to_be_the_last_replica() {
    let mut harness = Harness::primary(&[2]);
    let out = damage(&mut harness, &[0]);
    let [Effect::Propose(proposal)] = &out[..] else { panic!("{out:?}") };
    assert_eq!(proposal.in_sync, [member(2)]);
    let out = harness.write(1, |write| write.chunk = chunk(1));
    assert_eq!(answers(&out), [(1, Outcome::Refused(PgRejection::ReplicaFailed))]);
    assert!(!harness.pg.status().failed, "the device need not be reopened");
    continue_alone(&mut harness, vec![ChunkEntry { chunk: chunk(0), version: None }]);
    assert!(harness.pg.is_serving());
}

#[test]
fn a_failed_store_does_not_serve_again_as_the_last_replica() {
    let mut harness = Harness::primary(&[2]);
    damage(&mut harness, &[0]);
    harness.handle(Event::StoreFailed { ticket: EffectTicket(1), no_space: false });
    harness.handle(Event::Config { config: config(2, vec![member(1)]), joiners: Vec::new() });
    assert!(harness.pg.status().failed);
}

#[test]
fn the_last_replica_fails_only_the_requests_that_need_a_damaged_chunk() {
    let mut harness = Harness::primary(&[]);
    assert_eq!(damage(&mut harness, &[0]), []);
    assert_eq!(answers(&harness.write(1, |_| {})), [(1, Outcome::Refused(PgRejection::Unreadable))]);
    let out = harness.handle(Event::Scrub { chunk: chunk(0), confirmed: false, keep: None });
    assert!(matches!(out[..], [Effect::Unreadable { .. }, Effect::Scrubbed { .. }]), "{out:?}");
    assert_eq!(applied(&harness.write(2, |write| write.chunk = chunk(1))), [(2, BLOCK)]);
    assert_eq!(applied(&harness.write(3, |write| write.extent = Extent::CHUNK)), [(3, Extent::CHUNK)]);
}

#[test]
fn a_secondary_asks_to_leave_until_it_is_removed() {
    let mut harness = Harness::secondary();
    assert_eq!(sent_messages(&damage(&mut harness, &[0])), [Body::CannotApply]);
    assert_eq!(harness.after_ms(50), [Body::CannotApply]);
}

#[test]
fn a_secondary_does_not_reconcile_a_damaged_chunk() {
    let mut harness = Harness::secondary();
    let round = Round(2);
    harness.receive(member(2), Body::Collect { round });
    assert_eq!(damage(&mut harness, &[0]), [], "the primary has yet to compare the replicas");
    let out = harness.handle(Event::DigestsRead { round, chunk: chunk(0), digests: Digests::default() });
    assert_eq!(sent_messages(&out), [Body::CannotApply]);
}

#[test]
fn a_joiner_lists_damaged_chunks_as_unsynced_and_does_not_join_with_any() {
    let mut harness = Harness::secondary();
    let round = Round(5);
    let config = CoreConfig { primary: Some(DeviceId(2)), ..config(2, vec![member(2)]) };
    harness.handle(Event::Config { config, joiners: Vec::new() });
    harness.handle(Event::Durable { through: EffectTicket(1) });
    let receive = |harness: &mut Harness, body| {
        let message = Message { from: member(2), to: member(1), pg: PgId::default(), epoch: Epoch(2), body };
        sent_messages(&harness.handle(Event::Message(message)))
    };
    damage(&mut harness, &[0, 3]);
    receive(&mut harness, Body::JoinStart { round });
    let entry = |index, version| ChunkEntry { chunk: chunk(index), version };
    let version = Some(Version { epoch: Epoch(1), sequence: Sequence(9) });
    let page = VersionPage::whole(vec![entry(3, version), entry(4, version)]);
    let sent = sent_messages(&harness.handle(Event::Listed { round, page }));
    let [Body::VersionPage { entries, .. }] = &sent[..] else { panic!("{sent:?}") };
    assert_eq!(entries[..], [entry(4, version), entry(0, None), entry(3, None)]);
    let (last, watermark, operations) = Default::default();
    let sent = receive(&mut harness, Body::JoinEnd { round, last, watermark, operations });
    assert!(matches!(sent[..], [Body::Gap { .. }]), "{sent:?}");
}

/// The row may be readable again in the locked pass, which compares only the layers that were written.
#[test]
fn a_stack_that_was_reported_as_empty_is_marked_although_the_precopy_brings_no_block() {
    for (fills, is_marked) in [(&[][..], true), (&[1], false)] {
        let mut harness = Harness::secondary();
        let round = Round(5);
        let chunk = chunk(0);
        let config = CoreConfig { primary: Some(DeviceId(2)), ..config(2, vec![member(2)]) };
        harness.handle(Event::Config { config, joiners: Vec::new() });
        let receive = |harness: &mut Harness, body| {
            let message = Message { from: member(2), to: member(1), pg: PgId::default(), epoch: Epoch(2), body };
            harness.handle(Event::Message(message))
        };
        let tree = Some(std::sync::Arc::default());
        receive(&mut harness, Body::JoinStart { round });
        receive(&mut harness, Body::DigestsRequest { round, chunk, tree: tree.clone(), layers: LayerSelection::ALL });
        harness.handle(Event::DigestsRead { round, chunk, digests: digests(tree.as_ref(), fills) });
        let delta = ChunkDelta { tree, runs: Vec::new(), more: true, ..delta(0) };
        let out = receive(&mut harness, Body::SyncChunk { round, chunk, delta });
        assert_eq!(matches!(out[..], [Effect::MarkUnsynced { .. }]), is_marked, "{out:?}");
    }
}
