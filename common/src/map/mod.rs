//! The cluster map as SDSs, SDCs and tools know it: validated types, whole updates, and the task that keeps it fresh.

mod cluster_map;
pub mod id_ranges;
mod kept;
mod layers;
mod messages;
mod objects;
mod table;
mod watcher;

pub use cluster_map::ClusterMap;
pub use layers::{TreeInfo, VolumeLayers};
pub use objects::{Access, DeviceInfo, Limits, Mapping, PoolInfo, SdcInfo, SdsInfo, VolumeInfo};
pub use table::{Table, TableKey};
pub use watcher::{Watcher, watch, watch_from};
