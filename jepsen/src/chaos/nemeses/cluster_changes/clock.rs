//! Wall clock jumps of single daemons. Every daemon runs under libfaketime, which reads an offset from a file in the
//! daemon's directory. Monotonic clocks, and the clock of this machine, are not affected.

use std::{
    fs::{self, File},
    io::{self, Read as _, Seek as _, SeekFrom},
    path::PathBuf,
    time::{SystemTime, UNIX_EPOCH},
};

use rand::RngExt as _;

use crate::{
    chaos::nemeses::{
        Nemesis, Round,
        steps::{self, STEP_TIMEOUT, Stateless},
    },
    cluster::{Cluster, ClusterError, Process, Role},
};

/// The orders of magnitude of a jump, in seconds. Each is multiplied by 1 to 9.
const SCALES: [i64; 4] = [5, 60, 3_600, 86_400];
/// What a daemon logs for `pflex log-level`.
const LOG_MARKER: &str = "log filter changed";

/// Returns the path of libfaketime for programs with threads.
pub(super) fn library() -> Result<PathBuf, ClusterError> {
    let multiarch = fs::read_dir("/usr/lib").into_iter().flatten().flatten().map(|entry| entry.path());
    let dirs = multiarch.chain(["/usr/lib", "/usr/lib64"].map(PathBuf::from));
    let found = dirs.map(|dir| dir.join("faketime/libfaketimeMT.so.1")).find(|path| path.is_file());
    found.ok_or_else(|| ClusterError::Unexpected("it needs libfaketime (Debian's package faketime)".to_owned()))
}

/// Restarts all daemons under libfaketime.
pub(super) fn create(cluster: &mut Cluster) -> Result<Box<dyn Nemesis>, ClusterError> {
    let library = library()?.display().to_string();
    for process in cluster.processes() {
        set_offset(cluster, process, 0)?;
        let variables = [
            ("LD_PRELOAD", library.as_str()),
            ("FAKETIME_TIMESTAMP_FILE", &offset_file(cluster, process).display().to_string()),
            ("FAKETIME_CACHE_DURATION", "1"),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
            ("NO_FAKE_STAT", "1"),
        ];
        cluster.set_environment(process, variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into());
    }
    cluster.kill_all()?;
    cluster.up()?;
    Ok(Box::new(Stateless(round)))
}

fn round(round: &mut Round<'_>) -> Result<(), ClusterError> {
    // The leader's clock is the only one on which decisions depend, so it jumps in every round.
    let mut victims = vec![steps::leader(round.cluster)?, steps::any_victim(round)?];
    victims.dedup();
    for &victim in &victims {
        let seconds = steps::pick(round, &SCALES) * round.random.random_range(1..10) * steps::pick(round, &[-1, 1]);
        jump(round, victim, seconds)?;
    }
    steps::hold_ms(round, 1_000..4_000);
    victims.iter().try_for_each(|victim| jump(round, *victim, 0))
}

/// Sets a daemon's clock to this many seconds from the true time, and waits until its log shows that.
fn jump(round: &Round<'_>, process: Process, seconds: i64) -> Result<(), ClusterError> {
    let cluster = &*round.cluster;
    round.journal.note(format!("set the clock of {process} to {seconds:+} s"));
    set_offset(cluster, process, seconds)?;
    cluster.wait_while_running(STEP_TIMEOUT, || {
        let before = now();
        let read = read_clock(cluster, process)?;
        let after = now();
        if (before..=after).contains(&(read - seconds)) {
            return Ok(());
        }
        Err(ClusterError::Unexpected(format!("the clock of {process} is at {:+} s, not {seconds:+} s", read - after)))
    })
}

fn offset_file(cluster: &Cluster, process: Process) -> PathBuf {
    cluster.process_dir(process).join("clock")
}

fn set_offset(cluster: &Cluster, process: Process, seconds: i64) -> Result<(), ClusterError> {
    let file = offset_file(cluster, process);
    // Replace the file atomically: the daemon may read it at any moment.
    let new = file.with_extension("new");
    fs::write(&new, format!("{seconds:+}\n"))
        .and_then(|()| fs::rename(&new, &file))
        .map_err(|source| ClusterError::Io { what: format!("write {}", file.display()), source })
}

/// Makes a daemon log a line, and returns that line's Unix time.
fn read_clock(cluster: &Cluster, process: Process) -> Result<i64, ClusterError> {
    let failed = |source| ClusterError::Io { what: format!("read the time from the log of {process}"), source };
    let mut log = File::open(cluster.log_file(process)).map_err(failed)?;
    log.seek(SeekFrom::End(0)).map_err(failed)?;
    let name = match process.role {
        Role::Mdm => format!("mdm{}", cluster.mdm_id(process)?),
        Role::Sds | Role::Sdc => process.to_string(),
    };
    cluster.expect("log-level --reset --timeout 5s --of", &[&name])?;
    let mut lines = String::new();
    log.read_to_string(&mut lines).map_err(failed)?;
    let line = lines.lines().find(|line| line.contains(LOG_MARKER));
    line.and_then(unix_time).ok_or_else(|| failed(io::ErrorKind::NotFound.into()))
}

fn now() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs() as i64)
}

/// Parses the UTC time at the start of a log line, such as `2026-01-31T12:00:00.5Z`, to whole seconds.
fn unix_time(line: &str) -> Option<i64> {
    let mut fields = line.split(['-', 'T', ':', '.', 'Z']).map(|field| field.parse::<i64>().ok());
    let [year, month, day, hour, minute, second] = [(); 6].map(|()| fields.next().flatten());
    // Years that begin in March have their leap day last.
    let (year, month) = if month? > 2 { (year?, month? - 3) } else { (year? - 1, month? + 9) };
    let days = year * 365 + year / 4 - year / 100 + year / 400 + (153 * month + 2) / 5 + day? - 719_469;
    Some(((days * 24 + hour?) * 60 + minute?) * 60 + second?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_line_gives_its_unix_time() {
        assert_eq!(unix_time("1970-01-01T00:00:01.5Z  WARN text"), Some(1));
        assert_eq!(unix_time("2024-02-29T23:59:59Z"), Some(1_709_251_199));
        assert_eq!(unix_time("2024-03-01T00:00:00Z"), Some(1_709_251_200));
        assert_eq!(unix_time("thread 'main' panicked"), None);
    }
}
