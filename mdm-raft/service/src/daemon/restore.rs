//! `pflex cluster restore`: creates one MDM's store from a backup or from an empty state. That MDM forms a
//! single-member cluster, to be grown with `add-node` (rule S19).
//!
//! Only one member is restored, because stores from two backups would give one Raft group two histories.

use std::{
    fs::File,
    io::BufReader,
    path::{Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

use pflex_common::{certificate::cluster_cas, net::Endpoint};
use pflex_mdm_core::{
    backup::{BackupError, BackupReader},
    state::{
        RestoreError as StateError, RestoredState, State,
        limits::MAX_TRUSTED_CAS,
        model::{CaGeneration, TrustedCa},
    },
};
use pflex_mdm_raft::{MemberRecord, RaftGroup, StoreError, StoreIdentity};
use pflex_proto::ids::{ClusterGeneration, ClusterId, LogTime, Revision, StoreUuid};
use ring::rand::{SecureRandom as _, SystemRandom};
use uuid::Uuid;

use super::MdmConfig;

/// Why restoring an MDM from a metadata backup failed. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The metadata backup file to restore from cannot be opened.
    #[error("backup {}: {source}", path.display())]
    Open {
        /// The metadata backup file that cannot be opened.
        path: PathBuf,
        /// The operating system's error from opening the metadata backup file.
        source: std::io::Error,
    },
    /// The file to restore from is not a complete, readable metadata backup.
    #[error("backup {}: {source}", path.display())]
    Backup {
        /// The file that is not a complete, readable metadata backup.
        path: PathBuf,
        /// What is wrong with the metadata backup file, and where in the file.
        source: BackupError,
    },
    /// The backup file is intact, but its rows are not valid cluster metadata.
    #[error("backup {}: {source}", path.display())]
    State {
        /// The backup file whose rows are not valid cluster metadata.
        path: PathBuf,
        /// Why the rows of the backup file are not valid cluster metadata.
        source: StateError,
    },
    /// The empty metadata state, from which a restore without a backup starts, cannot be created.
    #[error("cannot restore the cluster: cannot create an empty state for the MDM: {0}")]
    Empty(#[source] StateError),
    /// The backup being restored belongs to another cluster than the MDM's configuration names.
    #[error(
        "backup {} belongs to cluster {found}, but the configuration has {expected}; set `cluster` to the backup's id",
        path.display()
    )]
    OtherCluster {
        /// The metadata backup file that belongs to another cluster than this MDM.
        path: PathBuf,
        /// The cluster that the backup being restored belongs to, which is not this MDM's.
        found: ClusterId,
        /// The cluster in this MDM's configuration, which the backup being restored does not match.
        expected: ClusterId,
    },
    /// The CA certificate given for a metadata restore belongs to another cluster than this MDM.
    #[error("the CA certificate belongs to cluster {found}, but the configuration has {expected}")]
    ForeignCa {
        /// The cluster that the CA certificate given for a metadata restore belongs to.
        found: ClusterId,
        /// The cluster in this MDM's configuration, which the CA certificate given for a restore does not match.
        expected: ClusterId,
    },
    /// The system random number generator failed during a metadata restore.
    #[error("cannot create a new cluster secret: the system random number generator failed")]
    Randomness,
    /// The MDM store that was to hold the restored metadata cannot be created.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// The result of restoring an MDM from a metadata backup.
#[derive(Debug)]
pub struct Restored {
    /// The id of the cluster whose metadata was restored.
    pub cluster: ClusterId,
    /// The restored cluster's new generation. Each restore raises it, so that MDMs from before the restore are refused.
    pub generation: ClusterGeneration,
    /// The metadata revision at which the restored backup was made.
    pub backup_revision: Revision,
    /// The uuid of the MDM store that the restore created.
    pub store: StoreUuid,
}

/// Creates the MDM's store from a backup, after verifying the whole file.
///
/// # Errors
///
/// See [`RestoreError`]. No startable store is left behind.
pub fn restore(config: &MdmConfig, path: &Path) -> Result<Restored, RestoreError> {
    let (restored, revision) = state_of_backup(config, path)?;
    make_store(config, restored, revision)
}

/// The dry run of [`restore`].
///
/// # Errors
/// Those of [`restore`], except for failed writes.
pub fn check_restore(config: &MdmConfig, path: &Path) -> Result<(), RestoreError> {
    state_of_backup(config, path)?;
    Ok(RaftGroup::refuse_existing_store(&config.dir)?)
}

/// Reads a backup file into the restored state, and also returns the revision at which the backup was made.
fn state_of_backup(config: &MdmConfig, path: &Path) -> Result<(RestoredState, Revision), RestoreError> {
    let file = File::open(path).map_err(|source| RestoreError::Open { path: path.into(), source })?;
    let damaged = |source| RestoreError::Backup { path: path.into(), source };
    let mut reader = BackupReader::new(BufReader::new(file)).map_err(damaged)?;
    let mut rows = Vec::new();
    while let Some(item) = reader.next_rows().map_err(damaged)? {
        let table = item.table;
        rows.extend(
            item.rows.into_iter().map(|(key, value)| (table, key.into_boxed_slice(), value.into_boxed_slice())),
        );
    }
    let head = reader.head();
    let found = ClusterId::from_slice(&head.cluster).unwrap_or_default();
    if found != config.cluster {
        return Err(RestoreError::OtherCluster { path: path.into(), found, expected: config.cluster });
    }
    let restored = State::restored(rows.into_iter(), wall_seconds(), new_secret()?)
        .map_err(|source| RestoreError::State { path: path.into(), source })?;
    Ok((restored, Revision(head.revision)))
}

/// Creates the MDM's store without a backup; the servers fill it from their copies of the metadata (catalogs) when they
/// connect.
///
/// `certificates` are the PEM certificates of the CAs that the servers trust, or `None` if the cluster has no TLS.
///
/// # Errors
///
/// See [`RestoreError`]. No startable store is left behind.
pub fn restore_from_servers(config: &MdmConfig, certificates: Option<&str>) -> Result<Restored, RestoreError> {
    make_store(config, empty_state(config, certificates)?, Revision(0))
}

/// The dry run of [`restore_from_servers`].
///
/// # Errors
/// Those of [`restore_from_servers`], except for failed writes.
pub fn check_restore_from_servers(config: &MdmConfig, certificates: Option<&str>) -> Result<(), RestoreError> {
    empty_state(config, certificates)?;
    Ok(RaftGroup::refuse_existing_store(&config.dir)?)
}

fn empty_state(config: &MdmConfig, certificates: Option<&str>) -> Result<RestoredState, RestoreError> {
    let own = certificates.map(cluster_cas).unwrap_or_default();
    if let Some((found, _)) = own.keys().find(|(cluster, _)| *cluster != config.cluster) {
        return Err(RestoreError::ForeignCa { found: *found, expected: config.cluster });
    }
    // Leave one slot in the list of trusted CAs free for the CA that the restored cluster creates.
    let authorities = own.into_iter().rev().take(MAX_TRUSTED_CAS - 1).map(|((_, generation), certificate)| TrustedCa {
        generation: CaGeneration(generation),
        certificate,
        cross_signed: String::new(),
        created_at_ms: 0,
        since: LogTime(0),
    });
    // Processes on other hosts are known only by their certificates, so without TLS they need a cluster that requires
    // no authentication.
    let closed = certificates.is_some() || config.addresses.api.parse::<Endpoint>().is_ok_and(|api| api.is_local());
    State::without_backup(config.cluster, closed, authorities.collect(), wall_seconds(), new_secret()?)
        .map_err(RestoreError::Empty)
}

fn make_store(
    config: &MdmConfig,
    restored: RestoredState,
    backup_revision: Revision,
) -> Result<Restored, RestoreError> {
    let restored = restored.with_former_mdms(config.apis.iter().map(ToString::to_string));
    let store = config.store.unwrap_or_else(|| StoreUuid(Uuid::new_v4()));
    let identity = StoreIdentity { cluster: config.cluster, node: config.id, store };
    let node =
        MemberRecord { raft_address: config.addresses.raft.clone(), api_address: config.addresses.api.clone(), store };
    RaftGroup::restore_store(&config.dir, identity, node, &restored)?;
    Ok(Restored { cluster: config.cluster, generation: restored.generation, backup_revision, store })
}

fn new_secret() -> Result<[u8; 32], RestoreError> {
    let mut secret = [0; 32];
    SystemRandom::new().fill(&mut secret).map_err(|_| RestoreError::Randomness)?;
    Ok(secret)
}

fn wall_seconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |elapsed| elapsed.as_secs())
}
