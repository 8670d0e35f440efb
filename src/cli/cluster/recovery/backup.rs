//! `pflex cluster backup`, and the verification of a backup file.
//!
//! The backup is written to a temporary file, synced, verified to its end, and only then linked to its final name,
//! which must not exist. A file with the final name is therefore always complete.

use std::{
    fs::{self, File},
    io::{self, BufReader, Write as _},
    path::{Path, PathBuf},
};

use pflex_common::durable_file;
use pflex_mdm_core::backup::{BackupReader, Head};
use pflex_proto::{ids::ClusterId, pb::BackupRequest, rpc};
use tokio::time::Instant;

use crate::{
    base::error::{Exit, Failure},
    cli::cluster::CommandEnv,
    connection::session::{Freshness, Session},
    output::{Document, Record},
};

/// Summary of a metadata backup file that was verified to its end.
pub(crate) struct VerifiedBackup {
    pub(crate) head: Head,
    rows: u64,
    bytes: u64,
}

/// Writes a backup of the cluster's metadata to `path`.
pub(crate) async fn back_up(env: &CommandEnv, path: &Path, fresh: Freshness) -> Result<(), Failure> {
    let what = format!("back up the cluster to {}", path.display());
    // Fail early if the backup file exists. Only the hard link that names the finished file rules out a race.
    if path.exists() {
        return Err(already_exists(&what));
    }
    let session = env.session()?;
    let partial = PartialFile::create(path, &what)?;
    receive(&session, &what, fresh, &partial.0).await?;
    let checked = verify(&partial.0).map_err(|failure| Failure::new(failure.exit(), format!("{what}: {failure}")))?;
    match fs::hard_link(&partial.0, path) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Err(already_exists(&what)),
        Err(error) => return Err(Failure::io(&what, error)),
    }
    drop(partial);
    durable_file::sync_parent(path)
        .map_err(|error| Failure::new(Exit::Failed, format!("{what}: {error}")).cause(error))?;
    env.print(&Document::One(record(path, &checked)))
}

async fn receive(session: &Session, what: &str, fresh: Freshness, path: &Path) -> Result<(), Failure> {
    let deadline = Instant::now() + session.timeout().max(crate::cli::cluster::LONG_TIMEOUT);
    let request = BackupRequest { stale: fresh.is_stale() };
    let mut parts =
        session.admin(fresh).await?.stream(rpc::Cluster::backup, request).await.map_err(session.failed(what))?;
    let mut file = File::options().append(true).open(path).map_err(|error| Failure::io(what, error))?;
    loop {
        let part = tokio::time::timeout_at(deadline, parts.message()).await;
        let part = part.map_err(|_| {
            Failure::new(
                Exit::TimedOut,
                format!("{what}: the MDM stopped sending before the backup was complete; run the command again"),
            )
        })?;
        match part.map_err(|status| Failure::status(what, status))? {
            Some(part) => file.write_all(&part.data).map_err(|error| Failure::io(what, error))?,
            None => break,
        }
    }
    file.sync_all().map_err(|error| Failure::io(what, error))
}

/// Verifies a metadata backup file by reading it to its end.
pub(crate) fn verify(path: &Path) -> Result<VerifiedBackup, Failure> {
    let what = format!("read backup {}", path.display());
    let file = File::open(path).map_err(|error| Failure::io(&what, error))?;
    let bytes = file.metadata().map_err(|error| Failure::io(&what, error))?.len();
    let refused = |error| Failure::new(Exit::Conflict, format!("backup {}: {error}", path.display())).cause(error);
    let mut reader = BackupReader::new(BufReader::new(file)).map_err(refused)?;
    let mut rows = 0;
    while let Some(item) = reader.next_rows().map_err(refused)? {
        rows += item.rows.len() as u64;
    }
    Ok(VerifiedBackup { head: reader.head().clone(), rows, bytes })
}

fn already_exists(what: &str) -> Failure {
    Failure::new(Exit::Conflict, format!("{what}: the file already exists"))
        .remedy("a backup never overwrites; choose another name")
}

pub(crate) fn record(path: &Path, checked: &VerifiedBackup) -> Record {
    let cluster = ClusterId::from_slice(&checked.head.cluster).map(|id| id.to_string()).unwrap_or_default();
    Record::new(path.display().to_string())
        .column("file", "FILE", path.display().to_string())
        .column("cluster_id", "CLUSTER", cluster)
        .column("revision", "REVISION", checked.head.revision)
        .column("rows", "ROWS", checked.rows)
        .column("bytes", "BYTES", checked.bytes)
}

/// The temporary file of a backup in progress; deleted on drop.
struct PartialFile(PathBuf);

impl PartialFile {
    fn create(path: &Path, what: &str) -> Result<Self, Failure> {
        let mut name = path.file_name().unwrap_or_default().to_owned();
        name.push(format!(".partial-{}", std::process::id()));
        let partial = path.with_file_name(name);
        // Only the owner may read the file: a metadata backup holds no secrets, but it describes the whole cluster.
        let mut options = File::options();
        options.write(true).create_new(true);
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        options.open(&partial).map_err(|error| Failure::io(what, error))?;
        Ok(Self(partial))
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // A failed deletion is harmless: the `.partial` suffix marks the file as an incomplete backup.
        drop(fs::remove_file(&self.0));
    }
}
