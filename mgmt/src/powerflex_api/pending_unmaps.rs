//! Tracks mappings whose revocation is in progress.
//!
//! A partitioned storage server may accept IO from an unmapped client for up to 70 s (safety rule S20). The PowerFlex
//! API cannot express that, and its clients assume that an unlisted mapping is revoked. So the old mapping stays listed
//! until the revocation completes, and a repeated call waits for the same revocation.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use pflex_common::mdm::MdmError;
use pflex_proto::pb::{AwaitRevocationRequest, Mapping, MappingReply, properties_client::PropertiesClient};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    Error, Result,
    context_and_mdm_queries::CALL_TIMEOUTS,
    object_id::{Id, Kind},
};
use crate::cluster::{Caller, mdm_read};

/// Maximum pending revocations of volume mappings. Each has a task that polls the MDM leader about once a second.
const MAX_PENDING: usize = 4_096;
/// The longest time that an IO token stays usable after its mapping is revoked.
const MAX_REVOCATION_TIME: Duration = Duration::from_secs(70);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// By volume and client: the old mapping, and a channel that closes when the revocation completes.
type Table = BTreeMap<(Id, Id), (Mapping, watch::Sender<()>)>;

#[derive(Clone, Default)]
pub(super) struct Revocations(Arc<Mutex<Table>>);

/// A guard for one mapping's revocation; dropping it removes the mapping from the table of pending revocations.
pub(super) struct PendingRevocation {
    all: Revocations,
    key: (Id, Id),
}

impl Revocations {
    /// Registers the revocation of a mapping. Call it before the MDM request, so that the PowerFlex API lists the
    /// mapping without a gap until the revocation completes.
    pub(super) fn begin(&self, volume: Id, mapping: Mapping) -> Result<PendingRevocation> {
        let (key, mut table) = ((volume, Kind::Sdc.id(mapping.sdc_id)), self.table());
        if table.len() >= MAX_PENDING || table.contains_key(&key) {
            return Err(Error::unavailable("Too many mapping changes are in progress; try again"));
        }
        table.insert(key, (mapping, watch::Sender::new(())));
        Ok(PendingRevocation { all: self.clone(), key })
    }

    /// Returns the volume's removed or changed mappings for which a storage server may still accept IO.
    pub(super) fn pending_mappings(&self, volume: Id) -> Vec<Mapping> {
        self.table().range(keys_of(volume)).map(|(_, (mapping, _))| *mapping).collect()
    }

    /// Waits until the volume's old mappings are revoked on all servers, giving up before the HTTP client's own
    /// timeout.
    pub(super) async fn wait(&self, volume: Id) -> Result<()> {
        let ends: Vec<_> = self.table().range(keys_of(volume)).map(|(_, (_, end))| end.subscribe()).collect();
        let all_complete = async {
            for mut end in ends {
                while end.changed().await.is_ok() {}
            }
        };
        timeout(CALL_TIMEOUTS.deadline, all_complete).await.map_err(|_| {
            Error::unavailable(
                "A storage server is unreachable and may accept IO for the old mapping for up to 70 s; repeat \
                     the call",
            )
        })
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.lock().expect("no code panics while it holds this lock")
    }
}

impl PendingRevocation {
    /// Keeps the revocation pending until every storage server has confirmed it, or the old mapping's last IO token has
    /// expired.
    pub(super) fn track(self, console: Caller, outcome: std::result::Result<&MappingReply, &MdmError>) {
        let left = match outcome {
            Ok(reply) => Duration::from_millis(reply.pending_until_log_ms.saturating_sub(reply.log_time_ms)),
            // The mapping change may have been applied, so assume the longest revocation. Otherwise a repeated call
            // would find no mapping and return without waiting.
            Err(MdmError::Unknown { .. }) => MAX_REVOCATION_TIME,
            Err(MdmError::Refused(_) | MdmError::NoLeader { .. }) => Duration::ZERO,
        };
        if !left.is_zero() {
            tokio::spawn(timeout(left, self.wait_until_confirmed(console)));
        }
    }

    async fn wait_until_confirmed(self, console: Caller) {
        let mut request = AwaitRevocationRequest { volume_id: self.key.0.number, revision: 0 };
        loop {
            match mdm_read!(console, PropertiesClient.await_revocation(request)) {
                Ok(reply) if reply.waiting_for.is_empty() => return,
                Ok(reply) => request.revision = reply.revision,
                Err(error) => tracing::debug!(
                    "the revocation of a mapping is not confirmed yet, so servers may still accept the client's \
                     IO: {error}"
                ),
            }
            sleep(RETRY_DELAY).await;
        }
    }
}

impl Drop for PendingRevocation {
    fn drop(&mut self) {
        self.all.table().remove(&self.key);
    }
}

fn keys_of(volume: Id) -> std::ops::RangeInclusive<(Id, Id)> {
    (volume, Kind::Sdc.id(u64::MIN))..=(volume, Kind::Sdc.id(u64::MAX))
}
