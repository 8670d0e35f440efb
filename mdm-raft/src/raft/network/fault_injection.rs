//! Fault injection for tests: partitions a member from all others, or fails its snapshot installation.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
};

/// Number of steps of a Raft snapshot installation after which a failure can be injected.
pub const INSTALL_STEPS: u32 = 4;

/// The injected faults of one member. Clones share them.
#[derive(Clone, Default, Debug)]
pub struct FaultInjector(Arc<Faults>);

#[derive(Default, Debug)]
struct Faults {
    partitioned: AtomicBool,
    /// The installation step after which to fail; 0 disables the fault.
    install_fails_at: AtomicU32,
    partition_in_joint_consensus: AtomicBool,
}

impl FaultInjector {
    /// Partitions this MDM: blocks its Raft traffic in both directions.
    pub fn partition(&self) {
        self.0.partitioned.store(true, Ordering::Relaxed);
    }

    /// Heals the partition.
    pub fn heal(&self) {
        self.0.partitioned.store(false, Ordering::Relaxed);
    }

    pub(in crate::raft) fn is_partitioned(&self) -> bool {
        self.0.partitioned.load(Ordering::Relaxed)
    }

    /// Makes snapshot installations fail after `step`, as if the process crashed there. 0 disables the fault.
    pub fn fail_install_at(&self, step: u32) {
        self.0.install_fails_at.store(step, Ordering::Relaxed);
    }

    /// Partitions the member as soon as it has applied a joint membership, before it can propose the final one.
    pub fn partition_in_joint_consensus(&self) {
        self.0.partition_in_joint_consensus.store(true, Ordering::Relaxed);
    }

    /// Cancels `partition_in_joint_consensus`.
    pub fn disarm(&self) {
        self.0.partition_in_joint_consensus.store(false, Ordering::Relaxed);
    }

    /// Hook that is called while a joint membership is applied.
    pub(in crate::raft) fn on_joint_membership(&self) {
        if self.0.partition_in_joint_consensus.load(Ordering::Relaxed) {
            self.partition();
        }
    }

    /// Hook that is called after each installation step. Returns the injected error, if any.
    pub(in crate::raft) fn on_install_step(&self, step: u32) -> io::Result<()> {
        if self.0.install_fails_at.load(Ordering::Relaxed) == step {
            return Err(io::Error::other(format!("injected failure after step {step}")));
        }
        Ok(())
    }
}
