//! The TLS credentials of a process that belongs to a cluster, shared by the daemons and the client library.
//!
//! [`TlsSettings`] is what the configuration says, [`Certificates`] are the files and their renewal, [`tls_context`]
//! loads them, and [`maintain`] keeps them up to date while the process runs.

mod certificate_files_renewal;
mod tls_migration;
mod tls_settings;

pub use certificate_files_renewal::{CertificateError, Certificates, DUE as RENEWAL_DUE};
pub use tls_migration::maintain;
pub use tls_settings::{DATA_PLANE, TLS_CERTIFICATES, TLS_MODE, TRUST_LOOPBACK, TlsKeys, TlsSettings, tls_context};
