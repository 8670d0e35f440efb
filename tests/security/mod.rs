//! Authentication, TLS, IO tokens and encryption.

mod access_control;
mod disks_alone;
mod encryption;
mod host_disks;
mod hosts;
mod io_tokens;
mod per_io_tokens;
mod project_clients;
mod three_hosts;
