//! Connects the model of capacity (`state::capacity`) to requests: the space of volumes in lists, and the leader's
//! check that the data fits before it proposes an operation.

use std::time::Duration;

use pflex_mdm_core::state::{DeviceReports, Operation, State};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    pb,
};
use tokio::time::Instant;
use tonic::Status;

use crate::api::{Call, Mdm};

/// How long a new MDM leader waits for the servers' first heartbeats. Below a caller's timeout per attempt.
const HEARTBEAT_WAIT: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(50);

impl Mdm {
    /// What the devices have reported. Empty unless this member is the leader: a former leader's figures are out of
    /// date.
    pub(crate) fn device_reports(&self) -> DeviceReports {
        if self.group().leader().get().is_leader { self.liveness().device_reports() } else { DeviceReports::default() }
    }

    /// Adds the allocated and reclaimable space to volumes of a list.
    pub(in crate::api) fn add_allocations(&self, rows: &mut [pb::Volume]) {
        let device_reports = self.device_reports();
        let allocations = self.read_local_copy(|state| {
            state.capacity().allocations(rows.iter().filter_map(|row| state.volume(row.id.into())), &device_reports)
        });
        for row in rows {
            let allocation = allocations.get(&row.id.into());
            row.allocated_bytes = allocation.and_then(|allocation| Some(allocation.allocated?.get()));
            row.reclaimable_bytes = allocation.map(|allocation| allocation.reclaimable.get());
        }
    }
}

impl Call {
    /// Refuses an administrative operation after which the stored data would no longer fit into its pools.
    pub(in crate::api) async fn check_fit(&self, operation: Operation<'_>) -> Result<(), Status> {
        let deadline = Instant::now() + HEARTBEAT_WAIT;
        let device_reports = loop {
            let device_reports = self.mdm.device_reports();
            let is_measured = |state: &State| {
                state
                    .capacity()
                    .pools_affected(operation)
                    .iter()
                    .all(|pool| state.capacity().pool_space(pool, &device_reports).is_measured)
            };
            // Wait for space usage reports only until the deadline: a silent device is about to be declared down.
            if self.inspect(false, is_measured).await?.1 || Instant::now() >= deadline {
                break device_reports;
            }
            tokio::time::sleep(POLL).await;
        };
        let reason =
            if matches!(operation, Operation::Evacuate { .. }) { Reason::Precondition } else { Reason::NoCapacity };
        self.mdm
            .read_local(|state| state.capacity().admit(operation, &device_reports))
            .map_err(|why| grpc_error_status::status(reason, why.to_string()))
    }
}
