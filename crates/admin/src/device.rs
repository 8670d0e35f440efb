//! The devices of storage servers.

use std::collections::BTreeSet;

use pflex_proto::pb::{ListPgsRequest, ListRequest};

use crate::{Admin, MdmError, mdm_read, pg::needs_holder};

operations! {
    assign_device = Topology.assign_device(AssignDeviceRequest) -> Device;
    remove_device = Topology.remove_device(RemoveDeviceRequest) -> RemoveDeviceReply;
    discard_device = Topology.discard_device(RemoveDeviceRequest) -> RemoveDeviceReply;
    convert_device = Topology.convert_device(ConvertDeviceRequest) -> ConvertDeviceReply;
    reset_device = Recovery.reset_device(ResetDeviceRequest) -> ResetDeviceReply;
}

impl Admin {
    /// Warns if stripes may need the shards that discarding the device would give up.
    pub async fn discard_warning(&self, device: u32) -> Result<Option<String>, MdmError> {
        let servers = mdm_read!(self, Admin.list_sds(ListRequest::default()))?.sds;
        let in_service: BTreeSet<u32> =
            servers.iter().flat_map(|row| &row.devices).filter(|it| it.alive).map(|it| it.id).collect();
        let pgs = mdm_read!(self, Admin.list_pgs(ListPgsRequest::default()))?.pgs;
        let count = pgs.iter().filter(|pg| needs_holder(pg, device, |other| in_service.contains(&other))).count();
        Ok((count > 0)
            .then(|| format!("data may be lost: {count} of its placement groups have too few other shards in service")))
    }
}
