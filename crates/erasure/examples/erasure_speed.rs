//! One round of `make bench-erasure`. Prints `SCHEME JOB NANOSECONDS` for each job: the thread's CPU time for one call.
//! `scripts/bench/isal.c` does the same with ISA-L, on the same layout of buffers.

use std::hint::black_box;
use std::time::Duration;

use pflex_erasure::{CodecError, Scheme, instruction_set};
use rustix::time::{ClockId, clock_gettime};

const STRIPE_DATA: usize = 1 << 20;
const BLOCK: usize = 4096;
const JOB_TIME: Duration = Duration::from_millis(20);

fn main() -> Result<(), CodecError> {
    println!("instructions {}", instruction_set());
    for scheme in Scheme::ALL {
        let k = scheme.data_shards();
        let length = STRIPE_DATA / scheme.data_shards();
        let mut memory: Vec<u8> = (0..2 * STRIPE_DATA + BLOCK).map(|i| (i % 251) as u8).collect();
        let aligned = memory.as_ptr().align_offset(BLOCK);
        let mut shards: Vec<_> = memory[aligned..].chunks_mut(length).take(scheme.total_shards()).collect();

        let (data, parity) = shards.split_at_mut(k);
        println!("{scheme} encode {}", nanoseconds(16, || scheme.encode(black_box(&*data), black_box(&mut *parity)))?);

        let mut blocks: Vec<_> = scheme.positions().zip(shards.iter_mut().map(|shard| &mut shard[..BLOCK])).collect();
        for lost in 1..=scheme.parity_shards() {
            let (missing, available) = blocks.split_at_mut(lost);
            let time = nanoseconds(1024, || scheme.reconstruct(black_box(&available[..k]), black_box(&mut *missing)))?;
            println!("{scheme} decode{lost} {time}");
        }
    }
    Ok(())
}

/// Reading the clock is a system call, so it is done once for each `batch` of calls.
fn nanoseconds(batch: u32, mut job: impl FnMut() -> Result<(), CodecError>) -> Result<u128, CodecError> {
    job()?;
    let start = cpu_time();
    let mut calls = 0;
    while cpu_time() - start < JOB_TIME {
        (0..batch).try_for_each(|_| job())?;
        calls += batch;
    }
    Ok(((cpu_time() - start) / calls).as_nanos())
}

fn cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().expect("CPU time is not negative")
}
