//! `pflex cluster restore`: a backup, or an empty state, becomes the store of one MDM, which then is a cluster of its own, to be grown with
//! `add-node` (rule S19).
//!
//! One member only: two stores made of two backups would be one group with two pasts.

use std::{
    fs::File,
    io::BufReader,
    path::{Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

use pflex_common::{certificate::cluster_authorities, net::Endpoint};
use pflex_proto::ids::{ClusterGeneration, ClusterId, LogTime, Revision, StoreUuid};
use ring::rand::{SecureRandom as _, SystemRandom};
use uuid::Uuid;

use super::MdmConfig;
use crate::{
    backup::{BackupError, BackupReader},
    raft::{MdmNode, RaftGroup, StoreError, StoreIdentity},
    state::{
        RestoreError as StateError, RestoredState, State,
        limits::MAX_AUTHORITIES,
        model::{Authority, Generation},
    },
};

/// Why nothing was restored; nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The file cannot be opened.
    #[error("backup {}: {source}", path.display())]
    Open {
        /// The file.
        path: PathBuf,
        /// Why not.
        source: std::io::Error,
    },
    /// The file is not whole.
    #[error("backup {}: {source}", path.display())]
    Backup {
        /// The file.
        path: PathBuf,
        /// What is wrong, and where.
        source: BackupError,
    },
    /// It is whole and yet no state.
    #[error("backup {}: {source}", path.display())]
    State {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        source: StateError,
    },
    /// The empty state that the servers are to fill cannot be made.
    #[error("cannot make an empty state: {0}")]
    Empty(#[source] StateError),
    /// The configuration is another cluster's.
    #[error("backup {} is of cluster {found}, the configuration of {expected}; set `cluster` to the backup's", path.display())]
    OtherCluster {
        /// The file.
        path: PathBuf,
        /// The file's cluster.
        found: ClusterId,
        /// The configuration's.
        expected: ClusterId,
    },
    /// The CA certificate is another cluster's.
    #[error("the CA certificate is of cluster {found}, the configuration of {expected}")]
    OtherAuthority {
        /// The certificate's cluster.
        found: ClusterId,
        /// The configuration's.
        expected: ClusterId,
    },
    /// No secret could be made.
    #[error("the system gives no randomness for a new cluster secret")]
    Randomness,
    /// The store.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// What was restored.
#[derive(Debug)]
pub struct Restored {
    /// The cluster.
    pub cluster: ClusterId,
    /// Its new generation.
    pub generation: ClusterGeneration,
    /// The revision the backup was made at.
    pub backup_revision: Revision,
    /// The store that was made.
    pub store: StoreUuid,
}

/// Makes the member's store from a backup. The whole file is checked first.
///
/// # Errors
/// See [`RestoreError`]; then there is no store that would start.
pub fn restore(config: &MdmConfig, path: &Path) -> Result<Restored, RestoreError> {
    let (restored, revision) = state_of_backup(config, path)?;
    make_store(config, &restored, revision)
}

/// The dry run of [`restore`].
///
/// # Errors
/// Those of [`restore`], except for failed writes.
pub fn check_restore(config: &MdmConfig, path: &Path) -> Result<(), RestoreError> {
    state_of_backup(config, path)?;
    Ok(RaftGroup::refuse_existing_store(&config.dir)?)
}

/// Also returns the revision that the backup was made at.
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

/// Makes the member's store without a backup; the servers fill it when they connect.
///
/// `certificates` are those of the CAs that the servers trust, as PEM, or none if the cluster has no TLS.
///
/// # Errors
/// See [`RestoreError`]; then there is no store that would start.
pub fn restore_from_servers(config: &MdmConfig, certificates: Option<&str>) -> Result<Restored, RestoreError> {
    make_store(config, &empty_state(config, certificates)?, Revision(0))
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
    let own = certificates.map(cluster_authorities).unwrap_or_default();
    if let Some((found, _)) = own.keys().find(|(cluster, _)| *cluster != config.cluster) {
        return Err(RestoreError::OtherAuthority { found: *found, expected: config.cluster });
    }
    // One generation stays free for the CA that the restored cluster makes.
    let authorities = own.into_iter().rev().take(MAX_AUTHORITIES - 1).map(|((_, generation), certificate)| Authority {
        generation: Generation(generation),
        certificate,
        between: String::new(),
        made_at_ms: 0,
        since: LogTime(0),
    });
    // Processes on other hosts are known only by their certificates, so without TLS they need an open cluster.
    let closed = certificates.is_some() || config.addresses.api.parse::<Endpoint>().is_ok_and(|api| api.is_local());
    State::without_backup(config.cluster, closed, authorities.collect(), wall_seconds(), new_secret()?)
        .map_err(RestoreError::Empty)
}

fn make_store(
    config: &MdmConfig,
    restored: &RestoredState,
    backup_revision: Revision,
) -> Result<Restored, RestoreError> {
    let store = config.store.unwrap_or_else(|| StoreUuid(Uuid::new_v4()));
    let identity = StoreIdentity { cluster: config.cluster, node: config.id, store };
    let node =
        MdmNode { raft_address: config.addresses.raft.clone(), api_address: config.addresses.api.clone(), store };
    // Term and index both begin at the restored revision, which is ahead of all earlier ones.
    let before_skip = restored.revision.get().saturating_sub(State::RESTORE_SKIP);
    RaftGroup::restore_store(&config.dir, identity, node, restored, (before_skip, before_skip))?;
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
