//! The jobs of `pflex bench`. Each unit of queue depth is one NBD connection with one request in flight.

use std::{
    cell::Cell,
    io,
    time::{Duration, Instant},
};

use futures::future::try_join_all;
use pflex_common::telemetry::latency_histogram::{Histogram, Snapshot};
use pflex_sdc::nbd::protocol_constants::command::{READ, WRITE};

use crate::host::nbd_client::Disk;

pub(super) const MIB: u64 = 1 << 20;
/// The depth of the deepest job, and so the number of NBD connections.
pub(super) const MAX_DEPTH: usize = 32;
pub(super) const FILL: Job = Job::sequential("fill", WRITE);
pub(super) const JOBS: [Job; 6] = [
    Job::random("randwrite-qd1", WRITE, 1),
    Job::random("randread-qd1", READ, 1),
    Job::random("randwrite-qd32", WRITE, MAX_DEPTH),
    Job::random("randread-qd32", READ, MAX_DEPTH),
    Job::sequential("seqwrite-qd4", WRITE),
    Job::sequential("seqread-qd4", READ),
];

/// One access pattern.
pub(super) struct Job {
    pub(super) name: &'static str,
    pub(super) block_size: u64,
    pub(super) depth: usize,
    nbd_command: u16,
    is_random: bool,
}

/// When a job stops sending requests.
#[derive(Clone, Copy)]
pub(super) enum Limit {
    /// After as many requests as the volume has blocks.
    OnePass,
    Time(Duration),
}

pub(super) struct Measurement {
    pub(super) latencies: Snapshot,
    pub(super) elapsed: Duration,
}

impl Job {
    /// Runs the job on the first `depth` of `disks`, which are connections to one volume.
    pub(super) async fn run(&self, disks: &mut [Disk], limit: Limit) -> io::Result<Measurement> {
        // Every job uses whole MiBs only, because the fill writes no others.
        let blocks = disks[0].size / MIB * MIB / self.block_size;
        let mut data = vec![0_u8; if self.nbd_command == WRITE { self.block_size as usize } else { 0 }];
        rand::fill(&mut data[..]);
        let histogram = Histogram::default();
        let sent = Cell::new(0_u64);
        let started = Instant::now();
        let next_offset = || {
            let index = sent.replace(sent.get() + 1);
            let is_due = match limit {
                Limit::OnePass => index < blocks,
                // The first request is always sent, so that even the shortest job has a result.
                Limit::Time(duration) => index == 0 || started.elapsed() < duration,
            };
            let block = if self.is_random { rand::random_range(0..blocks) } else { index % blocks };
            is_due.then_some(block * self.block_size)
        };
        let data = data.as_slice();
        let histogram = &histogram;
        let next_offset = &next_offset;
        let workers = disks.iter_mut().take(self.depth).map(|disk| async move {
            while let Some(offset) = next_offset() {
                let sent_at = Instant::now();
                disk.exchange(&[(self.nbd_command, offset..offset + self.block_size, data)]).await?;
                histogram.record(sent_at.elapsed());
            }
            io::Result::Ok(())
        });
        try_join_all(workers).await?;
        let elapsed = started.elapsed();
        // In a writeback pool, unflushed writes would slow the next job.
        disks[0].flush().await?;
        Ok(Measurement { latencies: histogram.snapshot(), elapsed })
    }

    const fn random(name: &'static str, nbd_command: u16, depth: usize) -> Self {
        Self { name, block_size: 4096, depth, nbd_command, is_random: true }
    }

    const fn sequential(name: &'static str, nbd_command: u16) -> Self {
        Self { name, block_size: MIB, depth: 4, nbd_command, is_random: false }
    }
}
