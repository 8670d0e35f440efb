//! Peer clusters, and the replication of volumes to them.

operations! {
    invite_peer = Replications.invite_peer(InvitePeerRequest) -> InvitePeerReply;
    add_peer = Replications.add_peer(AddPeerRequest) -> Peer;
    change_peer = Replications.change_peer(ChangePeerRequest) -> Peer;
    remove_peer = Replications.remove_peer(RemovePeerRequest) -> DeleteReply;
    create_replication = Replications.create(CreateReplicationRequest) -> Replication;
    change_replication = Replications.change(ChangeReplicationRequest) -> Replication;
    delete_replication = Replications.delete(ReplicationReference) -> DeleteReply;
    clone_standby = Replications.clone_standby(CloneStandbyRequest) -> CloneStandbyReply;
    switchover = Replications.switchover(ReplicationReference) -> Replication;
    failover = Replications.failover(ReplicationReference) -> FailoverReply;
    demote = Replications.demote(DemoteRequest) -> DemoteReply;
}
