//! Allows one receiver per replication. The primary may reconnect before this side has noticed that the old connection
//! is dead, so the newer one wins.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use tokio_util::sync::CancellationToken;

use crate::replication::error::Error;

/// Concurrent transfers from one peer; bounds the memory that it can occupy.
const MAX_RECEIVERS: usize = 128;

/// The newest receiver of each replication of one peer, by UUID.
#[derive(Default)]
pub(in crate::replication) struct Receivers(Mutex<HashMap<Vec<u8>, Arc<Signals>>>);

#[derive(Default)]
struct Signals {
    superseded: CancellationToken,
    finished: CancellationToken,
}

/// The right to receive a replication, until dropped.
pub(super) struct Turn<'a> {
    receivers: &'a Receivers,
    uuid: &'a [u8],
    signals: Arc<Signals>,
}

impl Receivers {
    /// Stops the replication's previous receiver, and waits until it has finished its writes.
    pub(super) async fn take_over<'a>(&'a self, uuid: &'a [u8]) -> Result<Turn<'a>, Error> {
        let turn = Turn { receivers: self, uuid, signals: Arc::default() };
        let previous = {
            let mut table = self.table();
            if table.len() >= MAX_RECEIVERS && !table.contains_key(uuid) {
                return Err(Error::Other(format!("its worker is already receiving {MAX_RECEIVERS} transfers")));
            }
            table.insert(uuid.to_vec(), Arc::clone(&turn.signals))
        };
        if let Some(previous) = previous {
            previous.superseded.cancel();
            previous.finished.cancelled().await;
        }
        Ok(turn)
    }

    fn table(&self) -> MutexGuard<'_, HashMap<Vec<u8>, Arc<Signals>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Turn<'_> {
    pub(super) async fn superseded(&self) {
        self.signals.superseded.cancelled().await;
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut table = self.receivers.table();
        if table.get(self.uuid).is_some_and(|newest| Arc::ptr_eq(newest, &self.signals)) {
            table.remove(self.uuid);
        }
        self.signals.finished.cancel();
    }
}
