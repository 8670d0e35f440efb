//! Backup repositories in S3 buckets and directories. `docs/dev/backup-format.md` describes the format and the protocol
//! between writers and deleters.
//!
//! The crate knows no cluster: a backup reads a [`Source`], and a restore writes a [`Sink`]. Dropping a future cancels
//! its operation, and running the operation again resumes it.
//!
//! Reading order: `repository`, `store`, `format`, `read`, `write`, `delete`, `survey`.

mod catalog;
mod delete;
mod error;
mod format;
mod object_cache;
mod read;
mod repository;
mod store;
mod survey;
mod tasks;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod volume_io;
mod write;

pub use futures::future::BoxFuture;

pub use self::{
    delete::{Cleanup, Deleted},
    error::{Error, ErrorKind, Result},
    format::BLOCK_BYTES,
    read::{BackupReader, Losses},
    repository::{Options, Repository},
    tasks::Spawner,
    volume_io::{Extent, ExtentBatch, OnProgress, Position, Progress, Sink, Source},
    write::{Base, VolumeInput},
};
