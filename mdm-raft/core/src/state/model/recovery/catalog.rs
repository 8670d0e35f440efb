//! What a restored cluster keeps in order to adopt the catalogs (stored cluster maps) of its servers (safety rule S19).

use pflex_proto::ids::{LogTime, ProcessId, Revision, SdsId};

/// Marks a cluster that was restored by a release whose servers keep catalogs (stored cluster maps). Other restored
/// clusters apply commands as 0.3.0 does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CatalogRecovery {
    /// The last server id of the backup and the catalogs. An unknown server up to this id was removed.
    pub last_server: SdsId,
    /// There was no backup: the cluster is rebuilt from the servers alone.
    pub without_backup: bool,
}

/// A part of the catalog (stored cluster map) that a server is uploading after a restore. One upload runs at a time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CatalogPart {
    /// Index, from 0, of this part of the stored cluster map that a server uploads after a restore.
    pub index: u32,
    /// The server process that uploads its stored cluster map after a restore.
    pub process: ProcessId,
    /// The revision of the stored cluster map that the server is uploading after a restore.
    pub revision: Revision,
    /// When this part of the server's stored cluster map arrived at the MDM.
    pub at: LogTime,
    /// A piece of the encoded `pflex.v1.ClusterMap` that a server uploads after a restore.
    pub bytes: Vec<u8>,
}
