//! The `cold` workload: one client changes a volume so slowly that a coded pool seals each change before the next.
//!
//! Whole chunks are coded at once. Partial writes and trims leave dead blocks and cause reseals. Snapshots keep older
//! stripes in use, and their deletion merges coded layers.

mod model;
mod session;

use std::{
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

pub(crate) use session::Session;

use super::{
    Context, Workload, WorkloadKind,
    support::{Client, Threaded},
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

fn start(context: &Context) -> Result<Box<dyn Workload>, String> {
    let client = Client::new(context, NAME);
    let phase = Arc::clone(&client.phase);
    let session = Arc::new(Mutex::new(Session::create(client)?));
    context.cold.get_or_init(|| Arc::downgrade(&session));
    let thread = thread::spawn({
        let phase = Arc::clone(&phase);
        move || {
            let lock = || session.lock().expect("no code panics while it holds this lock");
            let mut result = Ok(());
            while result.is_ok() && phase.is_running() {
                result = lock().step();
                thread::sleep(PAUSE);
            }
            let result = result.and_then(|()| phase.retry(|| lock().read_everything()));
            let mut checked = std::mem::take(&mut lock().checked);
            if let Err(halt) = result {
                halt.report(&mut checked);
            }
            checked
        }
    });
    Ok(Box::new(Threaded { phase, thread }))
}
