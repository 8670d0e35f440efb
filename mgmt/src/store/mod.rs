//! The console's own SQLite file, `mgmt.db`: sessions, alert history, metric samples and settings.
//!
//! One connection behind a lock: writes are few, and reads take milliseconds at most. Commits are not synced, because
//! losing the last ones on power loss affects no cluster data. Only the owner can read the file, because it holds
//! tokens.

mod alerts;
mod metric_samples;
mod object_samples;
mod sessions;
mod settings;

use std::{
    fs::{self, Permissions},
    io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use rusqlite::Connection;
use rusqlite_migration::{M, Migrations};

pub(crate) use sessions::SessionRow;

/// Schema migrations of the console's SQLite database, each applied once, in order. Append only.
const MIGRATIONS: &[M<'_>] = &[M::up(include_str!("schema_1.sql"))];

/// Tables that older releases can ignore. They are created without a version step, because a release refuses a file of
/// a higher version, which would prevent a downgrade.
const ADDED_TABLES: &str = include_str!("object_samples/table.sql");

/// Why the console's database cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// Creating the console database's directory or file, or setting its permissions, failed.
    #[error("cannot create the console's database {path}")]
    File {
        /// The console's database file, which could not be created or given its permissions.
        path: PathBuf,
        /// The I/O error from creating the console's database file or setting its permissions.
        #[source]
        source: io::Error,
    },
    /// SQLite returned an error for the web console's database.
    #[error(
        "the console's database failed; if `mgmt.db` is corrupt, move it away and restart the console to create a \
         new one"
    )]
    Sql(#[from] rusqlite::Error),
    /// Migrating the schema of the console's database failed; the file may be from a newer release.
    #[error("cannot migrate the console's database")]
    Migration(#[from] rusqlite_migration::Error),
}

/// Handle to the console's SQLite database. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Store {
    connection: Arc<Mutex<Connection>>,
    /// Whether the last database operation failed. Metric samples are written continually, so this is always current.
    last_operation_failed: Arc<AtomicBool>,
}

impl Store {
    /// Opens or creates the web console's SQLite database, `mgmt.db`, in `dir`.
    pub(crate) fn open(dir: &Path) -> Result<Self, StoreError> {
        let path = dir.join("mgmt.db");
        let failed = |source| StoreError::File { path: path.clone(), source };
        fs::create_dir_all(dir).map_err(failed)?;
        // Restrict permissions before SQLite writes anything; its side files inherit them.
        let file = fs::File::options().create(true).append(true).open(&path).map_err(failed)?;
        file.set_permissions(Permissions::from_mode(0o600)).map_err(failed)?;
        // Close the file before SQLite opens it: closing any descriptor of a file releases all of the process's POSIX
        // locks on it. Without SQLite's lock, an outside reader assumes that it is the last connection and deletes the
        // write-ahead log that this process still writes to.
        drop(file);
        Self::initialize(Connection::open(&path)?)
    }

    fn initialize(mut connection: Connection) -> Result<Self, StoreError> {
        connection.pragma_update(None, "journal_mode", "WAL")?;
        connection.pragma_update(None, "synchronous", "NORMAL")?;
        Migrations::from_slice(MIGRATIONS).to_latest(&mut connection)?;
        connection.execute_batch(ADDED_TABLES)?;
        Ok(Self { connection: Arc::new(Mutex::new(connection)), last_operation_failed: Arc::default() })
    }

    #[cfg(test)]
    pub(crate) fn in_memory() -> Self {
        Self::initialize(Connection::open_in_memory().unwrap()).unwrap()
    }

    /// Runs `work` on the SQLite connection, in a blocking thread.
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Connection) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T, StoreError> {
        let connection = Arc::clone(&self.connection);
        let done = tokio::task::spawn_blocking(move || {
            work(&mut connection.lock().expect("no code panics while it holds this lock"))
        });
        let done = done.await.expect("work on the database does not panic and is not cancelled");
        self.last_operation_failed.store(done.is_err(), Relaxed);
        Ok(done?)
    }

    pub(crate) fn is_healthy(&self) -> bool {
        !self.last_operation_failed.load(Relaxed)
    }
}

/// Converts to SQLite's signed integer. Ids and wall-clock times never overflow it.
fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

fn unsigned(value: i64) -> u64 {
    u64::try_from(value).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_failing_database_is_unhealthy_until_it_recovers() {
        let store = Store::in_memory();
        assert!(store.run(|connection| connection.execute("DELETE FROM nothing", [])).await.is_err());
        assert!(!store.is_healthy());
        store.setting("webhook").await.unwrap();
        assert!(store.is_healthy());
    }

    #[test]
    fn the_migrations_are_valid_and_the_file_is_owner_only() {
        Migrations::from_slice(MIGRATIONS).validate().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a/b");
        drop(Store::open(&path).unwrap());
        drop(Store::open(&path).unwrap());
        assert_eq!(fs::metadata(path.join("mgmt.db")).unwrap().permissions().mode() & 0o777, 0o600);
    }

    /// Checks SQLite's file lock directly. A test with an outside reader would miss a lost lock: the bundled SQLite
    /// tolerates that, but an older `sqlite3` does not.
    #[test]
    fn an_open_store_holds_the_lock_that_outside_readers_respect() {
        let dir = tempfile::tempdir().unwrap();
        let _store = Store::open(dir.path()).unwrap();
        let database = dir.path().join("mgmt.db").canonicalize().unwrap();
        let mut descriptors = fs::read_dir("/proc/self/fd").unwrap().map(Result::unwrap);
        let descriptor = descriptors.find(|entry| fs::read_link(entry.path()).is_ok_and(|file| file == database));
        let info = fs::read_to_string(Path::new("/proc/self/fdinfo").join(descriptor.unwrap().file_name())).unwrap();
        assert!(info.lines().any(|line| line.starts_with("lock:")), "{info}");
    }
}
