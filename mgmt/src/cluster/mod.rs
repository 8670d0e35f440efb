//! The console's gRPC access to the cluster: a shared [`ClusterPoll`] every few seconds ([`polling_loop`]), and calls
//! on behalf of one user ([`caller`]).

mod caller;
mod certificate_expiry;
mod device_usage;
mod io_load;
mod io_stats;
mod name;
mod object_stats;
mod offsite;
mod polling_loop;
mod query_management_ports;
pub(crate) mod recent_events;
mod state_snapshot;
mod stats_collector;
mod volume_moves;

pub(crate) use crate::object_history::Object;
pub(crate) use caller::{Caller, explain, is_logged_out};
pub(crate) use certificate_expiry::{Certificate, CertificateReader, Certificates};
pub(crate) use device_usage::DeviceUsage;
pub(crate) use io_stats::{Attachments, IoTotals, Rate, Traffic, VolumeIo};
pub(crate) use name::ClusterName;
pub(crate) use offsite::{Offsite, is_unfinished};
pub(crate) use polling_loop::{ClusterView, MAX_QUEUED_NOTIFICATIONS, Monitor, POLL_CALL_TIMEOUT};
pub(crate) use state_snapshot::{ClusterPoll, is_serving};
pub(crate) use stats_collector::ComponentStats;
pub(crate) use volume_moves::VolumeMove;
