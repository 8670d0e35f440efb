//! Executes the state machine's read effects against the model store.

use pflex_proto::ids::{DeviceId, PgId};

use super::{Data, layers::in_base_layer};
use crate::{
    Effect, Event, LayerSelection,
    erasure::CodedEvent,
    testing::{bugs::Bug, sim::world::World},
};

impl World {
    pub(crate) fn sample(&self, device: DeviceId, pg: PgId, effect: Effect<Data>) -> Event<Data> {
        let store = &self.nodes[&device].stores[&pg];
        let are_pages_small = self.next.is_multiple_of(2);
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
            Effect::ReadDigests { round, chunk, tree, layers } => {
                Event::DigestsRead { round, chunk, digests: store.verify(chunk, tree, layers, are_pages_small).digests }
            }
            Effect::ReadDelta { round, chunk, theirs } => {
                let (delta, next) = store.delta(chunk, &theirs, are_pages_small);
                Event::DeltaRead { round, chunk, delta, next }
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
            Effect::Verify { round, chunk, tree, from } => {
                let verified = store.verify(chunk, tree, LayerSelection::starting_at(from), are_pages_small);
                Event::Verified { round, chunk, verified }
            }
            other => panic!("not a store read: {other:?}"),
        }
    }
}
