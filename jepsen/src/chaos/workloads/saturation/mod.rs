//! The `saturation` workload: far more large writes in flight than the cluster can serve, which must only slow them.
//!
//! Each connection overwrites its own region in passes. It flushes each pass, and reads back a part of every write.
//! The run checks meanwhile that no replica is evicted ([`crate::chaos::stability`]).

mod model;
mod writer;

use std::{sync::Arc, thread};

use super::{
    Checked, Context, Workload, WorkloadKind,
    support::{Client, ColdData, Threaded},
};
use writer::{REGION_BYTES, Writer};

pub(super) const KIND: WorkloadKind = WorkloadKind {
    name: NAME,
    description: "1 MiB writes on 8 connections at depth 64 lose no data, and evict no replica",
    unavailable: || None,
    start,
};

/// The name of the saturating workload and of its volume.
pub const NAME: &str = "saturation";
const CONNECTIONS: u32 = 8;
/// In blocks. Writes this large bypass the journal.
const LONGEST_COLD_WRITE: usize = 256;

fn start(context: &Context) -> Result<Box<dyn Workload>, String> {
    let client = Client::new(context, NAME);
    let set_up = |words: String| client.change("set-up", &words).map_err(|error| error.to_string());
    let hot_bytes = u64::from(CONNECTIONS) * REGION_BYTES;
    let bytes = hot_bytes + ColdData::bytes(context);
    set_up(format!("volume create {NAME} --size {bytes} {}", context.access.volume_flags()))?;
    let sdcs = client.sdcs();
    for (sdc, _) in &sdcs {
        set_up(format!("volume map {NAME} {sdc} --wait"))?;
    }
    let mut writers = Vec::new();
    for (number, (_, address)) in (0..CONNECTIONS).zip(sdcs.into_iter().cycle()) {
        let writer = Writer::new(client.numbered(number), address, u64::from(number) * REGION_BYTES);
        writers.push(thread::spawn(move || writer.run()));
    }
    let cold = ColdData::spawn(client.numbered(CONNECTIONS), NAME, hot_bytes, LONGEST_COLD_WRITE);
    let thread = thread::spawn(move || {
        let mut checked = Checked::default();
        cold.finish(&mut checked);
        for writer in writers {
            let (verified, result) = writer.join().expect("a writer does not panic");
            checked.operations += verified;
            if let Err(halt) = result {
                halt.report(&mut checked);
            }
        }
        checked
    });
    Ok(Box::new(Threaded { phase: Arc::clone(&client.phase), thread }))
}
