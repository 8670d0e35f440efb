//! A standby's MDM, reduced to one peer and one replication on memory volumes.

use std::sync::{Arc, Mutex};

use pflex_proto::{
    ids::VolumeId,
    pb::{replication_workers_server::ReplicationWorkers, *},
};
use tonic::{Request, Response, Status};

use crate::testing::MemoryVolumes;

pub(super) const SECRET: &[u8] = b"the token's secret";

#[derive(Clone, Default)]
pub(super) struct MockMdm {
    pub(super) volumes: MemoryVolumes,
    pub(super) fingerprint: Arc<Mutex<Vec<u8>>>,
    pub(super) side: Arc<Mutex<ReplicationSide>>,
}

type Reply<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl ReplicationWorkers for MockMdm {
    async fn confirm_peer(&self, request: Request<ConfirmPeerRequest>) -> Reply<WorkerAck> {
        let request = request.into_inner();
        let mut known = self.fingerprint.lock().unwrap();
        if known.is_empty() && request.secret == SECRET {
            known.clone_from(&request.fingerprint);
        }
        if *known == request.fingerprint { Ok(WorkerAck {}.into()) } else { Err(Status::unauthenticated("bad token")) }
    }

    async fn show(&self, _: Request<PeerReplication>) -> Reply<ReplicationSide> {
        Ok(self.side.lock().unwrap().clone().into())
    }

    async fn begin_receive(&self, request: Request<BeginReceiveRequest>) -> Reply<ReplicationSide> {
        let request = request.into_inner();
        let mut side = self.side.lock().unwrap();
        let mut point = request.point.unwrap();
        if side.incoming.is_none() {
            for volume in &mut point.volumes {
                let id = |point_id| VolumeId(point_id * 100 + volume.member);
                if request.incremental_members.contains(&volume.member) {
                    self.volumes.clone_volume(id(request.base_point_id), id(point.id), volume.size_bytes);
                } else {
                    self.volumes.create(id(point.id), volume.size_bytes);
                }
                volume.volume_id = id(point.id).0;
            }
            side.incoming = Some(IncomingPoint { point: Some(point), ..IncomingPoint::default() });
        }
        Ok(side.clone().into())
    }

    async fn checkpoint_receive(&self, request: Request<CheckpointReceiveRequest>) -> Reply<WorkerAck> {
        self.side.lock().unwrap().incoming.as_mut().unwrap().position = request.into_inner().position;
        Ok(WorkerAck {}.into())
    }

    async fn commit_receive(&self, _: Request<CommitReceiveRequest>) -> Reply<ReplicationSide> {
        let mut side = self.side.lock().unwrap();
        side.points = side.incoming.take().and_then(|incoming| incoming.point).into_iter().collect();
        Ok(side.clone().into())
    }

    async fn take_point(&self, _: Request<TakePointRequest>) -> Reply<ReplicationSide> {
        Err(Status::failed_precondition("this side is a standby"))
    }

    async fn confirm_point(&self, _: Request<ConfirmPointRequest>) -> Reply<ReplicationSide> {
        Err(Status::failed_precondition("this side is a standby"))
    }

    async fn record_peer_role(&self, _: Request<RecordPeerRoleRequest>) -> Reply<ReplicationSide> {
        Err(Status::failed_precondition("this side is a standby"))
    }

    async fn accept_handover(&self, _: Request<AcceptHandoverRequest>) -> Reply<ReplicationSide> {
        Err(Status::failed_precondition("this side has no final point"))
    }
}
