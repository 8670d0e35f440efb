//! Tests of space granted in advance (safety rule S4).

use std::sync::Arc;

use pflex_proto::{ids::LayerId, layer_tree::Tree};

use super::*;
use crate::limits::{GRANT_CHUNKS, GRANT_IDLE, GRANT_RETRY};

const FULL_GRANT: Space = Space { chunks: GRANT_CHUNKS, blocks: 0 };

/// A primary with a secondary that answers a request for a grant only after the next write has been ordered.
struct Writer {
    harness: Harness,
    head: Head,
    /// The secondary's answer to a request for a grant; `None` if it runs an older release.
    grants: Option<bool>,
    late: Vec<Body<u64>>,
    writes: u64,
}

impl Writer {
    fn new(head: Head, grants: Option<bool>) -> Self {
        Self { harness: Harness::primary(&[2]), head, grants, late: Vec::new(), writes: 0 }
    }

    /// Returns one that has its grant.
    fn warm() -> Self {
        let mut writer = Self::new(Head::default(), Some(true));
        writer.round_trips(2);
        writer
    }

    /// Writes `count` new chunks in full. Returns how many waited for the secondary before they were ordered.
    fn round_trips(&mut self, count: usize) -> usize {
        (0..count).filter(|_| self.write_waits()).count()
    }

    fn write_waits(&mut self) -> bool {
        self.writes += 1;
        let chunk = chunk(self.writes);
        let head = self.head.clone();
        let late = std::mem::take(&mut self.late);
        let out = self.harness.write(self.writes, |write| {
            write.chunk = chunk;
            write.head = head;
            write.extent = Extent::CHUNK;
            write.creates_chunk = true;
        });
        let waits = applied(&out).is_empty();
        self.answer(out);
        for body in late {
            let out = self.harness.receive(member(2), body);
            self.answer(out);
        }
        assert_eq!(answers(&self.harness.all_durable()), [(self.writes, written(self.writes))]);
        waits
    }

    fn answer(&mut self, out: Out) {
        for effect in out {
            let harness = &mut self.harness;
            let more = match effect {
                Effect::HoldGrant { id, .. } => harness.handle(Event::GrantHeld { id, granted: true }),
                Effect::ReserveBlocks { reservation, .. } => {
                    harness.handle(Event::BlocksReserved { reservation, granted: true })
                }
                Effect::Send(message) => match self.reply(&message.body) {
                    Some(reply) => self.harness.receive(member(2), reply),
                    None => continue,
                },
                _ => continue,
            };
            self.answer(more);
        }
    }

    fn reply(&mut self, body: &Body<u64>) -> Option<Body<u64>> {
        match *body {
            Body::Write { round, ref write, .. } => Some(Body::WriteAck { round, through: write.version.sequence }),
            Body::Reserve { round, chunk, .. } => Some(Body::Reserved { round, chunk, granted: true }),
            Body::ReserveBlocks { round, reservation, .. } => {
                Some(Body::BlocksReserved { round, reservation, granted: true })
            }
            Body::HoldGrant { round, id, space, .. } if space != Space::NONE => {
                self.late.extend(self.grants.map(|granted| Body::GrantHeld { round, id, granted }));
                None
            }
            _ => None,
        }
    }
}

fn heads() -> [Head; 2] {
    let mut tree = Tree::new();
    let layer = tree.add_layer(LayerId(0)).unwrap();
    [Head::default(), Head::layered(layer, Arc::new(tree.view(layer)))]
}

fn returns_grant(sent: &[Body<u64>]) -> bool {
    sent.iter().any(|body| matches!(body, Body::HoldGrant { space: Space::NONE, .. }))
}

#[test]
fn only_the_writes_before_the_first_grant_wait_for_a_round_trip() {
    for head in heads() {
        let mut writer = Writer::new(head, Some(true));
        assert_eq!((writer.round_trips(2), writer.round_trips(100)), (2, 0));
    }
}

#[test]
fn without_a_grant_each_write_reserves_its_own_space() {
    for (head, grants) in heads().into_iter().flat_map(|head| [(head.clone(), None), (head, Some(false))]) {
        let mut writer = Writer::new(head, grants);
        assert_eq!(writer.round_trips(20), 20);
        writer.harness.now = writer.harness.now.plus(GRANT_IDLE * 2);
        let out = writer.harness.handle(Event::Tick { jitter: 0 });
        assert!(!out.iter().any(|effect| matches!(effect, Effect::Propose(_))), "no answer is owed: {out:?}");
    }
}

#[test]
fn a_grant_that_is_not_renewed_covers_only_its_own_size() {
    let mut writer = Writer::warm();
    writer.grants = None;
    assert_eq!((writer.round_trips(GRANT_CHUNKS as usize), writer.round_trips(3)), (0, 3));
}

#[test]
fn an_idle_grant_is_returned_once() {
    let mut writer = Writer::warm();
    let idle = GRANT_IDLE.as_millis() as u64;
    let returned = [idle, 1, idle * 2].map(|ms| returns_grant(&writer.harness.after_ms(ms)));
    assert_eq!((returned, writer.round_trips(10)), ([false, true, false], 2));
}

#[test]
fn a_recalled_grant_is_returned_and_not_requested_again_at_once() {
    let mut writer = Writer::warm();
    writer.round_trips(2);
    let Some(Body::GrantHeld { round, .. }) = writer.late.first().cloned() else { panic!("expected a renewal") };
    let out = writer.harness.receive(member(2), Body::GrantHeld { round, id: Round(0), granted: false });
    assert!(returns_grant(&sent_messages(&out)));
    assert_eq!(writer.round_trips(10), 10, "the answer to the renewal comes too late to count");
    writer.harness.now = writer.harness.now.plus(GRANT_RETRY);
    assert_eq!(writer.round_trips(10), 2);
}

#[test]
fn a_grant_ends_with_its_link() {
    let mut writer = Writer::warm();
    writer.harness.handle(Event::PeerDisconnected(member(2)));
    assert_eq!(applied(&writer.harness.write(99, |write| write.creates_chunk = true)), []);
    assert!(returns_grant(&sent_messages(&writer.harness.handle(Event::PeerConnected(member(2))))));
}

#[test]
fn a_secondary_changes_its_grant_only_in_the_order_of_the_writes() {
    let mut secondary = Harness::secondary();
    let round = Round(1);
    let hold = |id, after, space| Body::HoldGrant { round, id: Round(id), after: Sequence(after), space };
    let held = [Effect::HoldGrant { id: Round(5), space: FULL_GRANT }];
    assert_eq!(secondary.receive(member(2), hold(5, 0, FULL_GRANT)), held);
    assert_eq!(secondary.receive(member(2), hold(4, 0, Space::NONE)), [], "an older return arrives late");
    assert_eq!(secondary.receive(member(2), hold(6, 1, Space::NONE)), [], "a write that may need it is missing");
    let recall = secondary.handle(Event::RecallGrant);
    assert!(matches!(sent_messages(&recall)[..], [Body::GrantHeld { granted: false, .. }]) && recall.len() == 1);
    assert_eq!(secondary.handle(Event::PeerDisconnected(member(2))), [], "granted writes may be resent");
    let next = Event::Config { config: config(2, vec![member(2)]), joiners: Vec::new() };
    assert!(secondary.handle(next).contains(&Effect::ReleaseGrant), "the role has ended");
}
