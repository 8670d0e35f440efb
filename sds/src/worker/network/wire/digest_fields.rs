//! Wire encoding of the digests by which replicas are compared. Each block is its layer, its number, a tag, and its
//! digest or stripe if it has one.

use pflex_proto::{codec::CodecError, ids::LayerId};

use super::{Decoder, Encoder};
use crate::{
    replication::{BlockState, Digest, Digests, LayerBlock, LayerSelection},
    worker::context::page_limits::PAGE_BLOCKS,
};

/// Maximum layers that a message names. A tree with more would not fit into a frame.
pub(super) const MAX_LAYERS: usize = 256 << 10;

const ZEROS: u8 = 0;
const DATA: u8 = 1;
const UNKNOWN: u8 = 2;
const CODED: u8 = 3;

impl Encoder<'_> {
    pub(super) fn selection(&mut self, layers: &LayerSelection) -> &mut Self {
        let only: Option<Vec<LayerId>> = layers.only.as_ref().map(|only| only.iter().copied().collect());
        self.put(&layers.from).put(&layers.until).put(&only.is_some());
        self.list(&only.unwrap_or_default(), |encoder, layer| _ = encoder.put(layer))
    }

    pub(super) fn digests(&mut self, digests: &Digests) -> &mut Self {
        let blocks: Vec<_> = digests.blocks.iter().collect();
        self.selection(&digests.layers).list(&blocks, |encoder, (at, state)| {
            encoder.put(&at.layer).put(&(at.block as u8));
            match state {
                BlockState::Zeros => _ = encoder.put(&ZEROS),
                BlockState::Data(digest) => encoder.put(&DATA).out.extend_from_slice(&digest.0),
                BlockState::Unknown => _ = encoder.put(&UNKNOWN),
                BlockState::Coded(stripe) => _ = encoder.put(&CODED).put(&stripe.epoch).put(&stripe.counter),
            }
        })
    }
}

impl Decoder<'_> {
    pub(super) fn selection(&mut self) -> Result<LayerSelection, CodecError> {
        let from = self.get()?;
        let until = self.get()?;
        let is_restricted: bool = self.get()?;
        let only = self.list(MAX_LAYERS, Self::get)?;
        Ok(LayerSelection { from, until, only: is_restricted.then(|| only.into_iter().collect()) })
    }

    pub(super) fn digests(&mut self) -> Result<Digests, CodecError> {
        let layers = self.selection()?;
        let blocks = self.list(PAGE_BLOCKS, |decoder| {
            let at = LayerBlock { layer: decoder.get()?, block: decoder.get::<u8>()?.into() };
            let state = match decoder.get::<u8>()? {
                ZEROS => BlockState::Zeros,
                DATA => {
                    let bytes = decoder.body.take(size_of::<Digest>())?;
                    BlockState::Data(Digest(bytes.try_into().expect("as many bytes as were taken")))
                }
                UNKNOWN => BlockState::Unknown,
                CODED => BlockState::Coded(decoder.stripe_id()?),
                other => return Err(CodecError::BadTag { what: "state of a block", value: other.into() }),
            };
            Ok((at, state))
        })?;
        Ok(Digests { tree: self.tree(), layers, blocks: blocks.into_iter().collect() })
    }
}
