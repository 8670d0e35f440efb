//! Tests of a primary that opens its first epoch after a restart (safety rules S1, S26).

use std::sync::Arc;

use pflex_proto::{
    ids::{LayerId, VtreeId},
    layer_tree::Tree,
};

use super::*;

impl Harness {
    /// Returns a primary with 9 writes whose secondary has reported `highest`, the round, and what follows.
    fn collected(highest: u64) -> (Self, Round, Out) {
        let leases = Leases::new(member(1), Time(0));
        let recovered = Recovered { highest: Sequence(9), ..Recovered::default() };
        let pg = Pg::new(PgId::default(), member(1), recovered, &leases);
        let mut harness = Self { pg, leases, now: Time(1), ticket: EffectTicket(0), permits: true };
        harness.handle(Event::PeerConnected(member(2)));
        let out = harness.handle(Event::Config { config: config(1, vec![member(1), member(2)]), joiners: Vec::new() });
        let [Body::Collect { round }] = sent_messages(&out)[..] else { panic!("{out:?}") };
        let highest = Sequence(highest);
        let list = Body::VersionList { round, highest, watermark: Sequence(0), entries: Vec::new(), more: false };
        let out = harness.receive(member(2), list);
        (harness, round, out)
    }
}

/// Its files may be rolled back, and no replica may know that the missing write was committed.
#[test]
fn a_restarted_primary_hands_its_role_to_a_replica_with_more_writes() {
    let (_, _, out) = Harness::collected(10);
    let [Effect::Propose(proposal)] = &out[..] else { panic!("{out:?}") };
    assert_eq!(proposal.reason, ProposalReason::HasNewerWrites(member(2)));
}

#[test]
fn a_comparison_starts_over_if_layers_may_have_merged_between_its_pages() {
    let mut tree = Tree::new();
    let head = tree.add_layer(LayerId(0)).unwrap();
    let before = Arc::new(tree.clone());
    tree.retire_unused(&[head].into());
    let trees = |tree| Event::Trees(Arc::new([(VtreeId::default(), tree)].into()));
    let (mut harness, round, out) = Harness::collected(9);
    let [Effect::ListVersions { round: own, .. }] = out[..] else { panic!("{out:?}") };
    harness.handle(trees(Arc::clone(&before)));
    let chunk = chunk(0);
    let version = Some(Version { epoch: Epoch(1), sequence: Sequence(9) });
    harness.handle(Event::Listed { round: own, page: VersionPage::whole(vec![ChunkEntry { chunk, version }]) });
    let page = |next| {
        let delta = Some(ChunkDelta { tree: Some(Arc::clone(&before)), ..delta(5) });
        Event::DeltaRead { round, chunk, delta, next }
    };
    harness.handle(page(Some(head)));
    let after = Arc::new(tree);
    harness.handle(trees(Arc::clone(&after)));
    let again = Body::DigestsRequest { round, chunk, tree: Some(after), layers: LayerSelection::ALL };
    assert_eq!(sent_messages(&harness.handle(page(None))), [again]);
}
