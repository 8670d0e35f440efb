//! The console's gRPC access to the cluster: a shared [`Reading`] every few seconds ([`monitor`]), and calls on behalf
//! of one user ([`caller`]).

mod caller;
mod certificates;
mod fill;
mod io;
mod monitor;
mod ports;
mod reading;

pub(crate) use caller::{Caller, MOST_ANSWER_BYTES, ask, change, explain, is_logged_out};
pub(crate) use certificates::{Certificate, CertificateReader, Certificates};
pub(crate) use fill::Fill;
pub(crate) use io::{Io, Rate, Traffic, VolumeIo};
pub(crate) use monitor::{MOST_UNTOLD, Monitor, READING_PATIENCE, View};
pub(crate) use reading::Reading;
