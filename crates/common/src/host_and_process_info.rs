//! Host and process information, for display only.
//!
//! Unreadable values are omitted: a missing file in `/proc` must not prevent startup.

use std::{fs, thread};

use pflex_proto::pb::{HostInfo, Metric};

/// Strings that describe the host are truncated to this many bytes.
const MAX_BYTES: usize = 128;

/// Returns a description of the host that this process runs on, read from Linux.
pub fn info() -> HostInfo {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    HostInfo {
        host_name: name(),
        os: truncate(&os_name(&read("/etc/os-release"))),
        kernel: truncate(&read("/proc/sys/kernel/osrelease")),
        architecture: std::env::consts::ARCH.to_owned(),
        booted_at_ms: boot_time_s(&read("/proc/stat")).saturating_mul(1_000),
        cores: thread::available_parallelism().map_or(0, |n| u32::try_from(n.get()).unwrap_or(u32::MAX)),
        memory_bytes: kilobytes(&read("/proc/meminfo"), "MemTotal:"),
    }
}

/// Returns the host name, or an empty string if it cannot be read.
pub fn name() -> String {
    truncate(&fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default())
}

/// The resource usage of this process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Usage {
    /// The memory that this process uses; 0 if that cannot be read.
    pub memory_bytes: u64,
    /// The number of this process's threads; 0 if that cannot be read.
    pub threads: u64,
}

/// Returns this process's current resource usage.
pub fn usage() -> Usage {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    Usage { memory_bytes: kilobytes(&status, "VmRSS:"), threads: number(&status, "Threads:") }
}

/// Returns the resource usage metrics that a process sends to the MDM with every heartbeat.
pub fn process_metrics() -> Vec<Metric> {
    let Usage { memory_bytes, .. } = usage();
    if memory_bytes == 0 {
        Vec::new()
    } else {
        vec![Metric { name: "process.memory.usage".into(), value: memory_bytes as f64 }]
    }
}

fn truncate(text: &str) -> String {
    let mut text: String = text.trim().chars().filter(|c| !c.is_control()).collect();
    while text.len() > MAX_BYTES {
        text.pop();
    }
    text
}

/// Returns the OS name from an `os-release` line like `PRETTY_NAME="Debian GNU/Linux 12"`.
fn os_name(release: &str) -> String {
    let line = release.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    line.unwrap_or_default().trim_matches('"').to_owned()
}

/// Returns the host's boot time from a `/proc/stat` line like `btime 1763780000`.
fn boot_time_s(stat: &str) -> u64 {
    let value = stat.lines().find_map(|line| line.strip_prefix("btime "));
    value.and_then(|value| value.trim().parse().ok()).unwrap_or(0)
}

/// Returns the value of a `/proc` line like `VmRSS: 1234 kB`, in bytes.
fn kilobytes(text: &str, key: &str) -> u64 {
    number(text, key).saturating_mul(1_024)
}

/// Returns the value of a `/proc` line like `Threads: 7`.
fn number(text: &str, key: &str) -> u64 {
    let line = text.lines().find_map(|line| line.strip_prefix(key));
    line.and_then(|line| line.split_whitespace().next()?.parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_values_are_parsed_and_missing_ones_are_omitted() {
        assert_eq!(os_name("ID=debian\nPRETTY_NAME=\"Debian GNU/Linux 12\"\n"), "Debian GNU/Linux 12");
        assert_eq!(boot_time_s("cpu 1 2\nbtime 1763780000\nprocesses 3\n"), 1_763_780_000);
        assert_eq!(kilobytes("VmPeak: 9 kB\nVmRSS:\t    1234 kB\n", "VmRSS:"), 1_234 * 1_024);
        assert_eq!((os_name(""), boot_time_s("x"), kilobytes("VmRSS: much", "VmRSS:")), (String::new(), 0, 0));
        assert_eq!(truncate(" a\u{7}b \n"), "ab");
        assert_eq!(truncate(&"x".repeat(999)).len(), MAX_BYTES);
        assert!(info().cores > 0 && process_metrics().len() <= 1 && usage().threads > 0);
    }
}
