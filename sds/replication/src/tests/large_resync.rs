//! Resyncs of a PG with many list pages, against a model joiner and store.

use std::collections::{BTreeSet, VecDeque};

use super::*;
use crate::limits::{NEXT_PAGE_TIMEOUT, RESYNC_BACKLOG, SYNC_PARALLEL};

const PAGE: usize = 100;
const CHUNKS: u64 = 5_000;

/// A sole primary that has chunks `0..CHUNKS`, and a joiner whose chunks have the same versions.
struct LargeResync {
    harness: Harness,
    own: BTreeSet<ChunkId>,
    theirs: BTreeSet<ChunkId>,
    /// The number of chunks that the joiner has space for.
    capacity: usize,
    effects: VecDeque<Effect<u64>>,
    /// The chunks that the primary has listed, and those whose data it has sent.
    listed: usize,
    sent: usize,
    has_ended: bool,
}

impl LargeResync {
    fn start(theirs: std::ops::Range<u64>, capacity: usize) -> Self {
        let mut harness = Harness::primary(&[]);
        harness.handle(Event::PeerConnected(member(2)));
        let out = harness.handle(Event::Config { config: config(1, vec![member(1)]), joiners: vec![member(2)] });
        let own = (0..CHUNKS).map(chunk).collect();
        let theirs = theirs.map(chunk).collect();
        Self { harness, own, theirs, capacity, effects: out.into(), listed: 0, sent: 0, has_ended: false }
    }

    /// Executes the primary's next effect. Returns `false` if there is none.
    fn step(&mut self) -> bool {
        let Some(effect) = self.effects.pop_front() else { return false };
        let out = match effect {
            Effect::ListVersions { round, range, .. } => {
                let page = page(&self.own, range);
                self.listed += page.entries.len();
                self.harness.handle(Event::Listed { round, page })
            }
            Effect::ReadDelta { round, chunk, .. } => {
                let deleted = ChunkDelta { version: None, runs: Vec::new(), ..delta(5) };
                let delta = Some(if self.own.contains(&chunk) { delta(5) } else { deleted });
                self.harness.handle(Event::DeltaRead { round, chunk, delta, next: None })
            }
            Effect::Send(message) => {
                let reply = self.joiner_reply(message.body);
                self.harness.receive(member(2), reply)
            }
            _ => Out::new(),
        };
        self.effects.extend(out);
        true
    }

    fn joiner_reply(&mut self, request: Body<u64>) -> Body<u64> {
        let list = |round, from| {
            let VersionPage { range, entries, .. } = page(&self.theirs, ChunkRange::after(from));
            Body::VersionPage { round, watermark: Sequence(0), range, entries }
        };
        match request {
            Body::JoinStart { round } => list(round, ListCursor::Start),
            Body::ListMore { round, from } => list(round, from),
            Body::DigestsRequest { round, chunk, .. } => {
                let digests = digests(None, if self.theirs.contains(&chunk) { &[1] } else { &[] });
                Body::Digests { round, chunk, digests }
            }
            Body::SyncChunk { round, chunk, delta } if delta.version.is_none() => {
                self.theirs.remove(&chunk);
                Body::ChunkSynced { round, chunk }
            }
            Body::SyncChunk { round, chunk, .. } => {
                self.sent += 1;
                if self.theirs.len() >= self.capacity {
                    return Body::ChunkRefused { round, chunk };
                }
                self.theirs.insert(chunk);
                Body::ChunkSynced { round, chunk }
            }
            Body::JoinEnd { round, .. } => {
                self.has_ended = true;
                Body::JoinReady { round }
            }
            other => panic!("unexpected request: {other:?}"),
        }
    }

    fn run(&mut self) {
        while self.step() {}
    }

    fn tick_after(&mut self, delay: std::time::Duration) {
        self.harness.now = self.harness.now.plus(delay);
        self.effects.extend(self.harness.handle(Event::Tick { jitter: 0 }));
    }

    fn remaining(&self) -> Option<usize> {
        self.harness.pg.status().joining.and_then(|(_, chunks)| chunks)
    }
}

fn page(chunks: &BTreeSet<ChunkId>, range: ChunkRange) -> VersionPage {
    let listed = chunks.range(range.bounds().unwrap()).take(PAGE);
    let entries: Vec<_> = listed.map(|chunk| ChunkEntry { chunk: *chunk, version: delta(5).version }).collect();
    let to = entries.get(PAGE - 1).map_or(range.to, |last| ListCursor::After(last.chunk));
    VersionPage { range: ChunkRange { to, ..range }, examined: entries.len(), pg_chunks: chunks.len(), entries }
}

#[test]
fn a_resync_lists_only_slightly_ahead_of_its_copying_and_reports_all_that_is_left() {
    let mut resync = LargeResync::start(0..0, usize::MAX);
    while resync.step() {
        let copied = resync.theirs.len();
        assert!(resync.listed - copied <= RESYNC_BACKLOG + PAGE + SYNC_PARALLEL, "{} and {copied}", resync.listed);
        if resync.listed > 0 {
            assert_eq!(resync.remaining(), Some(CHUNKS as usize - copied));
        }
    }
    assert!(resync.has_ended && resync.theirs == resync.own);
}

#[test]
fn an_interrupted_resync_copies_only_the_rest() {
    let mut resync = LargeResync::start(0..3_050, usize::MAX);
    resync.run();
    assert!(resync.has_ended && resync.theirs == resync.own);
    assert_eq!((resync.sent, resync.listed), (1_950, 5_000));
}

#[test]
fn a_full_joiner_gets_space_from_deletions_beyond_the_chunks_that_it_rejects() {
    let mut resync = LargeResync::start(CHUNKS..2 * CHUNKS, CHUNKS as usize);
    resync.run();
    assert!(!resync.has_ended && resync.theirs.is_empty(), "the first attempt only deletes");
    assert!(resync.sent <= RESYNC_BACKLOG + SYNC_PARALLEL, "{} chunks were sent in vain", resync.sent);
    assert_eq!(resync.remaining(), Some(CHUNKS as usize));
    assert_eq!(sent_messages(&resync.harness.write(1, |write| write.chunk = chunk(CHUNKS - 1))), []);
    resync.harness.all_durable();
    resync.tick_after(limits::TICK);
    assert_eq!(resync.harness.pg.status().stall, Some(ResyncStall::NoSpace { device: DeviceId(2) }));
    resync.tick_after(limits::RESYNC_RETRY);
    resync.run();
    assert!(resync.has_ended && resync.theirs == resync.own);
    assert_eq!(resync.harness.pg.status().stall, None);
}

#[test]
fn a_joiner_that_sends_no_further_page_is_dropped() {
    let mut resync = LargeResync::start(0..CHUNKS, usize::MAX);
    while !matches!(resync.effects[0], Effect::Send(Message { body: Body::ListMore { .. }, .. })) {
        resync.step();
    }
    resync.tick_after(NEXT_PAGE_TIMEOUT);
    assert!(resync.harness.pg.status().joining.is_some());
    resync.tick_after(limits::TICK);
    assert_eq!(resync.harness.pg.status().joining, None);
}
