//! The repository itself: its crates, its manual and the stored samples of its releases.

mod bindings;
mod crate_graph;
mod documents;
mod fallbacks;
mod front_ends;
mod layers;
mod reference;
mod releases;
mod scripts;
mod type_sizes;
