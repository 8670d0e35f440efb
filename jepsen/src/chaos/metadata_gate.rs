//! Suspends the workloads' changes of metadata. A restore of the MDMs discards every change made after its backup, by
//! design, so none may be acknowledged in between.

use std::sync::{Arc, RwLock, RwLockReadGuard, RwLockWriteGuard};

/// A lock that workloads share and that a nemesis can take exclusively. Block IO does not take it.
#[derive(Clone, Default, Debug)]
pub struct MetadataGate(Arc<RwLock<()>>);

impl MetadataGate {
    /// Waits until the gate is open, and keeps it open during one operation. A thread must not enter twice.
    pub fn enter(&self) -> RwLockReadGuard<'_, ()> {
        self.0.read().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Waits for the operations in flight, and keeps new ones out until the guard is dropped.
    pub fn close(&self) -> RwLockWriteGuard<'_, ()> {
        self.0.write().unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}
