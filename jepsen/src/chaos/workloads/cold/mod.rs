//! The `cold` workload: one client changes a volume so slowly that a coded pool seals each change before the next.
//!
//! Whole chunks are coded at once. Partial writes and trims leave dead blocks and cause reseals. Snapshots keep older
//! stripes in use, and their deletion merges coded layers.

mod model;
mod session;

use std::{sync::Arc, thread, time::Duration};

use session::Session;

use super::{
    Context, Workload, WorkloadKind,
    support::{Client, ColdData, Threaded},
};

/// The workload.
pub const KIND: WorkloadKind = WorkloadKind {
    name: NAME,
    description: "data that is sealed, partly overwritten, trimmed and snapshotted equals a model",
    unavailable: || None,
    start,
};

const NAME: &str = "cold";
/// With the volume's size, this leaves each chunk alone for several seconds.
const PAUSE: Duration = Duration::from_millis(100);
/// In blocks.
const LONGEST_COLD_WRITE: usize = 24;

fn start(context: &Context) -> Result<Box<dyn Workload>, String> {
    let client = Client::new(context, NAME);
    let mut session = Session::create(client.clone())?;
    let cold = ColdData::spawn(client.numbered(1), NAME, session::BYTES, LONGEST_COLD_WRITE);
    let phase = Arc::clone(&client.phase);
    let thread = thread::spawn(move || {
        let mut result = Ok(());
        while result.is_ok() && client.phase.is_running() {
            result = session.step();
            thread::sleep(PAUSE);
        }
        if let Err(halt) = result.and_then(|()| client.phase.retry(|| session.read_everything())) {
            halt.report(&mut session.checked);
        }
        cold.finish(&mut session.checked);
        session.checked
    });
    Ok(Box::new(Threaded { phase, thread }))
}
