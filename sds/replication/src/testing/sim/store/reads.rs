//! Executes the state machine's read effects against the model store.

use pflex_proto::ids::{DeviceId, PgId};

use super::{
    Data,
    layers::{in_base_layer, sums},
};
use crate::{
    Effect, Event, Extent, Sums, VerifiedChunk,
    erasure::CodedEvent,
    testing::{bugs::Bug, sim::world::World},
};

impl World {
    pub(crate) fn sample(&self, device: DeviceId, pg: PgId, effect: Effect<Data>) -> Event<Data> {
        let store = &self.nodes[&device].stores[&pg];
        match effect {
            Effect::Read { request, chunk, view, extent } => {
                let data = store.read(chunk, view.as_deref(), extent);
                match data.as_ref().and_then(|cells| store.applied.partial_read(extent, cells)) {
                    Some(read) => Event::Coded(Box::new(CodedEvent::ReadDone(request, chunk, extent, read))),
                    None => Event::ReadDone { request, data },
                }
            }
            Effect::Coded(effect) => Event::Coded(Box::new(self.sample_coded(device, pg, *effect))),
            Effect::ListVersions { round, above, range } => {
                let limit = self.small_pages.as_ref().map_or(usize::MAX, |pages| pages.chunks);
                Event::Listed { round, page: store.list(above, range, limit) }
            }
            Effect::ReadSums { round, chunk, tree } => Event::SumsRead { round, chunk, sums: sums(store, chunk, tree) },
            Effect::ReadDelta { round, chunk, theirs: Sums::Plain(theirs) } => {
                Event::DeltaRead { round, chunk, delta: store.delta(chunk, &theirs) }
            }
            Effect::ReadDelta { round, chunk, theirs: Sums::Layers(tree, theirs) } => {
                let image = store.layered_delta(chunk, &tree, &theirs, self.next.is_multiple_of(2));
                Event::DeltaRead { round, chunk, delta: image }
            }
            Effect::FindUnreadable { round, chunk, tree, extent } => {
                let blocks = match tree {
                    None => in_base_layer(store.unreadable(chunk, extent)),
                    Some(tree) => store.bad_layers(chunk, &tree),
                };
                let version = store.version(chunk);
                Event::UnreadableFound { round, chunk, version, blocks }
            }
            Effect::ReadBlocks { round, chunk, live_layer, extent } => {
                let mut data = match &live_layer.tree {
                    None => store.read(chunk, None, extent),
                    Some(_) => store.read_layer(chunk, &live_layer, extent),
                };
                if Bug::RepairUnverified.is_planted() {
                    data = data.or_else(|| Some(vec![u64::MAX]));
                }
                let version = store.version(chunk);
                Event::BlocksRead { round, chunk, live_layer, extent, version, data }
            }
            Effect::Verify { round, chunk, tree } => {
                let bad = match &tree {
                    None => in_base_layer(store.unreadable(chunk, Extent::CHUNK)),
                    Some(tree) => store.bad_layers(chunk, tree),
                };
                let (version, sums) = (store.version(chunk), sums(store, chunk, tree));
                Event::Verified { round, chunk, verified: VerifiedChunk { version, sums, bad } }
            }
            other => panic!("not a store read: {other:?}"),
        }
    }
}
