//! The worker's calls to its own MDMs on behalf of one peer. The peer's id is fixed here, never taken from the link.

use std::time::Duration;

use pflex_admin::{Admin, mdm_read};
use pflex_common::mdm::{CallTimeouts, MdmClient, MdmError};
use pflex_proto::pb::{self, ReplicationSide};

use super::link::message::{Begin, Hello, Position};

/// Outlasts an election, and ends before the peer's handshake times out.
const TIMEOUTS: CallTimeouts = CallTimeouts::within(Duration::from_secs(8));

#[derive(Clone)]
pub(super) struct Mdm {
    pub(super) client: MdmClient,
    pub(super) sdc_id: u32,
    pub(super) peer_id: u64,
}

/// The volume data and the duration of a finished transfer.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Transferred {
    pub(super) bytes: u64,
    pub(super) duration_ms: u64,
}

/// Identifies an open transfer on the standby.
#[derive(Clone, Debug)]
pub(super) struct OpenTransfer {
    pub(super) uuid: Vec<u8>,
    pub(super) point_id: u64,
    pub(super) first_volume_id: u64,
    /// By how much the MDMs may have dated the point too late.
    pub(super) late_ms: u64,
}

impl Mdm {
    pub(super) async fn confirm_peer(&self, fingerprint: &[u8], hello: Hello) -> Result<(), MdmError> {
        let request = pb::ConfirmPeerRequest {
            sdc_id: self.sdc_id,
            peer_id: self.peer_id,
            fingerprint: fingerprint.to_vec(),
            secret: hello.secret,
            cluster_id: hello.cluster_id,
            addresses: hello.addresses,
        };
        mdm_read!(self.admin(), ReplicationWorkers.confirm_peer(request)).map(drop)
    }

    pub(super) async fn show(&self, uuid: &[u8]) -> Result<ReplicationSide, MdmError> {
        mdm_read!(self.admin(), ReplicationWorkers.show(self.replication(uuid)))
    }

    pub(super) async fn take_point(
        &self,
        uuid: &[u8],
        point_id: u64,
        peer_point_ids: Vec<u64>,
    ) -> Result<ReplicationSide, MdmError> {
        let replication = Some(self.replication(uuid));
        mdm_read!(
            self.admin(),
            ReplicationWorkers.take_point(pb::TakePointRequest { replication, point_id, peer_point_ids })
        )
    }

    pub(super) async fn confirm_point(&self, uuid: &[u8], point_id: u64, sent: Transferred) -> Result<(), MdmError> {
        let replication = Some(self.replication(uuid));
        let Transferred { bytes, duration_ms } = sent;
        mdm_read!(
            self.admin(),
            ReplicationWorkers.confirm_point(pb::ConfirmPointRequest { replication, point_id, bytes, duration_ms })
        )
        .map(drop)
    }

    pub(super) async fn record_peer_role(&self, uuid: &[u8], role: pb::ReplicationRole) -> Result<(), MdmError> {
        let replication = Some(self.replication(uuid));
        mdm_read!(
            self.admin(),
            ReplicationWorkers.record_peer_role(pb::RecordPeerRoleRequest { replication, role: role.into() })
        )
        .map(drop)
    }

    pub(super) async fn begin_receive(&self, begin: &Begin, age_ms: u64) -> Result<ReplicationSide, MdmError> {
        let request = pb::BeginReceiveRequest {
            replication: Some(self.replication(&begin.uuid)),
            name: begin.name.clone(),
            rpo_ms: begin.rpo_ms,
            bandwidth_limit: begin.bandwidth_limit,
            point: Some(pb::RecoveryPoint { age_ms, ..begin.point.clone() }),
            base_point_id: begin.base_point_id,
            incremental_members: begin.incremental_members.clone(),
        };
        mdm_read!(self.admin(), ReplicationWorkers.begin_receive(request))
    }

    pub(super) async fn checkpoint_receive(
        &self,
        transfer: &OpenTransfer,
        flushed: Position,
        remaining_bytes: u64,
    ) -> Result<(), MdmError> {
        let request = pb::CheckpointReceiveRequest {
            replication: Some(self.replication(&transfer.uuid)),
            point_id: transfer.point_id,
            position: Some(pb::TransferPosition { volume_index: flushed.volume_index, offset: flushed.offset }),
            first_volume_id: transfer.first_volume_id,
            remaining_bytes,
        };
        mdm_read!(self.admin(), ReplicationWorkers.checkpoint_receive(request)).map(drop)
    }

    pub(super) async fn commit_receive(&self, transfer: &OpenTransfer, received: Transferred) -> Result<(), MdmError> {
        let request = pb::CommitReceiveRequest {
            replication: Some(self.replication(&transfer.uuid)),
            point_id: transfer.point_id,
            bytes: received.bytes,
            duration_ms: received.duration_ms,
            first_volume_id: transfer.first_volume_id,
            late_ms: transfer.late_ms,
        };
        mdm_read!(self.admin(), ReplicationWorkers.commit_receive(request)).map(drop)
    }

    pub(super) async fn accept_handover(&self, uuid: &[u8], point_id: u64) -> Result<(), MdmError> {
        let replication = Some(self.replication(uuid));
        mdm_read!(self.admin(), ReplicationWorkers.accept_handover(pb::AcceptHandoverRequest { replication, point_id }))
            .map(drop)
    }

    /// Every call is idempotent, so it is retried like a read.
    fn admin(&self) -> Admin {
        Admin::new(self.client.clone()).with_timeouts(TIMEOUTS)
    }

    fn replication(&self, uuid: &[u8]) -> pb::PeerReplication {
        pb::PeerReplication { sdc_id: self.sdc_id, peer_id: self.peer_id, uuid: uuid.to_vec() }
    }
}
