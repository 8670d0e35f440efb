//! The processor time of other processes. Unlike wall time, it hardly depends on the machine's other load.

use std::{collections::BTreeMap, ffi::OsString, fs, time::Instant};

use anyhow::Context as _;

/// The nanoseconds that each thread of a process has run. A process's own total has a resolution of only 10 ms.
pub(crate) struct Sample {
    threads: BTreeMap<OsString, u64>,
    taken: Instant,
}

/// What a process has used between two samples.
#[derive(Clone, Copy)]
pub(crate) struct Usage {
    pub(crate) processor_ms: f64,
    pub(crate) wall_ms: f64,
}

impl Sample {
    pub(crate) fn take(pid: u32) -> anyhow::Result<Self> {
        let tasks = fs::read_dir(format!("/proc/{pid}/task")).with_context(|| format!("process {pid} has ended"))?;
        let threads = tasks.flatten().filter_map(|task| {
            let stat = fs::read_to_string(task.path().join("schedstat")).ok()?;
            Some((task.file_name(), stat.split(' ').next()?.parse().ok()?))
        });
        let threads: BTreeMap<_, _> = threads.collect();
        anyhow::ensure!(!threads.is_empty(), "the kernel has no scheduler statistics for process {pid}");
        Ok(Self { threads, taken: Instant::now() })
    }

    /// Misses threads that have ended in between; those of a pool end only after ten idle seconds.
    pub(crate) fn since(&self, before: &Self) -> Usage {
        let used = |(id, ns): (&OsString, &u64)| ns.saturating_sub(before.threads.get(id).copied().unwrap_or(0));
        let processor_ms = self.threads.iter().map(used).sum::<u64>() as f64 / 1e6;
        Usage { processor_ms, wall_ms: (self.taken - before.taken).as_secs_f64() * 1e3 }
    }
}
