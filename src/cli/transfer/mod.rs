//! Commands that transfer volume data: `snapshot diff`, `volume export` and `volume import`.
//!
//! The CLI has no data path of its own. It maps the volume temporarily to a storage client and uses that client's NBD
//! server, so tokens, limits and encryption apply as for any application.

pub(super) mod client;
pub(super) mod export;
mod export_format;
mod extent_reader;
mod file_signature;
pub(super) mod import;
mod input_files;
pub(super) mod leftovers;
pub(super) mod partial_file;
mod raw_export;
mod raw_image;
mod raw_import;
pub(super) mod snapshot_diff;
mod temporary_mapping;

use pflex_proto::pb::Volume;

use super::snapshot;
use crate::{
    base::error::{Exit, Failure},
    connection::session::{Freshness, Session},
};

const FRESH: Freshness = Freshness::Linearizable;

/// The file formats of `volume export` and `volume import`.
#[derive(clap::ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
enum Format {
    /// A checksummed stream without zeros, which can be incremental.
    Pflex,
    /// A raw disk image: the volume's bytes and nothing else.
    Raw,
}

/// Finds a snapshot and checks that it is read-only, so that it cannot change while it is read.
async fn read_only_snapshot(session: &Session, name: &str) -> Result<Volume, Failure> {
    let snapshot = snapshot::find(session, FRESH, name).await?;
    if snapshot.frozen {
        return Ok(snapshot);
    }
    Err(Failure::new(
        Exit::Conflict,
        format!("snapshot {name} is writable, so it could change while it is exported or compared"),
    )
    .remedy("take a snapshot of it and use that"))
}

/// Finds the snapshot to compare `newer` with. A name without `@` refers to a snapshot of the same volume.
async fn find_base_snapshot(session: &Session, newer: &Volume, name: &str) -> Result<Volume, Failure> {
    let volume = newer.name.rsplit_once('@').filter(|_| !name.contains(['@', ':']));
    let name = volume.map_or_else(|| name.to_owned(), |(volume, _)| format!("{volume}@{name}"));
    let base = read_only_snapshot(session, &name).await?;
    if base.vtree_id == newer.vtree_id {
        return Ok(base);
    }
    Err(Failure::new(Exit::Conflict, format!("snapshots {name} and {} share no data", newer.name))
        .remedy("compare snapshots of one volume, or of a volume and its clones"))
}
