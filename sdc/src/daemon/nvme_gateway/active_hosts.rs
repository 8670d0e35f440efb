//! The hosts whose IO a gateway does now, for its statistics and health reports.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use pflex_proto::ids::SdcId;

use crate::{daemon::MappedVolumes, engine::Volume};

/// The volumes of each host under its newest claim. Clones share them.
#[derive(Clone, Debug, Default)]
pub(in crate::daemon) struct ActiveHosts(Arc<Mutex<BTreeMap<SdcId, Arc<MappedVolumes>>>>);

impl ActiveHosts {
    pub(super) fn add(&self, host: &Arc<MappedVolumes>) {
        self.lock().insert(host.client_id(), Arc::clone(host));
    }

    pub(super) fn remove(&self, host: &Arc<MappedVolumes>) {
        self.lock().retain(|_, other| !Arc::ptr_eq(other, host));
    }

    pub(in crate::daemon) fn all(&self) -> Vec<Arc<MappedVolumes>> {
        self.lock().values().cloned().collect()
    }

    /// Returns a volume once for each host that has it.
    pub(in crate::daemon) fn volumes(&self) -> Vec<Arc<Volume>> {
        self.all().iter().flat_map(|host| host.engine().volumes()).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<SdcId, Arc<MappedVolumes>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
