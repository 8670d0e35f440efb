//! The cluster map, and the task that keeps it fresh.

mod update_stream;
mod watcher;

pub use pflex_base::map::*;
pub use update_stream::{StreamError, UpdateSink, stream_updates};
pub use watcher::{Watcher, watch, watch_from};
