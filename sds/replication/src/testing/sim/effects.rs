//! Executes the state machines' effects on the models, as the driver does on the store and the network.

use pflex_proto::ids::{DeviceId, PgId};

use super::{
    snapshots::Volumes,
    store::Data,
    world::{Item, MS, SimEvent, World},
};
use crate::{
    Effect, Event,
    erasure::{CodedEvent, PartialRead},
};

impl World {
    /// Executes an effect. Returns `StoreFailed` if the store failed; it must be the next event delivered.
    pub(super) fn execute(
        &mut self,
        device: DeviceId,
        pg: PgId,
        effect: Effect<Data>,
    ) -> Result<Option<Event<Data>>, String> {
        let Some(effect) = self.execute_grant(device, pg, effect)? else { return Ok(None) };
        let mut delay = self.nodes[&device].disk_delay(self.now, &mut self.rng);
        if self.mdm.writeback && self.rng.percent(20) {
            delay += self.rng.below(60 * MS);
        }
        match effect {
            Effect::Apply { ticket, .. }
            | Effect::FixChunk { ticket, .. }
            | Effect::MarkUnsynced { ticket, .. }
            | Effect::WriteBlocks { ticket, .. }
            | Effect::SetVersion { ticket, .. }
            | Effect::Repair { ticket, .. }
            | Effect::ReplaceOperations { ticket, .. }
            | Effect::ClearFailure { ticket } => {
                self.check_reserved(device, pg, &effect)?;
                self.note_ordered_seal(device, &effect);
                let node = self.nodes.get_mut(&device).expect("known node");
                let fails = node.full && matches!(effect, Effect::Apply { .. });
                node.full &= !fails;
                let volatility = node.pgs[&pg].config().map(|config| config.volatility).unwrap_or_default();
                let store = node.stores.get_mut(&pg).expect("a replica has a store");
                let stack = super::store::affected_chunk(&effect);
                let tree = self.volumes.as_ref().map(Volumes::tree);
                let named = stack.filter(|_| self.coded.is_some()).map(|chunk| (chunk, store.applied.stripes(chunk)));
                let failed = store.change(ticket, effect, volatility, fails);
                if let Some(chunk) = stack {
                    self.oracle.check_versions(pg, &store.applied, chunk, tree.as_deref())?;
                }
                let ends = node.flush_ends.entry(pg).or_default();
                *ends = (*ends).max(self.now + delay);
                let delay = *ends - self.now;
                let held = !failed && !store.has_failed();
                if held && self.mdm.writeback && self.rng.percent(90) {
                    self.node_after(MS / 50, device, Item::Pg(pg, Event::Applied { through: ticket }));
                }
                if let Some((chunk, before)) = named {
                    self.on_row_changed(device, pg, chunk, &before);
                }
                if failed {
                    return Ok(Some(Event::StoreFailed { ticket, no_space: fails }));
                }
                self.node_after(delay, device, Item::Flush(pg, ticket));
            }
            Effect::Read { .. }
            | Effect::ListVersions { .. }
            | Effect::ReadDigests { .. }
            | Effect::FindUnreadable { .. }
            | Effect::ReadBlocks { .. }
            | Effect::Verify { .. }
            | Effect::ReadDelta { .. } => {
                // A store read may return the state of any moment between request and completion.
                let item = if self.rng.percent(50) {
                    Item::Pg(pg, self.sample(device, pg, effect))
                } else {
                    Item::Sample(pg, effect)
                };
                self.node_after(delay, device, item);
            }
            Effect::Merge { request, chunk, view, extent, data } => {
                let store = &self.nodes[&device].stores[&pg];
                let read = store.read(chunk, view.as_deref(), extent);
                let event = match read.as_ref().and_then(|cells| store.applied.partial_read(extent, cells)) {
                    Some(read) => {
                        let read = PartialRead { local: data, ..read };
                        Event::Coded(Box::new(CodedEvent::Merged(request, chunk, extent, read)))
                    }
                    None => Event::Merged { request, merged: read.map(|_| (extent, data)) },
                };
                self.node_after(delay, device, Item::Pg(pg, event));
            }
            Effect::Scrubbed { chunk, outcome } => super::faults::media_errors::check_scrub(self, pg, chunk, outcome)?,
            Effect::Unreadable { chunk, .. } => self.oracle.check_unreadable(&self.nodes, device, pg, chunk)?,
            Effect::NoteWatermark { watermark } => {
                let node = self.nodes.get_mut(&device).expect("known node");
                let volatility = node.pgs[&pg].config().map(|config| config.volatility).unwrap_or_default();
                node.stores.get_mut(&pg).expect("a replica has a store").applied.raise_watermark(watermark, volatility);
            }
            Effect::Reserve { chunk, .. } => {
                let granted = self.rng.percent(self.reservation_chance(device, pg));
                let store = self.nodes.get_mut(&device).and_then(|node| node.stores.get_mut(&pg));
                let store = store.expect("a replica has a store");
                if granted && !store.applied.chunks.contains_key(&chunk) {
                    store.reserved.insert(chunk);
                }
                self.node_after(delay, device, Item::Pg(pg, Event::Reserved { chunk, granted }));
            }
            Effect::Unreserve { chunk } => {
                let node = self.nodes.get_mut(&device).expect("known node");
                node.stores.get_mut(&pg).expect("a replica has a store").reserved.remove(&chunk);
            }
            Effect::ReserveBlocks { reservation, blocks, .. } => {
                let granted = self.rng.percent(97);
                let store = self.nodes.get_mut(&device).and_then(|node| node.stores.get_mut(&pg));
                store.expect("a replica has a store").reserved_slots += if granted { blocks } else { 0 };
                self.node_after(delay, device, Item::Pg(pg, Event::BlocksReserved { reservation, granted }));
            }
            Effect::ReleaseBlocks { blocks } => {
                let node = self.nodes.get_mut(&device).expect("known node");
                let store = node.stores.get_mut(&pg).expect("a replica has a store");
                store.taken = blocks.unwrap_or(store.reserved_slots);
                store.reserved_slots =
                    store.reserved_slots.checked_sub(store.taken).ok_or("L14: more released than reserved")?;
            }
            Effect::ReleaseReservations => {
                let node = self.nodes.get_mut(&device).expect("known node");
                node.stores.get_mut(&pg).expect("a replica has a store").reserved.clear();
            }
            Effect::HoldGrant { .. } | Effect::DrawGrant { .. } | Effect::ReleaseGrant => unreachable!("done above"),
            Effect::Send(message) => self.send(device, message),
            Effect::Reply { request, outcome } => self.answer(device, pg, request, outcome)?,
            Effect::Propose(proposal) => {
                let delay = self.mdm_delay(device) + if self.rng.percent(10) { 1500 * MS } else { 0 };
                let incarnation = self.nodes[&device].incarnation;
                // The primary's proposal is already on its way to the MDM, so the injected partition must not delay it.
                super::faults::partition_on_proposal(self, device, &proposal);
                self.after(delay, SimEvent::Propose(device, incarnation, proposal));
            }
            Effect::FetchConfig { pg, .. } => {
                let delay = self.mdm_delay(device);
                let incarnation = self.nodes[&device].incarnation;
                self.after(delay, SimEvent::Fetch(device, incarnation, pg));
            }
            Effect::RenewLeases => self.request_leases(device),
            Effect::Coded(effect) => self.execute_coded(device, pg, *effect, delay)?,
        }
        Ok(None)
    }
}
