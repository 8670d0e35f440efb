//! The fields of `proto/pflex/{mdm,properties}.proto` that the chaos run uses, under the same names.
//!
//! They are declared again here, so that an incompatible change of the public API fails the run.

use std::collections::BTreeMap;

use prost::Message;

pub(crate) const ACCESS_READ_WRITE: i32 = 2;
pub(crate) const ENTITY_KIND_VOLUME: i32 = 6;

/// A request whose fields all have their defaults, or a reply whose fields are ignored.
#[derive(Clone, Copy, Message)]
pub(crate) struct Empty {}

#[derive(Clone, Copy, Message)]
pub(crate) struct RequestId {
    #[prost(uint64, tag = "1")]
    pub(crate) client_id: u64,
    #[prost(uint64, tag = "2")]
    pub(crate) sequence: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) low_water: u64,
}

#[derive(Clone, Message)]
pub(crate) struct OpenClientRequest {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
}

#[derive(Clone, Message)]
pub(crate) struct OpenClientReply {
    #[prost(uint64, tag = "1")]
    pub(crate) client_id: u64,
}

#[derive(Clone, Message)]
pub(crate) struct ClusterStatus {
    #[prost(uint64, tag = "17")]
    pub(crate) cluster_generation: u64,
}

#[derive(Clone, Message)]
pub(crate) struct ListSdcsReply {
    #[prost(message, repeated, tag = "1")]
    pub(crate) sdcs: Vec<SdcRow>,
}

#[derive(Clone, Message)]
pub(crate) struct SdcRow {
    #[prost(message, optional, tag = "1")]
    pub(crate) sdc: Option<Sdc>,
}

#[derive(Clone, Message)]
pub(crate) struct Sdc {
    #[prost(uint32, tag = "1")]
    pub(crate) id: u32,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
}

#[derive(Clone, Message)]
pub(crate) struct ListVolumesReply {
    #[prost(message, repeated, tag = "1")]
    pub(crate) volumes: Vec<Volume>,
}

#[derive(Clone, Message)]
pub(crate) struct Volume {
    #[prost(uint64, tag = "1")]
    pub(crate) id: u64,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    #[prost(uint64, tag = "4")]
    pub(crate) size_bytes: u64,
    #[prost(message, repeated, tag = "9")]
    pub(crate) mappings: Vec<Mapping>,
}

#[derive(Clone, Message)]
pub(crate) struct Mapping {
    #[prost(uint32, tag = "1")]
    pub(crate) sdc_id: u32,
}

#[derive(Clone, Message)]
pub(crate) struct CreateVolumeRequest {
    #[prost(message, optional, tag = "1")]
    pub(crate) request: Option<RequestId>,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    #[prost(string, tag = "3")]
    pub(crate) pool: String,
    #[prost(uint64, tag = "4")]
    pub(crate) size_bytes: u64,
}

#[derive(Clone, Message)]
pub(crate) struct RenameRequest {
    #[prost(message, optional, tag = "1")]
    pub(crate) request: Option<RequestId>,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    #[prost(string, tag = "3")]
    pub(crate) new_name: String,
}

#[derive(Clone, Message)]
pub(crate) struct ResizeVolumeRequest {
    #[prost(message, optional, tag = "1")]
    pub(crate) request: Option<RequestId>,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    #[prost(uint64, tag = "3")]
    pub(crate) size_bytes: u64,
}

#[derive(Clone, Message)]
pub(crate) struct DeleteRequest {
    #[prost(message, optional, tag = "1")]
    pub(crate) request: Option<RequestId>,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
}

#[derive(Clone, Message)]
pub(crate) struct MapVolumeIfRequest {
    #[prost(message, optional, tag = "1")]
    pub(crate) request: Option<RequestId>,
    #[prost(string, tag = "2")]
    pub(crate) volume: String,
    #[prost(string, tag = "3")]
    pub(crate) sdc: String,
    #[prost(int32, tag = "4")]
    pub(crate) access: i32,
    #[prost(bool, tag = "7")]
    pub(crate) exclusive: bool,
}

#[derive(Clone, Message)]
pub(crate) struct UnmapVolumeRequest {
    #[prost(message, optional, tag = "1")]
    pub(crate) request: Option<RequestId>,
    #[prost(string, tag = "2")]
    pub(crate) volume: String,
    #[prost(string, tag = "3")]
    pub(crate) sdc: String,
}

#[derive(Clone, Message)]
pub(crate) struct MappingReply {
    #[prost(message, optional, tag = "1")]
    pub(crate) volume: Option<Volume>,
}

#[derive(Clone, Message)]
pub(crate) struct SetLabelsRequest {
    #[prost(message, optional, tag = "1")]
    pub(crate) request: Option<RequestId>,
    #[prost(int32, tag = "2")]
    pub(crate) kind: i32,
    #[prost(string, tag = "3")]
    pub(crate) name: String,
    #[prost(btree_map = "string, string", tag = "4")]
    pub(crate) labels: BTreeMap<String, String>,
}

#[derive(Clone, Message)]
pub(crate) struct ListPropertiesReply {
    #[prost(message, repeated, tag = "1")]
    pub(crate) rows: Vec<PropertiesRow>,
}

#[derive(Clone, Message)]
pub(crate) struct PropertiesRow {
    #[prost(string, tag = "3")]
    pub(crate) name: String,
    #[prost(btree_map = "string, string", tag = "4")]
    pub(crate) labels: BTreeMap<String, String>,
}
