//! Authentication, TLS, IO tokens and encryption.

mod access_control;
mod encryption;
mod hosts;
mod io_tokens;
mod per_io_tokens;
mod three_hosts;
