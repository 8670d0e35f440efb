//! Projects.

operations! {
    set_project = Projects.set(SetProjectRequest) -> ProjectRow;
    assign_to_project = Projects.assign(AssignProjectRequest) -> AssignProjectReply;
    delete_project = Projects.delete(DeleteRequest) -> DeleteReply;
}
