//! The cluster map as SDSs, SDCs and tools know it: validated types, whole updates, and the task that keeps it fresh.

mod client_cached_subset;
mod cluster_map;
mod cow_table;
pub mod id_ranges;
mod object_types;
mod snapshot_trees;
mod to_protobuf;
mod update_stream;
mod volumes;
mod watcher;

pub use cluster_map::ClusterMap;
pub use cow_table::{Table, TableKey};
pub use object_types::{Access, DeviceInfo, Limits, Mapping, MappingIdentity, PoolInfo, SdcInfo, SdsInfo, VolumeInfo};
pub use snapshot_trees::{TreeInfo, Trees, VolumeLayers};
pub use update_stream::{StreamError, UpdateSink, stream_updates};
pub use volumes::{VolumeCounts, Volumes};
pub use watcher::{Watcher, watch, watch_from};
