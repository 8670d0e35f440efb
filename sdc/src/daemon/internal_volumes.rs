//! The internal volumes (`pflex_proto::internal_volume`) that are mapped to this client, for its transfer worker.
//!
//! They are kept apart from the exports, so that no front end, list or report can see them. They have no cipher, QoS
//! throttle or latency statistics.

use std::collections::HashMap;
use std::sync::Arc;

use pflex_common::map::{Access, ClusterMap, VolumeInfo};
use pflex_proto::ids::{ByteCount, SdcId, VolumeEpoch, VolumeId};
use pflex_proto::internal_volume;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::exports::volume_spec;
use crate::engine::{
    Engine, TokenKeeper, Volume,
    volume::{AdmitAll, VolumeBackend},
};

/// An open internal volume. IO on an encrypted one moves ciphertext.
#[derive(Debug)]
pub struct InternalVolume {
    /// The volume's block device.
    pub backend: VolumeBackend,
    /// The volume's size when it was opened.
    pub size: ByteCount,
    /// Cancelled when unflushed writes may have been lost, or when the volume is unmapped.
    pub session: CancellationToken,
    /// Cancelled when the volume is unmapped.
    pub unmapped: CancellationToken,
}

/// The internal volumes that are mapped to one client.
#[derive(Debug)]
pub struct InternalVolumes {
    engine: Arc<Engine>,
    keeper: Arc<TokenKeeper>,
    sdc: SdcId,
    mapped: watch::Sender<HashMap<VolumeId, Mapped>>,
}

#[derive(Debug)]
struct Mapped {
    volume: Arc<Volume>,
    terms: TokenTerms,
    unmapped: CancellationToken,
}

/// What an IO token covers. A change needs a new token (safety rule S20).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct TokenTerms {
    epoch: VolumeEpoch,
    size: ByteCount,
    access: Access,
}

impl InternalVolumes {
    pub(super) fn new(engine: Arc<Engine>, keeper: Arc<TokenKeeper>, sdc: SdcId) -> Self {
        Self { engine, keeper, sdc, mapped: watch::Sender::default() }
    }

    /// Waits until the cluster map shows the volume as mapped to this client, and opens it. Cancel-safe.
    pub async fn open(&self, id: VolumeId) -> InternalVolume {
        let mut changes = self.mapped.subscribe();
        let all = changes.wait_for(|mapped| mapped.contains_key(&id)).await.expect("`self` holds the sender");
        let Mapped { volume, terms, unmapped } = &all[&id];
        let session = volume.session(unmapped);
        let backend = VolumeBackend::new(Arc::clone(volume), session.clone(), AdmitAll);
        InternalVolume { backend, size: terms.size, session, unmapped: unmapped.clone() }
    }

    /// Closes the volumes that `map` no longer has as internal volumes of this client.
    pub(super) fn remove_unmapped(&self, map: &ClusterMap) {
        self.mapped.send_if_modified(|mapped| {
            let is_kept = |id: &VolumeId| map.volumes.get(id).is_some_and(|volume| self.terms(volume).is_some());
            for (id, gone) in mapped.extract_if(|id, _| !is_kept(id)) {
                debug!(volume = gone.volume.spec().name, "internal volume unmapped");
                gone.volume.close();
                gone.unmapped.cancel();
                self.engine.remove_volume(id);
                self.keeper.remove_volume(id);
            }
            // `open` waits only for additions.
            false
        });
    }

    /// Adds or updates the volumes that changed since `before`. Their IO tokens are requested at once, in one batch.
    pub(super) fn add_mapped(&self, before: &ClusterMap, map: &ClusterMap) {
        let changed: Vec<VolumeId> = if map.pools.is_same(&before.pools) {
            map.volumes.changed_since(&before.volumes).into_iter().collect()
        } else {
            map.volumes.mapped_to(self.sdc).map(|volume| volume.id).collect()
        };
        self.mapped.send_if_modified(|mapped| {
            let count = mapped.len();
            for info in changed.iter().filter_map(|id| map.volumes.get(id)) {
                let (Some(terms), Some(pool)) = (self.terms(info), map.pools.get(&info.pool)) else { continue };
                let auth = self.keeper.auth(info.id);
                let volume = self.engine.volume(volume_spec(info, pool), &auth);
                let known = mapped.entry(info.id).or_insert_with(|| {
                    debug!(volume = info.name, "internal volume mapped");
                    Mapped { volume, terms, unmapped: CancellationToken::new() }
                });
                if std::mem::replace(&mut known.terms, terms) != terms {
                    drop(auth.request_newer(auth.version()));
                }
            }
            mapped.len() != count
        });
    }

    fn terms(&self, volume: &VolumeInfo) -> Option<TokenTerms> {
        let mapping = volume.mapping(self.sdc).filter(|_| internal_volume::is_internal(&volume.name))?;
        Some(TokenTerms { epoch: volume.epoch, size: volume.size, access: mapping.access })
    }
}
