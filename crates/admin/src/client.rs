//! Storage clients.

operations! {
    create_client = Admin.create_sdc(CreateSdcRequest) -> Sdc;
    delete_client = Admin.delete_sdc(DeleteRequest) -> DeleteReply;
    approve_client = Admin.approve_sdc(ApproveSdcRequest) -> MappingReply;
}
