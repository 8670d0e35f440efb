//! Asks the primaries of a volume whether it has data beyond an offset. The dry run of a shrink needs this; the real
//! shrink learns it during its snapshot barrier.

use std::{
    collections::{BTreeSet, HashMap},
    time::Duration,
};

use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::DeviceId,
    pb::{DataAnswer, DataQuery, EntityKind, ErrorCause, layers_order::Order},
};
use tokio::{sync::oneshot, time::Instant};
use tonic::Status;

use super::Barriers;
use crate::api::error;

/// How long a dry run of a volume shrink waits for all servers to answer. Those of release 0.3.0 never do.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Unanswered queries to primaries about data beyond a volume's new size, by id. Those that timed out are removed when
/// the next one is added.
#[derive(Debug, Default)]
pub(super) struct DataQueries(HashMap<(u64, DeviceId), oneshot::Sender<Option<u64>>>);

impl DataQueries {
    fn add(&mut self, id: u64, device: DeviceId) -> oneshot::Receiver<Option<u64>> {
        let (sender, receiver) = oneshot::channel();
        self.0.insert((id, device), sender);
        receiver
    }

    pub(super) fn receive(&mut self, answer: &DataAnswer) {
        if let Some(sender) = self.0.remove(&(answer.id, DeviceId(answer.device_id))) {
            // Ignore a failed send: the volume shrink dry run that waited for this answer may have timed out.
            let _ = sender.send(answer.data_at_byte);
        }
    }
}

impl Barriers {
    /// Fails if shrinking the volume to `from_byte` would discard data. Returns UNIMPLEMENTED if a server does not
    /// answer.
    pub(in crate::api) async fn refuse_data_beyond(&self, name: &str, from_byte: u64) -> Result<(), Status> {
        let id = rand::random();
        let deadline = Instant::now() + TIMEOUT;
        let sent = self.mdm.read_local(|state| {
            let volume = state.volume_by_name(&state.resolve(EntityKind::Volume, name))?;
            let primaries: BTreeSet<_> = state.pgs_of(volume.pool).filter_map(|pg| pg.config.primary).collect();
            let mut streams = self.lock_state();
            streams.data_queries.0.retain(|_, sender| !sender.is_closed());
            let answers = primaries.into_iter().filter_map(|device| state.device(device)).map(|device| {
                let query = DataQuery { id, device_id: device.id.get(), volume_id: volume.id.get(), from_byte };
                streams.queue_order(device.sds, Order::Data(query));
                (device.id, streams.data_queries.add(id, device.id))
            });
            Some(answers.collect::<Vec<_>>())
        });
        let mut silent = None;
        for (device, answer) in sent.ok_or_else(|| error::not_found("volume", name))? {
            match tokio::time::timeout_at(deadline, answer).await {
                Ok(Ok(None)) => {}
                Ok(Ok(Some(at))) => {
                    return Err(grpc_error_status::with_cause(
                        Reason::Precondition,
                        ErrorCause::DataBeyondEnd,
                        format!("volume {name}: {}", data_beyond_message(at)),
                    ));
                }
                Ok(Err(_)) | Err(_) => silent = Some(device),
            }
        }
        silent.map_or(Ok(()), |device| {
            Err(Status::unimplemented(format!(
                "device {device} did not report whether there is data beyond the new size; its server is down or runs an \
                 older release"
            )))
        })
    }
}

/// The error message for a shrink that would discard the volume's data at byte `at`.
pub(super) fn data_beyond_message(at: u64) -> String {
    format!(
        "it has data beyond the new size, at byte {at}; trim that range first, or use `pflex volume resize --discard-data`"
    )
}
