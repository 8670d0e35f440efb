//! Hands a device over to the server that has found it, once its former server has given it up (safety rule S37).

use pflex_common::{certificate::ProcessRole, display::format_ms};
use pflex_mdm_core::{
    command::{Body, proto, releases::command_version_of},
    state::{State, limits::REVOKED_WITHIN_MS},
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    pb::{AdoptDeviceReply, AdoptDeviceRequest, KnownDevice},
};
use tonic::Status;

use super::service::RecoveryService;
use crate::api::{Call, error};

impl RecoveryService {
    pub(super) async fn hand_over_device(
        &self,
        call: &Call,
        request: AdoptDeviceRequest,
    ) -> Result<AdoptDeviceReply, Status> {
        let AdoptDeviceRequest { request, sds_id, process_id, device_uuid: uuid, incarnation, path, check_only } =
            request;
        call.check_caller_identity(ProcessRole::Sds, sds_id)?;
        // Heartbeats of an earlier leadership say nothing about the time since.
        let term = self.mdm.await_leader().await?;
        self.mdm.liveness().wait_for_reset(term).await;
        let adopt = proto::AdoptDevice { sds_id, process_id, uuid, incarnation, path, from_sds_id: 0 };
        let find = |state: &State| {
            state.topology().adoptable_device(&adopt).map(|device| (device.clone(), state.sds(device.sds).cloned()))
        };
        let (device, owner) = call.read(false, find).await?.1.map_err(|error| error::from_rejection(&error))?;
        if let Some(owner) = owner.filter(|owner| owner.id.get() != sds_id) {
            let process = owner.registration.as_ref().map(|registration| registration.process);
            let has_closed = self.mdm.liveness().has_closed(owner.id, process, device.id);
            // Expires after 0.7: a server of 0.6.0 does not notice that another host has taken its disk over.
            let older = owner.registration.as_ref().filter(|it| command_version_of(&it.version).is_some());
            if let Some(older) = older.filter(|_| !has_closed && !self.grace.is_off(owner.id)) {
                let what = format!(
                    "device {}: server {name} of release {} may still write to it; restart that server without the \
                     disk, or if it is switched off or cannot reach the disk, run `pflex sds confirm-off {name}`",
                    device.id,
                    older.version,
                    name = owner.name
                );
                return Err(grpc_error_status::status(Reason::Precondition, what));
            }
            if !self.mdm.liveness().has_given_up(owner.id, process, device.id) {
                let what = format!(
                    "device {}: server {} may still have it open; it moves once that server runs without it, or has \
                     been down for {}",
                    device.id,
                    owner.name,
                    format_ms(REVOKED_WITHIN_MS)
                );
                return Err(grpc_error_status::status(Reason::Precondition, what));
            }
            if !has_closed && let Some(delay) = self.mdm.read_local(|state| self.grace.delay_of_server(state, owner.id))
            {
                let why = if delay.why.is_empty() { "try again shortly" } else { &delay.why };
                let what = format!("device {}: server {} may still serve from it; {why}", device.id, owner.name);
                return Err(grpc_error_status::status(Reason::Precondition, what));
            }
        }
        let reported = self.mdm.liveness().journals().remove(&device.id).filter(|(of, _)| *of == device.incarnation);
        if !check_only {
            let adopt = proto::AdoptDevice { from_sds_id: device.sds.get(), ..adopt };
            call.propose(request, Body::AdoptDevice(adopt)).await?;
        }
        let device = KnownDevice {
            uuid: device.uuid.as_bytes().to_vec(),
            incarnation: device.incarnation.get(),
            journal_groups: device.journal_groups.max(reported.map_or(0, |(_, groups)| groups)),
            as_it_is: false,
        };
        Ok(AdoptDeviceReply { device: Some(device) })
    }
}
