//! Fault injection for tests: partitions a member from all others or from one, or fails its snapshot installation.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use pflex_proto::ids::MdmId;

use crate::log_store::WalSync;

/// Number of steps of a Raft snapshot installation after which a failure can be injected.
pub const INSTALL_STEPS: u32 = 4;

/// The faults that a test injects into one MDM's Raft member. Clones share them.
#[derive(Clone, Default, Debug)]
pub struct FaultInjector(Arc<Faults>);

#[derive(Default, Debug)]
struct Faults {
    partitioned: AtomicBool,
    /// The id of the peer whose traffic is rejected; 0 disables the fault.
    rejected: AtomicU64,
    /// The step of a Raft snapshot installation after which to inject a failure; 0 disables the fault.
    install_fails_at: AtomicU32,
    partition_in_joint_consensus: AtomicBool,
    sync_delay_ms: AtomicU64,
}

/// A Raft log's sync, with the injected delay.
struct DelayedSync(Box<dyn WalSync>, FaultInjector);

impl WalSync for DelayedSync {
    fn sync(&mut self) -> io::Result<()> {
        let began = Instant::now();
        let delay = || Duration::from_millis(self.1.0.sync_delay_ms.load(Ordering::Relaxed));
        // A test may end the delay.
        while let Some(left) = delay().checked_sub(began.elapsed()).filter(|left| !left.is_zero()) {
            std::thread::sleep(left.min(Duration::from_millis(100)));
        }
        self.0.sync()
    }
}

impl FaultInjector {
    /// Partitions this MDM: blocks its Raft traffic in both directions.
    pub fn partition(&self) {
        self.0.partitioned.store(true, Ordering::Relaxed);
    }

    /// Rejects this MDM's Raft traffic to and from `peer`, as a firewall does that resets connections.
    pub fn reject(&self, peer: MdmId) {
        self.0.rejected.store(peer.get(), Ordering::Relaxed);
    }

    /// Ends the injected network partition, so that this MDM's Raft traffic flows again.
    pub fn heal(&self) {
        self.0.partitioned.store(false, Ordering::Relaxed);
        self.0.rejected.store(0, Ordering::Relaxed);
    }

    pub(crate) fn rejects(&self, peer: MdmId) -> bool {
        peer.get() != 0 && self.0.rejected.load(Ordering::Relaxed) == peer.get()
    }

    pub(crate) fn is_partitioned(&self) -> bool {
        self.0.partitioned.load(Ordering::Relaxed)
    }

    /// Makes each sync of the Raft log take this much longer, as on a slow disk.
    pub fn delay_syncs(&self, delay: Duration) {
        self.0.sync_delay_ms.store(delay.as_millis() as u64, Ordering::Relaxed);
    }

    pub(crate) fn wrap_sync(&self, sync: Box<dyn WalSync>) -> Box<dyn WalSync> {
        Box::new(DelayedSync(sync, self.clone()))
    }

    /// Makes snapshot installations fail after `step`, as if the process crashed there. 0 disables the fault.
    pub fn fail_install_at(&self, step: u32) {
        self.0.install_fails_at.store(step, Ordering::Relaxed);
    }

    /// Partitions the member as soon as it has applied a joint membership, before it can propose the final one.
    pub fn partition_in_joint_consensus(&self) {
        self.0.partition_in_joint_consensus.store(true, Ordering::Relaxed);
    }

    /// Cancels the network partition that `partition_in_joint_consensus` set up for a Raft membership change.
    pub fn disarm(&self) {
        self.0.partition_in_joint_consensus.store(false, Ordering::Relaxed);
    }

    /// Fault injection hook, called while a joint (old and new) Raft membership is applied.
    pub(crate) fn on_joint_membership(&self) {
        if self.0.partition_in_joint_consensus.load(Ordering::Relaxed) {
            self.partition();
        }
    }

    /// Called after each step of a Raft snapshot installation. Returns the injected error, if any.
    pub(crate) fn on_install_step(&self, step: u32) -> io::Result<()> {
        if self.0.install_fails_at.load(Ordering::Relaxed) == step {
            return Err(io::Error::other(format!("injected failure after step {step}")));
        }
        Ok(())
    }
}
