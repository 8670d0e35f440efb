//! The cluster map as SDSs, SDCs and tools know it: validated types and whole updates.

mod client_cached_subset;
mod cluster_map;
mod cow_table;
mod directory;
pub mod id_ranges;
mod object_types;
mod snapshot_trees;
mod to_protobuf;
mod volumes;

pub use cluster_map::ClusterMap;
pub use cow_table::{Table, TableKey};
pub use object_types::{Access, DeviceInfo, Limits, Mapping, MappingIdentity, PoolInfo, SdcInfo, SdsInfo, VolumeInfo};
pub use snapshot_trees::{TreeInfo, Trees, VolumeLayers};
pub use volumes::{VolumeCounts, Volumes};
