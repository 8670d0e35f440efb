//! A workload that one thread runs from its start to its verdict.

use std::{sync::Arc, thread::JoinHandle};

use super::Phase;
use crate::chaos::workloads::{Checked, Workload};

/// The thread follows the phase, and cleans up before it returns.
pub(crate) struct Threaded {
    pub(crate) phase: Arc<Phase>,
    pub(crate) thread: JoinHandle<Checked>,
}

impl Workload for Threaded {
    fn finish(self: Box<Self>, healthy: bool) -> Checked {
        self.phase.finish(healthy);
        self.thread.join().expect("the workload does not panic")
    }
}
