//! Protection domains and their fault sets.

operations! {
    create_domain = Admin.create_domain(CreateDomainRequest) -> Domain;
    delete_domain = Admin.delete_domain(DeleteRequest) -> DeleteReply;
    create_fault_set = Topology.create_fault_set(CreateFaultSetRequest) -> FaultSetRow;
    delete_fault_set = Topology.delete_fault_set(DeleteRequest) -> DeleteReply;
}
