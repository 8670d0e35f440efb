//! Refuses a caller that acts under another's name, id or session.

use pflex_common::certificate::ProcessRole;
use pflex_mdm_core::{planner::sessions::CLOSING_SEQUENCE, state::State};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    pb::{ComponentKind, RequestId},
};
use tonic::Status;

use super::caller::CallerIdentity;
use crate::api::{Call, tls::joining::process_role};

impl Call {
    /// Refuses a request in another user's exactly-once session, which would be audited under that user's name.
    pub(in crate::api) fn check_session_owner(&self, request: Option<RequestId>) -> Result<(), Status> {
        let Some(id) = request.filter(|id| id.client_id != 0) else { return Ok(()) };
        if id.sequence == CLOSING_SEQUENCE.get() {
            return Err(grpc_error_status::status(Reason::Invalid, "the highest request sequence number is reserved"));
        }
        let caller = self.caller();
        let is_foreign =
            |state: &State| state.auth().is_session_of_another(id.client_id.into(), caller.user(), caller.project());
        if !self.mdm.read_local(is_foreign) {
            return Ok(());
        }
        let what = format!(
            "client API session {} belongs to another user; open your own with Sessions.OpenClient",
            id.client_id
        );
        Err(self.mdm.audit_denial(&caller.name(String::new()), grpc_error_status::status(Reason::NotAllowed, what)))
    }

    /// Refuses a process that registers under a different identity than the one in its certificate.
    pub(in crate::api) fn check_registration_identity(&self, kind: ComponentKind, name: &str) -> Result<(), Status> {
        let caller = self.caller();
        let CallerIdentity::Process { member, name: own, .. } = &caller.identity else { return Ok(()) };
        let is_itself = self.mdm.read_local(|state| match (process_role(kind), kind) {
            (Some(ProcessRole::Mdm), _) => member.role == ProcessRole::Mdm && name == format!("mdm{}", member.id),
            (Some(ProcessRole::Sds), _) => {
                let id = state.sds_registering_as(name).map(|sds| u64::from(sds.id.get()));
                member.role == ProcessRole::Sds && id.is_none_or(|id| id == member.id)
            }
            (Some(ProcessRole::Sdc), _) => {
                let id = state.sdc_registering_as(name).map(|sdc| u64::from(sdc.id.get()));
                member.role == ProcessRole::Sdc && id.is_none_or(|id| id == member.id)
            }
            (Some(ProcessRole::Mgmt), _) if member.role == ProcessRole::Mgmt => {
                state.auth().process_name(ProcessRole::Mgmt, member.id).as_deref() == Some(name)
            }
            // The web console may use the TLS certificate of the MDM on its host.
            (Some(ProcessRole::Mgmt) | None, _) => member.role == ProcessRole::Mdm,
        });
        if is_itself {
            return Ok(());
        }
        let what = format!("{own} cannot register as {name}: its certificate does not allow that");
        Err(self.mdm.audit_denial(&caller.name(String::new()), grpc_error_status::status(Reason::NotAllowed, what)))
    }

    /// Refuses a process that acts for a different component than the one in its certificate.
    pub(in crate::api) fn check_caller_identity(&self, part: ProcessRole, id: u32) -> Result<(), Status> {
        let caller = self.caller();
        match &caller.identity {
            CallerIdentity::Process { member, name, .. } if (member.role, member.id) != (part, u64::from(id)) => {
                let what = format!("{name} cannot act for {part} #{id}: its certificate does not allow that");
                Err(self
                    .mdm
                    .audit_denial(&caller.name(String::new()), grpc_error_status::status(Reason::NotAllowed, what)))
            }
            _ => Ok(()),
        }
    }
}
