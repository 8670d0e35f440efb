//! Requests to this node's client (SDC).

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use pflex_attach::sdc_socket;
use pflex_proto::pb::{AttachSocketReply, MappedVolumeInfo, attach_refusal::Kind};
use tonic::Status;

use super::{Deadline, blocking};
use crate::handle::Handle;

/// How long a new mapping may take to reach the client, or the client to restart.
const MAPPING_TIMEOUT: Duration = Duration::from_secs(5);

/// The client's data directory, which has its socket.
pub(super) struct Sdc(PathBuf);

/// What the client knows about a volume.
pub(super) enum Lookup {
    Mapped(MappedVolumeInfo),
    /// The volume is mapped and encrypted, and none of the client's keys opens it.
    NeedsKey,
    /// The client has a current cluster map, and the volume is not in it. The text says why.
    NotMapped(String),
}

impl Sdc {
    pub(super) const fn new(dir: PathBuf) -> Self {
        Self(dir)
    }

    pub(super) async fn lookup(&self, handle: Handle) -> Result<Lookup, Status> {
        let reply = self.request(move |dir| sdc_socket::lookup(dir, &handle.reference())).await?;
        let client = &reply.client;
        let cluster = &reply.cluster_id;
        if *cluster != handle.cluster.to_string() {
            let remedy = "check the PersistentVolume's volumeHandle";
            return Ok(Lookup::NotMapped(format!("client {client} belongs to another cluster ({cluster}); {remedy}")));
        }
        let Some(refusal) = reply.refusal else {
            return reply.volume.map(Lookup::Mapped).ok_or_else(|| Status::internal("the client's reply is empty"));
        };
        match refusal.kind() {
            Kind::Retry => Err(Status::unavailable(refusal.message)),
            Kind::NotMapped => Ok(Lookup::NotMapped(format!(
                "it does not exist, or is not mapped to client {client}; check its VolumeAttachment"
            ))),
            Kind::Permanent if refusal.needs_key() => Ok(Lookup::NeedsKey),
            Kind::Permanent => Err(Status::failed_precondition(refusal.message)),
        }
    }

    /// Waits until the client knows the volume. Returns `None` if it lacks the volume's key.
    pub(super) async fn wait_for_mapping(&self, handle: Handle) -> Result<Option<MappedVolumeInfo>, Status> {
        let deadline = Deadline::after(MAPPING_TIMEOUT);
        loop {
            let error = match self.lookup(handle).await {
                Ok(Lookup::Mapped(volume)) => return Ok(Some(volume)),
                Ok(Lookup::NeedsKey) => return Ok(None),
                Ok(Lookup::NotMapped(why)) => Status::not_found(why),
                Err(status) if status.code() == tonic::Code::Unavailable => status,
                Err(status) => return Err(status),
            };
            if !deadline.wait().await {
                return Err(error);
            }
        }
    }

    /// Whether the storage servers confirm that no part of the volume holds data.
    pub(super) async fn is_blank(&self, volume: &MappedVolumeInfo) -> Result<bool, Status> {
        let id = volume.volume_id;
        let mut offset = 0;
        while offset < volume.size_bytes {
            let reply = self.request(move |dir| sdc_socket::find_data(dir, id, offset)).await?;
            if let Some(refusal) = reply.refusal {
                return Err(Status::unavailable(format!("cannot check whether it is blank: {}", refusal.message)));
            }
            if reply.blank_bytes == 0 {
                return Ok(false);
            }
            offset = offset.saturating_add(reply.blank_bytes);
        }
        Ok(true)
    }

    async fn request(
        &self,
        call: impl FnOnce(&Path) -> io::Result<AttachSocketReply> + Send + 'static,
    ) -> Result<AttachSocketReply, Status> {
        let dir = self.0.clone();
        let no_response = |error| format!("the pflex client of this node does not answer ({error}); check its pod");
        blocking(move || call(&dir).map_err(|error| Status::unavailable(no_response(error)))).await
    }
}
