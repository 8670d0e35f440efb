//! Makes the simulator's PGs of a few chunks behave like large ones: lists have many pages, a resync compares just one
//! chunk ahead and tracks just one that it cannot copy, and joiners are often full.

use pflex_proto::ids::{DeviceId, PgId};

use super::{store::Data, world::World};
use crate::{Body, Message, RoleName};

/// The settings and counters of a simulation with small list pages.
pub(super) struct SmallPages {
    /// The number of chunks that one page examines.
    pub(super) chunks: usize,
    /// The pages that primaries requested after the first, and those that followed another without a request.
    pub(super) counts: (u64, u64),
}

impl SmallPages {
    pub(super) fn on_send(&mut self, message: &Message<Data>) {
        match &message.body {
            Body::ListMore { .. } => self.counts.0 += 1,
            Body::VersionList { more: true, .. } => self.counts.1 += 1,
            _ => {}
        }
    }
}

impl World {
    pub(super) fn with_small_pages(mut self, seed: u64) -> Self {
        self.small_pages = Some(SmallPages { chunks: 1 + usize::from(seed % 5 < 2), counts: (0, 0) });
        self.nodes.values_mut().for_each(|node| node.resync_backlog = 1);
        self
    }

    /// Returns the chance, in percent, that a replica has space for another chunk.
    pub(super) fn reservation_chance(&self, device: DeviceId, pg: PgId) -> u64 {
        let is_joiner = || self.nodes[&device].pgs[&pg].status().role == RoleName::Joiner;
        if self.small_pages.is_some() && self.faulty && is_joiner() { 70 } else { 97 }
    }
}
