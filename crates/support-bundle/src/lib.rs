//! What the support bundles of the command line and of the console share: the archive, the redaction of secrets, and
//! the collection of each process's health and metrics.
//!
//! A bundle is needed most when the cluster is broken, so a part that cannot be collected is listed as missing and
//! collection continues.

mod archive;
mod process_pages;
mod redact;

pub use archive::{Archive, Part};
pub use process_pages::process_pages;
pub use redact::REDACTED;
