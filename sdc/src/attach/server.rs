//! The socket for the attach service. A connection carries one request and one reply; after a successful `open` it
//! continues as NBD's transmission phase.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use pflex_common::attach::{SOCKET_FILE, encode, message_length, with_socket_path};
use pflex_common::socket_io::enlarge_send_buffer;
use pflex_proto::ids::{ClusterId, VolumeId};
use pflex_proto::pb::{
    AttachRefusal, AttachSocketReply, AttachSocketRequest, AttachmentRef, FindData, MappedVolumeInfo, OpenAttachment,
    attach_refusal::Kind, attach_socket_request::Request,
};
use prost::Message as _;
use socket2::{Domain, SockAddr, Socket, Type};
use tokio::io::AsyncReadExt as _;
use tokio::net::{UnixListener, UnixStream, unix::OwnedReadHalf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use super::{
    Attachments,
    attachment::Opened,
    connection_group::{SharedSocket, any_hung_up},
    missing_key, not_mapped,
    padded_backend::PaddedBackend,
    refusal,
};
use crate::{
    block::{BlockBackend as _, ByteRange, Export, ExportInfo, ExtentState},
    daemon::MappedVolume,
    nbd::{self, Budget, ConnectionError, ServerLimits, server::ACCEPT_RETRY},
};

/// The time for receiving a request, and for sending its reply.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);
/// The most connections that wait for a reply. Further ones stay in the listen backlog.
const MAX_UNANSWERED: usize = 256;
/// The kernel lowers the listen backlog to `net.core.somaxconn`. All devices of a host reconnect at once.
const BACKLOG: i32 = i32::MAX;

/// Binds the socket in `data_dir`, on the current runtime. The caller holds the directory's lock, so an existing socket
/// is stale.
pub(crate) fn listen(data_dir: &Path) -> io::Result<UnixListener> {
    remove_socket(data_dir);
    let socket = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?;
    with_socket_path(data_dir, SOCKET_FILE, |path| socket.bind(&SockAddr::unix(path)?))?;
    // Before `listen`, so that no other user can connect in between.
    fs::set_permissions(data_dir.join(SOCKET_FILE), fs::Permissions::from_mode(0o600))?;
    socket.listen(BACKLOG)?;
    UnixListener::from_std(socket.into())
}

pub(crate) fn remove_socket(data_dir: &Path) {
    let _ = fs::remove_file(data_dir.join(SOCKET_FILE));
}

/// Serves the attach service's requests and the IO of its devices.
pub(crate) struct AttachServer {
    attachments: Arc<Attachments>,
    client: String,
    cluster: String,
    limits: ServerLimits,
    /// Separate from the NBD port's budget, so that its clients cannot delay the host's writeback.
    budget: Budget,
}

/// The result of a request that is not refused.
#[derive(Default)]
struct Answer {
    volume: Option<MappedVolumeInfo>,
    opened: Option<Box<Opened>>,
    blank_bytes: u64,
}

impl AttachServer {
    /// Of `limits`, the connection and handshake limits do not apply.
    pub(crate) fn new(attachments: Arc<Attachments>, client: String, cluster: ClusterId, limits: ServerLimits) -> Self {
        let budget = Budget::new(limits.max_bytes, limits.stall_timeout);
        Self { attachments, client, cluster: cluster.to_string(), limits, budget }
    }

    /// Serves until `shutdown`, then waits up to the drain timeout for running requests.
    pub(crate) async fn serve(self, listener: UnixListener, shutdown: CancellationToken) {
        let server = Arc::new(self);
        let unanswered = Arc::new(Semaphore::new(MAX_UNANSWERED));
        let mut connections = JoinSet::new();
        loop {
            let accept = async {
                let slot = Arc::clone(&unanswered).acquire_owned().await.expect("the semaphore is never closed");
                listener.accept().await.map(|(stream, _)| (stream, slot))
            };
            let accepted = tokio::select! {
                () = shutdown.cancelled() => break,
                Some(_ended) = connections.join_next() => continue,
                accepted = accept => accepted,
            };
            match accepted {
                Ok((stream, slot)) => {
                    enlarge_send_buffer(&stream);
                    drop(connections.spawn(Arc::clone(&server).connection(stream, slot, shutdown.clone())))
                }
                Err(error) => {
                    warn!(%error, "accepting a connection of the attach service failed");
                    tokio::time::sleep(ACCEPT_RETRY).await;
                }
            }
        }
        drop(listener);
        server.attachments.start_draining();
        let drained = async { while connections.join_next().await.is_some() {} };
        if timeout(server.limits.drain_timeout, drained).await.is_err() {
            warn!("requests of attached devices were still running when the shutdown timeout expired");
        }
        connections.shutdown().await;
        server.attachments.stop().await;
    }

    async fn connection(self: Arc<Self>, stream: UnixStream, slot: OwnedSemaphorePermit, shutdown: CancellationToken) {
        let (mut reader, socket) = stream.into_split();
        let socket = Arc::new(socket);
        let exchanged = shutdown.run_until_cancelled(self.exchange(&mut reader, &socket)).await;
        drop(slot);
        match exchanged {
            Some(Ok(Some(opened))) => self.transmit(*opened, reader, &shutdown).await,
            Some(Err(error)) => debug!(%error, "connection of the attach service lost"),
            Some(Ok(None)) | None => {}
        }
    }

    /// Reads the request and sends the reply.
    async fn exchange(&self, reader: &mut OwnedReadHalf, socket: &SharedSocket) -> io::Result<Option<Box<Opened>>> {
        let answer = match timeout(MESSAGE_TIMEOUT, read_request(reader)).await? {
            Ok(request) => self.answer(request, socket).await,
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(invalid(&error.to_string())),
            Err(error) => return Err(error),
        };
        let (Answer { volume, opened, blank_bytes }, refusal) = match answer {
            Ok(answer) => (answer, None),
            Err(refusal) => (Answer::default(), Some(refusal)),
        };
        let client = self.client.clone();
        let cluster_id = self.cluster.clone();
        let reply = AttachSocketReply { client, cluster_id, volume, refusal, blank_bytes };
        timeout(MESSAGE_TIMEOUT, write_all(socket, &encode(&reply))).await??;
        Ok(opened)
    }

    async fn answer(&self, request: AttachSocketRequest, socket: &SharedSocket) -> Result<Answer, AttachRefusal> {
        match request.request.ok_or_else(|| invalid("it is unknown to this release"))? {
            Request::Identify(_) => {}
            Request::Lookup(volume) => {
                return Ok(Answer { volume: Some(self.lookup(&volume).await?), ..Answer::default() });
            }
            Request::FindData(find) => {
                return Ok(Answer { blank_bytes: self.blank_bytes(find).await?, ..Answer::default() });
            }
            Request::Open(open) => {
                let opened = self.open(open, socket).await?;
                let volume = Some(self.volume_info(&opened.mapped));
                return Ok(Answer { volume, opened: Some(opened), ..Answer::default() });
            }
            Request::Heartbeat(heartbeat) => self.attachments.heartbeat(&heartbeat),
            Request::Describe(reference) => self.attachments.describe(volume_of(&reference)?, &reference),
            Request::Release(reference) => self.attachments.release(volume_of(&reference)?, &reference.id).await,
        }
        Ok(Answer::default())
    }

    async fn lookup(&self, volume: &str) -> Result<MappedVolumeInfo, AttachRefusal> {
        let volumes = self.attachments.volumes();
        let mapped = volumes.lookup(volume).ok_or_else(|| not_mapped(volume, volumes.is_authoritative()))?;
        // Final here, so that `attach` fails at once. An existing device keeps waiting for the key.
        let no_key = |why: String| AttachRefusal {
            kind: Kind::Permanent.into(),
            needs_key: Some(volumes.has_key_file()),
            ..missing_key(&mapped.info.name, &why)
        };
        volumes.cipher_with_reload(&mapped).await.map_err(no_key)?;
        let long_wait = volumes.engine().find_volume(mapped.spec.id).and_then(|volume| volume.statistics().long_wait());
        Ok(MappedVolumeInfo { waiting: long_wait.map(|(_, why)| why).unwrap_or_default(), ..self.volume_info(&mapped) })
    }

    /// Returns the length of the hole that starts at the offset.
    async fn blank_bytes(&self, FindData { volume_id, offset }: FindData) -> Result<u64, AttachRefusal> {
        let volumes = self.attachments.volumes();
        let volume = format!("id:{volume_id}");
        let unmapped = || not_mapped(&volume, volumes.is_authoritative());
        let mapped = volumes.lookup(&volume).ok_or_else(unmapped)?;
        let length = mapped.info.size.0.checked_sub(offset).filter(|length| *length > 0);
        let length = length.ok_or_else(|| invalid("the offset is beyond the end of the volume"))?;
        // No data is read, so the volume's key is not needed.
        let (backend, _session) = volumes.backend(&mapped, None).ok_or_else(unmapped)?;
        let extents = backend.extents(ByteRange::new(offset, length), 1).await;
        let extents = extents.map_err(|error| refusal(Kind::Retry, error.to_string()))?;
        Ok(extents.first().filter(|extent| extent.state == ExtentState::Hole).map_or(0, |hole| hole.length.0))
    }

    async fn open(&self, open: OpenAttachment, socket: &SharedSocket) -> Result<Box<Opened>, AttachRefusal> {
        let reference = open.of.unwrap_or_default();
        let volume = volume_of(&reference)?;
        if reference.cluster_id != self.cluster {
            let client = &self.client;
            let ours = &self.cluster;
            let theirs = &reference.cluster_id;
            let message =
                format!("the device belongs to cluster {theirs}, but client {client} now belongs to {ours}; detach it");
            return Err(refusal(Kind::Permanent, message));
        }
        // A request that was given up in the backlog must neither end a newer group nor revive a released attachment.
        if any_hung_up(std::slice::from_ref(socket)) {
            return Err(refusal(Kind::Retry, "the connection was closed before the reply"));
        }
        let mut opened = self.attachments.open(volume, (&reference, open.group, open.relay), socket).await?;
        opened.data_offset = open.data_offset;
        Ok(opened)
    }

    fn volume_info(&self, mapped: &MappedVolume) -> MappedVolumeInfo {
        let (other_readers, other_writers) = self.attachments.volumes().other_mappings(mapped.spec.id);
        MappedVolumeInfo {
            volume_id: mapped.spec.id.0,
            name: mapped.info.name.clone(),
            size_bytes: mapped.info.size.0,
            read_only: mapped.info.read_only,
            other_readers,
            other_writers,
            waiting: String::new(),
            wrapped_key: mapped.wrapped_key.to_vec(),
        }
    }

    /// Serves IO until the connection's group ends.
    async fn transmit(&self, opened: Opened, reader: OwnedReadHalf, shutdown: &CancellationToken) {
        let Opened { member, mapped, read_only, data_offset, table, backend } = opened;
        let backend = Arc::new(PaddedBackend::new(backend, data_offset, mapped.info.size).with_table(table));
        let info = ExportInfo { read_only, size: backend.disk_size(), ..mapped.info };
        // The export is never withdrawn: its group ends instead, and the next `open` gets the reason.
        let export = Export { info, backend, ended: CancellationToken::new() };
        let serving = async {
            nbd::transmit(member.stream(reader), export, (self.budget.clone(), self.limits.busy_poll), shutdown)
                .await?;
            if shutdown.is_cancelled() {
                member.drain_group().await;
            }
            Ok(())
        };
        // `select!` drops `serving` with its requests, and only then does `member` leave the group.
        let served = tokio::select! {
            biased;
            () = member.ended() => Ok(()),
            served = serving => served,
        };
        let volume = mapped.spec.name;
        match served {
            Ok(()) => {}
            Err(ConnectionError::Socket(error)) => debug!(volume, %error, "connection of an attached device lost"),
            Err(error) => warn!(volume, %error, "connection of an attached device closed"),
        }
    }
}

/// Reads exactly one request; the bytes after it belong to NBD.
async fn read_request(reader: &mut OwnedReadHalf) -> io::Result<AttachSocketRequest> {
    let mut prefix = [0; 4];
    reader.read_exact(&mut prefix).await?;
    let mut message = vec![0; message_length(prefix)?];
    reader.read_exact(&mut message).await?;
    AttachSocketRequest::decode(&message[..]).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

async fn write_all(socket: &SharedSocket, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        socket.writable().await?;
        match socket.try_write(bytes) {
            Ok(written) => bytes = &bytes[written..],
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

fn volume_of(reference: &AttachmentRef) -> Result<VolumeId, AttachRefusal> {
    match &reference.attachment {
        Some(attachment) if !reference.id.is_empty() => Ok(VolumeId(attachment.volume_id)),
        Some(_) | None => Err(invalid("it names no attachment")),
    }
}

fn invalid(why: &str) -> AttachRefusal {
    refusal(Kind::Permanent, format!("the client cannot serve the attach service's request: {why}"))
}
