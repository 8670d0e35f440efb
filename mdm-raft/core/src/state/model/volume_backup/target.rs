//! Backup targets: an S3 bucket or a directory, the clients that may use it, and its secrets.

use std::{collections::BTreeMap, fmt};

use pflex_proto::ids::SdcId;

use super::BackupRuns;
use crate::command::proto::{BackupLocation, BackupSecrets};

/// The id of a backup target, from the same id space as snapshot barriers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct TargetId(pub u64);

/// A place that holds backups.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct BackupTarget {
    /// The target's id.
    pub id: TargetId,
    /// The target's unique name.
    pub name: String,
    /// The bucket or directory.
    pub location: BackupLocation,
    /// The clients that may run the target's jobs.
    pub workers: Vec<SdcId>,
    /// The limit of each job, in bytes per second; 0 is no limit.
    pub bandwidth_limit: u64,
    /// The target was given credentials. Unlike the secrets, this flag survives a restore of the MDMs.
    pub has_credentials: bool,
    /// The target was given an encryption key. It is never used without that key again.
    pub encrypted: bool,
    /// The interval of scheduled metadata backups; 0 if there are none.
    pub metadata_every_minutes: u32,
    /// The number of scheduled metadata backups that are kept.
    pub metadata_keep: u32,
    /// The results of the metadata backups.
    pub metadata: BackupRuns,
    /// The damage that verifications and restores have found, by backup id.
    pub damaged: BTreeMap<String, String>,
    /// The interval at which each volume's newest backup is verified; 0 if it is not.
    pub verify_every_minutes: u32,
}

impl BackupTarget {
    /// Returns the target's name in events, errors and the cluster status.
    pub fn object(&self) -> String {
        format!("backup target {}", self.name)
    }

    /// Returns the options of `pflex backup target set` that supply the secrets which `secrets` lacks.
    pub fn missing_secrets(&self, secrets: &BackupSecrets) -> Option<&'static str> {
        let lacks_credentials = self.has_credentials && secrets.access_key_id.is_empty();
        match (lacks_credentials, self.encrypted && secrets.encryption_key.is_empty()) {
            (true, true) => Some("--credentials-file FILE --key-file FILE"),
            (true, false) => Some("--credentials-file FILE"),
            (false, true) => Some("--key-file FILE"),
            (false, false) => None,
        }
    }
}

/// The credentials and the key of a target. Metadata backups omit this row.
#[derive(Clone, PartialEq, Debug)]
pub struct TargetSecrets {
    /// The target that the secrets belong to.
    pub target: TargetId,
    /// The secrets, whose `Debug` output is empty.
    pub secrets: BackupSecrets,
}

/// Omits the credentials and the key, which must never be logged.
impl fmt::Debug for BackupSecrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("BackupSecrets { .. }")
    }
}
