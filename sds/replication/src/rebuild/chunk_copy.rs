//! The primary's progress in copying one chunk stack to a joiner, a page of layers at a time (safety rule S10).
//!
//! **Invariant:** a layer is skipped in the locked pass only if no write to it was ordered since the pre-copy began,
//! and the joiner still has what the pre-copy brought.

use std::{collections::BTreeSet, sync::Arc};

use pflex_proto::{
    ids::{ChunkId, LayerId},
    layer_tree::{LayerResolution, Tree},
};

use crate::{
    digests::{Digests, LayerSelection},
    message::Body,
    types::Round,
};

/// One pass over a chunk stack.
#[derive(Debug)]
pub(super) struct ChunkCopy {
    pub(super) waiting_for: WaitingFor,
    /// With layers a stack may hold 64 MiB or more, so it is first copied while writes continue.
    pub(super) precopy: bool,
    /// The layers that were written during this pass.
    pub(super) written: BTreeSet<LayerId>,
    pub(super) has_sent_all: bool,
    /// The layers that this pass has yet to copy.
    left: LayerSelection,
}

/// Which side must act next on a chunk. A slow local store must not count as a joiner timeout.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum WaitingFor {
    Joiner,
    OwnStore,
}

impl ChunkCopy {
    /// Begins a pass. After a pre-copy, `written_since` has the layers that were written since it began.
    pub(super) fn new(has_layers: bool, written_since: Option<BTreeSet<LayerId>>) -> Self {
        Self {
            waiting_for: WaitingFor::Joiner,
            precopy: has_layers && written_since.is_none(),
            written: BTreeSet::new(),
            has_sent_all: false,
            left: written_since.map_or(LayerSelection::ALL, LayerSelection::only),
        }
    }

    /// Returns the request for the joiner's next page.
    pub(super) fn request<D>(&mut self, round: Round, chunk: ChunkId, tree: Option<Arc<Tree>>) -> Body<D> {
        self.waiting_for = WaitingFor::Joiner;
        match (&tree, &mut self.left.only) {
            (None, _) => self.left = LayerSelection::ALL,
            (Some(tree), Some(only)) => {
                let live = |layer: &LayerId| match tree.resolve(*layer) {
                    LayerResolution::Live(live) => Some(live),
                    LayerResolution::Newer => Some(*layer),
                    LayerResolution::Unreferenced => None,
                };
                *only = only.iter().filter_map(live).collect();
            }
            (Some(_), None) => {}
        }
        Body::DigestsRequest { round, chunk, tree, layers: self.left.clone() }
    }

    /// Returns the digests for which to read a delta; `None` if they are not the ones requested.
    pub(super) fn on_digests(&mut self, digests: Digests) -> Option<Digests> {
        // A joiner that has lost the chunk's row since an earlier page drops those pages too (S13).
        if digests.is_empty() {
            self.left = LayerSelection::ALL;
        }
        let theirs = digests.answering(&self.left)?;
        self.waiting_for = WaitingFor::OwnStore;
        Some(theirs)
    }

    /// Notes that a page is being sent. One that was read while its layers `may_have_merged` is compared again.
    pub(super) fn on_delta(&mut self, next: Option<LayerId>, may_have_merged: bool) {
        self.waiting_for = WaitingFor::Joiner;
        match next {
            _ if may_have_merged => {}
            Some(next) => self.left.from = next,
            None => self.has_sent_all = true,
        }
    }
}
