//! The daemons' default ports. With separate hosts they are used as they are; on a single host `up` adds an offset.

/// The default port of the metadata manager's (MDM's) client API.
pub const API: u16 = 8001;
/// The MDM's Raft port, for the other MDMs.
pub const RAFT: u16 = 8002;
/// The SDS's data port: block IO, replication and leases.
pub const DATA: u16 = 9700;
/// The SDS's control port, for the MDMs.
pub const SDS_CONTROL: u16 = 9100;
/// The SDS's management port, for operators.
pub const SDS_MANAGEMENT: u16 = 9200;
/// The SDC's control port, for the MDMs.
pub const SDC_CONTROL: u16 = 8003;
/// The SDC's management port, for operators.
pub const SDC_MANAGEMENT: u16 = 8004;
/// The SDC's NBD port, for applications.
pub const NBD: u16 = 8005;
/// The port of an SDC that is a worker of replication, for the other cluster's workers.
pub const PEER: u16 = 8006;
