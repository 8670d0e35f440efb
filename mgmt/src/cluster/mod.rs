//! The console's gRPC access to the cluster: a shared [`ClusterPoll`] every few seconds ([`monitor`]), and calls on
//! behalf of one user ([`mdm_caller`]).

mod certificate_expiry;
mod device_usage;
mod io_stats;
mod management_ports;
mod mdm_caller;
mod monitor;
mod poll;

pub(crate) use certificate_expiry::{Certificate, CertificateReader, Certificates};
pub(crate) use device_usage::DeviceUsage;
pub(crate) use io_stats::{IoTotals, Rate, Traffic, VolumeIo};
pub(crate) use mdm_caller::{Caller, MAX_RESPONSE_BYTES, explain, is_logged_out, mdm_read, mdm_write};
pub(crate) use monitor::{ClusterView, MAX_QUEUED_NOTIFICATIONS, Monitor, POLL_CALL_TIMEOUT};
pub(crate) use poll::ClusterPoll;
