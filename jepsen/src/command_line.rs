//! Helpers that the `jepsen` and `chaos` commands share.

use std::{
    fmt::Display,
    fs,
    io::{self, Write as _},
    sync::atomic::{AtomicBool, Ordering},
    time::SystemTime,
};

use tokio::signal::unix::{SignalKind, signal};

/// Once this is set, every wait for the cluster fails instead of polling again.
pub static INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Once this is set, no further round begins. The cluster still heals, and the final checks run.
pub static LAST_ROUND: AtomicBool = AtomicBool::new(false);

/// Returns whether [`INTERRUPTED`] is set.
pub fn is_interrupted() -> bool {
    INTERRUPTED.load(Ordering::Relaxed)
}

/// Returns a seed that differs from run to run.
pub fn seed_from_clock() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs())
}

/// Writes a line to stderr. `eprintln!` would panic if the terminal or pipe is closed, and so skip the clean-up.
pub fn print_note(line: impl Display) {
    drop(writeln!(io::stderr(), "{line}"));
}

/// Like [`print_note`], for stdout.
pub fn print_result(text: impl Display) {
    drop(writeln!(io::stdout(), "{text}"));
}

/// Sets `flag` at SIGINT, SIGTERM or SIGHUP, to end the run cleanly. The handler gets its own thread and runtime.
pub fn stop_on_signal(flag: &'static AtomicBool) {
    std::thread::spawn(move || {
        // A run under `nohup` must outlive its terminal.
        let nohup = fs::read_to_string("/proc/self/status").is_ok_and(|status| ignores_hangup(&status));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async {
            let mut interrupt = signal(SignalKind::interrupt())?;
            let mut terminate = signal(SignalKind::terminate())?;
            let mut hangup = signal(SignalKind::hangup())?;
            tokio::select! {
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
                _ = hangup.recv(), if !nohup => {}
            }
            flag.store(true, Ordering::Relaxed);
            print_note("stopping");
            io::Result::Ok(())
        })
    });
}

/// Whether the text of `/proc/PID/status` lists SIGHUP, the lowest bit of the mask, as ignored.
fn ignores_hangup(status: &str) -> bool {
    let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask & 1 == 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nohup_is_recognized() {
        assert!(ignores_hangup("SigBlk:\t0000000000000000\nSigIgn:\t0000000000001001\n"));
        assert!(!ignores_hangup("SigBlk:\t0000000000000001\nSigIgn:\t0000000000001000\n"));
        assert!(!ignores_hangup(""));
    }
}
