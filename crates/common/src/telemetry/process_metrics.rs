//! The resource usage metrics that every process exports, read from Linux.

use std::{
    fs,
    sync::OnceLock,
    time::{Duration, Instant},
};

use super::metrics::{Observer, Readings, observe};
use crate::host_and_process_info;

crate::instruments! {
    /// Resource usage of the process.
    pub(super) table TABLE of "every process";

    /// CPU time used by the process.
    CPU_TIME: TimeCounter = "process.cpu.time", "s", [];
    /// Resident memory of the process.
    MEMORY: UpDownCounter = "process.memory.usage", "By", [];
    /// Threads of the process.
    THREADS: UpDownCounter = "process.thread.count", "{thread}", [];
    /// Open file descriptors, including sockets.
    FILES: UpDownCounter = "process.unix.file_descriptor.count", "{file_descriptor}", [];
    /// Time since the process started.
    UPTIME: Gauge = "process.uptime", "s", [];
}

/// Registers, once, the callback that reports this process's resource usage as metrics.
pub(super) fn register() {
    static OBSERVER: OnceLock<Observer> = OnceLock::new();
    OBSERVER.get_or_init(|| {
        let started = Instant::now();
        observe(move |readings| read(readings, started))
    });
}

fn read(readings: &mut Readings<'_>, started: Instant) {
    let used = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    let seconds = u64::try_from(used.tv_sec).unwrap_or_default();
    readings.put(&CPU_TIME, [], Duration::new(seconds, u32::try_from(used.tv_nsec).unwrap_or_default()));
    let to_i64 = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    let host_and_process_info::Usage { memory_bytes, threads } = host_and_process_info::usage();
    readings.put(&MEMORY, [], to_i64(memory_bytes));
    readings.put(&THREADS, [], to_i64(threads));
    if let Ok(files) = fs::read_dir("/proc/self/fd") {
        readings.put(&FILES, [], to_i64(files.count() as u64));
    }
    readings.put(&UPTIME, [], started.elapsed().as_secs_f64());
}
