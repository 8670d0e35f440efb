//! Content checks, and the comparison of replicas.

mod content_checks;
mod differences;
mod rewrites;
mod strays;
