//! Storage servers.

operations! {
    create_server = Admin.create_sds(CreateSdsRequest) -> Sds;
    delete_server = Admin.delete_sds(DeleteRequest) -> DeleteReply;
    drain = Topology.drain(DrainRequest) -> DrainReply;
    enter_server_maintenance = Topology.enter_maintenance(MaintenanceRequest) -> MaintenanceReply;
    exit_server_maintenance = Topology.exit_maintenance(MaintenanceRequest) -> MaintenanceReply;
    confirm_off = Recovery.confirm_off(ConfirmOffRequest) -> ConfirmOffReply;
}
