//! Requests to this node's attach service. Each call opens a new connection, because the service may have restarted.

use std::path::PathBuf;
use std::time::Duration;

use pflex_attach::Paths;
use pflex_proto::ids::VolumeId;
use pflex_proto::pb::{self, Attachment, AttachmentState, sdc_attachments_client::SdcAttachmentsClient};
use tonic::{Code, Status, transport::Channel};

use super::{Deadline, record::Record};

/// How long the service may take to start; its container starts at the same time as the plugin's.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a listing may take. The service itself waits 3 s for a client that hangs.
const LIST_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) struct Attachments {
    root: Option<PathBuf>,
    client_dir: PathBuf,
}

impl Attachments {
    pub(super) const fn new(root: Option<PathBuf>, client_dir: PathBuf) -> Self {
        Self { root, client_dir }
    }

    pub(super) async fn list(&self) -> Result<Vec<Attachment>, Status> {
        let mut client = self.connect().await?;
        let listed = tokio::time::timeout(LIST_TIMEOUT, client.list(pb::ListAttachmentsRequest {})).await;
        Ok(listed.map_err(no_response)?.map_err(explain)?.into_inner().attachments)
    }

    pub(super) async fn find(&self, id: VolumeId) -> Result<Option<Attachment>, Status> {
        Ok(self.list().await?.into_iter().find(|attachment| attachment.volume_id == id.0))
    }

    /// Returns the attachment that belongs to a record, even if it has failed.
    pub(super) async fn of(&self, record: &Record) -> Result<Option<Attachment>, Status> {
        Ok(self.find(record.handle().volume).await?.filter(|attachment| record.owns(attachment)))
    }

    /// Like [`Self::of`], but fails unless the attachment is active or paused.
    pub(super) async fn usable(&self, record: &Record) -> Result<Attachment, Status> {
        let cause = match self.of(record).await? {
            Some(attachment) if !has_failed(&attachment) => return Ok(attachment),
            Some(attachment) => format!("its device has failed ({})", attachment.reason),
            None => "its device no longer exists".to_owned(),
        };
        Err(Status::failed_precondition(format!("{cause}; {RESTAGE}")))
    }

    pub(super) async fn attach(&self, record: &Record) -> Result<Attachment, Status> {
        let request = pb::AttachRequest {
            volume: record.handle().reference(),
            client_dir: self.client_dir.display().to_string(),
            read_only: record.access.read_only,
            shared: record.access.shared,
            ..Default::default()
        };
        Ok(self.connect().await?.attach(request).await.map_err(explain)?.into_inner())
    }

    /// Detaches a volume, by force only if the attachment has already failed.
    pub(super) async fn detach(&self, attachment: &Attachment) -> Result<(), Status> {
        let request = pb::DetachRequest {
            volume: attachment.volume.clone(),
            force: has_failed(attachment),
            ..Default::default()
        };
        self.connect().await?.detach(request).await.map(drop).map_err(explain)
    }

    /// The link to an attachment's device, at the path where this container sees it.
    pub(super) fn link(&self, attachment: &Attachment) -> PathBuf {
        let private = self.root.as_ref().map(|root| root.join("dev").join(&attachment.volume));
        private.unwrap_or_else(|| attachment.path.clone().into())
    }

    async fn connect(&self) -> Result<SdcAttachmentsClient<Channel>, Status> {
        let paths = self.root.as_deref().map_or_else(Paths::from_env, Paths::under);
        let deadline = Deadline::after(CONNECT_TIMEOUT);
        loop {
            match pflex_attach::connect(&paths).await {
                Ok(client) => return Ok(client),
                Err(_) if deadline.wait().await => {}
                Err(error) => return Err(no_response(error)),
            }
        }
    }
}

/// The remedy for a stale device.
pub(super) const RESTAGE: &str = "stop all pods that use the volume on this node, and start them again";

pub(super) fn has_failed(attachment: &Attachment) -> bool {
    attachment.state() == AttachmentState::Failed
}

fn no_response(error: impl std::fmt::Display) -> Status {
    let remedy = "check the container `attach` of the node plugin's pod";
    Status::unavailable(format!("the attach service of this node does not answer ({error}); {remedy}"))
}

/// Turns a broken connection into UNAVAILABLE, after which the kubelet assumes that the call may have had an effect.
fn explain(status: Status) -> Status {
    if matches!(status.code(), Code::Unknown | Code::Cancelled) { no_response(status.message()) } else { status }
}
