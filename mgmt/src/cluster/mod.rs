//! The console's gRPC access to the cluster: a shared [`ClusterPoll`] every few seconds ([`monitor`]), and calls on behalf
//! of one user ([`caller`]).

mod caller;
mod certificates;
mod fill;
mod io;
mod monitor;
mod ports;
mod reading;

pub(crate) use caller::{Caller, MAX_RESPONSE_BYTES, ask, change, explain, is_logged_out};
pub(crate) use certificates::{Certificate, CertificateReader, Certificates};
pub(crate) use fill::DeviceUsage;
pub(crate) use io::{IoTotals, Rate, Traffic, VolumeIo};
pub(crate) use monitor::{ClusterView, MAX_QUEUED_NOTIFICATIONS, Monitor, POLL_CALL_TIMEOUT};
pub(crate) use reading::ClusterPoll;
