//! Processes that support snapshots, but registered while an MDM was too old to record that.
//!
//! **Lock order:** the replicated state first, then [`LayerSupport`].

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
};

use pflex_mdm_core::{
    command::{Body, proto},
    state::model::{Component, Kind, Registration},
};
use pflex_proto::ids::ProcessId;

use super::Mdm;

/// The processes that have told this leader of their support.
#[derive(Default)]
pub(super) struct LayerSupport(Mutex<BTreeMap<Component, ProcessId>>);

impl LayerSupport {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Component, ProcessId>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Mdm {
    pub(in crate::api) fn record_layer_support(&self, component: Component, process: ProcessId) {
        let is_new = self.layer_support().lock().insert(component, process).is_none();
        if is_new {
            self.read_local(|state| self.layer_support().lock().retain(|it, _| state.process_of(*it).is_some()));
        }
    }

    /// Returns the command, if any, that must precede `body` to record support for snapshot layers for processes whose
    /// registrations lack it. It is logged only when needed, so that a cluster that never takes snapshots can be
    /// downgraded to the previous release.
    pub(in crate::api) fn unrecorded_layer_support(&self, body: &Body) -> Option<Body> {
        if !matches!(
            body,
            Body::BeginCut(_)
                | Body::BeginMove(_)
                | Body::AdvanceMove(_)
                | Body::RunTick(_)
                | Body::Backup(_)
                | Body::Replication(_)
                | Body::CreatePool(proto::CreatePool { erasure: Some(_), .. })
        ) {
            return None;
        }
        let process_ids: Vec<Vec<u8>> = self.read_local(|state| {
            let servers =
                state.all_sds().map(|sds| (Component { kind: Kind::Sds, id: sds.id.get() }, &sds.registration));
            let clients =
                state.all_sdcs().map(|sdc| (Component { kind: Kind::Sdc, id: sdc.id.get() }, &sdc.registration));
            let capable = self.layer_support().lock();
            let unrecorded = |(component, registration): (Component, &Option<Registration>)| {
                let process = registration.as_ref().filter(|it| it.lacks_layer_support())?.process;
                (capable.get(&component) == Some(&process)).then(|| process.as_bytes().to_vec())
            };
            servers.chain(clients).filter_map(unrecorded).collect()
        });
        (!process_ids.is_empty()).then_some(Body::NoteLayerSupport(proto::NoteLayerSupport { process_ids }))
    }
}
