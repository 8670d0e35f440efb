//! Space granted in advance (safety rule S4): the stores' side, and the check that a granted write has its space.
//!
//! Only some simulations have grants. In the others no request for one is answered, as with an older release.

use pflex_proto::ids::{DeviceId, LayerId, PgId};

use super::{
    store::Data,
    world::{Item, MS, World},
};
use crate::{Body, Effect, Event, Message, OrderedWrite, ReservationId, RoleName, Space};

/// The counters of a simulation with grants.
#[derive(Default)]
pub(super) struct Grants {
    /// How many writes drew a chunk on a secondary, and how many drew blocks.
    pub(super) drawn: (u64, u64),
}

impl World {
    pub(super) fn with_grants(mut self) -> Self {
        self.grants = Some(Grants::default());
        self
    }

    /// Returns whether a write to an existing chunk claims to need space. The few chunks are soon all created.
    pub(super) fn pretends_to_create(&mut self) -> bool {
        self.grants.is_some() && self.rng.percent(60)
    }

    /// Executes an effect if it concerns grants, and otherwise returns it.
    pub(super) fn execute_grant(
        &mut self,
        device: DeviceId,
        pg: PgId,
        effect: Effect<Data>,
    ) -> Result<Option<Effect<Data>>, String> {
        let has_grants = self.grants.is_some();
        let is_short = self.is_short(device);
        let store = self.nodes.get_mut(&device).and_then(|node| node.stores.get_mut(&pg));
        match (effect, store) {
            (Effect::HoldGrant { .. } | Effect::Send(Message { body: Body::HoldGrant { .. }, .. }), _)
                if !has_grants => {}
            (Effect::HoldGrant { id, space }, Some(store)) => {
                let granted = !is_short && self.rng.percent(97);
                if granted {
                    store.granted = space;
                }
                let delay = self.rng.below(40 * MS);
                self.node_after(delay, device, Item::Pg(pg, Event::GrantHeld { id, granted }));
            }
            (Effect::DrawGrant { space }, Some(store)) => {
                store.drawn = if store.granted.covers(space) { space } else { Space::NONE };
                store.granted = store.granted.minus(space);
                store.taken = store.drawn.blocks;
            }
            (Effect::ReleaseGrant, Some(store)) => store.granted = Space::NONE,
            (effect, _) => {
                if let Effect::Apply { write, .. } = &effect {
                    self.check_granted(device, pg, write)?;
                }
                return Ok(Some(effect));
            }
        }
        Ok(None)
    }

    /// Recalls a PG's grant while its device is short of space.
    pub(super) fn recall_grant(&mut self, device: DeviceId, pg: PgId) -> Result<(), String> {
        let holds = self.nodes[&device].stores.get(&pg).is_some_and(|store| store.granted != Space::NONE);
        if holds && self.is_short(device) { self.step(device, pg, Event::RecallGrant) } else { Ok(()) }
    }

    /// Checks that no replica holds a grant.
    pub(super) fn check_no_grants(&self) -> Result<(), String> {
        let mut stores = self.nodes.values().flat_map(|node| node.stores.iter().map(|store| (node.device, store)));
        match stores.find(|(_, (_, store))| store.granted != Space::NONE) {
            Some((device, (pg, store))) => Err(format!("S4: pg {pg} on {device} leaks a grant: {:?}", store.granted)),
            None => Ok(()),
        }
    }

    /// Each device is short of space for half a second in every seven.
    fn is_short(&self, device: DeviceId) -> bool {
        self.faulty && (self.now / (500 * MS) + 3 * u64::from(device.0)).is_multiple_of(14)
    }

    /// Checks that an in-sync replica held the space of a granted write until now.
    fn check_granted(&mut self, device: DeviceId, pg: PgId, write: &OrderedWrite<Data>) -> Result<(), String> {
        let Some(grants) = &mut self.grants else { return Ok(()) };
        let node = self.nodes.get_mut(&device).expect("known node");
        let drawn = std::mem::take(&mut node.stores.get_mut(&pg).expect("a replica has a store").drawn);
        let must_hold = match node.pgs[&pg].status().role {
            RoleName::Joiner => false,
            RoleName::Serving => write.layer != LayerId(0),
            _ => true,
        };
        if !must_hold || write.reservation != Some(ReservationId::GRANT) {
            return Ok(());
        }
        if drawn != Space::of_write(write.layer, write.extent) {
            return Err(format!("S4: pg {pg}: {write:?} is ordered on a grant that {device} does not hold"));
        }
        grants.drawn = (grants.drawn.0 + u64::from(drawn.chunks), grants.drawn.1 + u64::from(drawn.blocks > 0));
        Ok(())
    }
}
