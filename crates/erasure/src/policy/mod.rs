//! When a layer is worth sealing.

mod ages;
mod seal;

pub use ages::WriteAges;
pub use seal::{HolderSpace, LayerUsage, Pace, SealPolicy, settled_blocks};
