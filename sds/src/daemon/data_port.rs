//! The data port: accepts connections, reads the `Hello`, and hands each connection to the data thread of the device
//! that it names.

use std::{future::poll_fn, io, sync::Arc, time::Duration};

use bytes::Bytes;
use pflex_common::{
    certificate::{ProcessIdentity, ProcessRole},
    frame_io::{Frame, FrameQueue, FrameReader},
    map,
    net::{
        ConnectionSlots, Listener,
        data_connection::{DetachedStream, accept_data, peer_identity},
    },
};
use pflex_proto::{
    data::{Hello, Peer, Refusal, RefusalCode},
    frame::FrameKind,
};
use tokio::{io::AsyncRead, net::TcpStream};
use tracing::{debug, warn};

use super::Server;
use crate::worker::{Accepted, Command};

/// Maximum number of connections that have not sent a `Hello` yet; one more evicts an older one. 2,048 SDCs and 512
/// SDSs may reconnect at the same moment.
const MAX_PENDING_HANDSHAKES: usize = 4096;
/// Timeout for receiving the `Hello`, the small first frame of a new data-plane connection.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of the `Hello` with its padding. It bounds the memory of an unauthenticated peer.
const MAX_HELLO_BYTES: usize = 64 << 10;
/// Delay after a failed accept, which usually means a lack of file descriptors or memory.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Accepts connections on the server's data port until the task is aborted.
pub(super) async fn run(server: Arc<Server>, listener: Listener, map: map::Watcher) {
    let slots = ConnectionSlots::new(MAX_PENDING_HANDSHAKES);
    loop {
        match listener.accept().await {
            Ok((stream, peer)) => {
                let Some(slot) = slots.acquire(peer.ip().to_canonical()) else { continue };
                let server = Arc::clone(&server);
                let map = map.clone();
                tokio::spawn(async move {
                    let claimed = tokio::select! {
                        claimed = handshake(&server, &map, stream) => claimed,
                        () = slot.ended() => Err(anyhow::anyhow!("dropped: too many connections await a handshake")),
                    };
                    match claimed {
                        Ok(()) => {}
                        // An authentication failure needs an operator; other errors are normal when processes start and
                        // stop.
                        Err(error) if is_forbidden(&error) => {
                            warn!(%peer, error = format!("{error:#}"), "a data-plane connection was refused");
                        }
                        Err(error) => debug!(%peer, %error, "a data-plane connection failed during the handshake"),
                    }
                });
            }
            Err(error) => {
                warn!(%error, "cannot accept data-plane connections");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Returns whether the error means that the peer failed authentication or authorisation.
fn is_forbidden(error: &anyhow::Error) -> bool {
    let kind = error.downcast_ref::<io::Error>().map(io::Error::kind);
    matches!(kind, Some(io::ErrorKind::PermissionDenied | io::ErrorKind::InvalidData))
}

/// Returns whether a certificate's identity matches the one claimed in the `Hello`. A client posing as a replica could
/// write anything.
fn identity_matches(member: &ProcessIdentity, claimed: &Peer) -> bool {
    let (part, id) = match claimed {
        Peer::Sdc { sdc, .. } => (ProcessRole::Sdc, sdc.get()),
        Peer::Replication(replica) | Peer::Lease(replica) | Peer::Move(replica) => {
            (ProcessRole::Sds, replica.sds.get())
        }
    };
    (member.role, member.id) == (part, id.into())
}

/// Returns the peer whose certificate a connection must have. For an NVMe host that is its present gateway.
fn certified_peer(claimed: &Peer, map: Option<&map::ClusterMap>) -> Peer {
    let mut peer = *claimed;
    if let Peer::Sdc { sdc, .. } = &mut peer
        && let Some(role) = map.and_then(|map| map.sdcs.get(sdc)?.nvme).filter(|role| role.is_host)
    {
        *sdc = role.gateway_id.into();
    }
    peer
}

/// Reads a connection's first frame, and refuses it by its header unless it is a small `Hello`.
async fn read_hello(reader: &mut FrameReader<impl AsyncRead + Unpin>) -> anyhow::Result<Frame> {
    const CLOSED: &str = "connection closed before the handshake";
    let header = loop {
        match reader.header()? {
            Some(header) => break header,
            None => anyhow::ensure!(poll_fn(|context| reader.poll_fill(context)).await?, CLOSED),
        }
    };
    anyhow::ensure!(header.kind == FrameKind::Hello, "expected a Hello frame, got {:?}", header.kind);
    anyhow::ensure!(header.rest_len() <= MAX_HELLO_BYTES, "a Hello of {} bytes is too large", header.rest_len());
    reader.next().await?.ok_or_else(|| anyhow::anyhow!(CLOSED))
}

async fn handshake(server: &Server, map: &map::Watcher, stream: TcpStream) -> anyhow::Result<()> {
    let greeting = async {
        let mut reader = FrameReader::new(accept_data(stream, server.client.tls()).await?);
        let frame = read_hello(&mut reader).await?;
        anyhow::Ok((reader, frame))
    };
    let (reader, frame) = tokio::time::timeout(HANDSHAKE_TIMEOUT, greeting).await??;
    let hello: Hello = frame.message()?;
    let request_id = frame.header.request_id;
    let (mut stream, leftover) = reader.into_parts();
    let expected = certified_peer(&hello.peer, map.borrow().as_deref());
    if let Some(member) = peer_identity(&stream).filter(|member| !identity_matches(member, &expected)) {
        let why = format!("the peer presented the certificate of {member} but claims to be {:?}", hello.peer);
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, why).into());
    }
    if !frame.payload.is_empty() {
        // Echo the padding: the client is probing whether large packets pass in both directions.
        let mut queue = FrameQueue::default();
        queue.push(FrameKind::Hello, request_id, &hello, frame.payload);
        tokio::time::timeout(HANDSHAKE_TIMEOUT, queue.send_all(&mut stream)).await??;
    }
    let Some(device) = server.devices().iter().find(|device| device.own.device == hello.device).cloned() else {
        let why = format!("{} has no device {}", server.name, hello.device);
        let mut queue = FrameQueue::default();
        let refusal = Refusal { code: RefusalCode::WrongTarget, config: None, why };
        queue.push(FrameKind::Refusal, request_id, &refusal, Bytes::new());
        queue.send_all(&mut stream).await?;
        return Ok(());
    };
    // Detach the socket from this async runtime, so that the device's data thread can register it with its own.
    let stream = DetachedStream::new(stream)?;
    let accepted = Command::Accepted(Accepted { stream, hello, request_id, leftover });
    anyhow::ensure!(device.try_send(accepted), "device {} is too busy to accept connections", device.own.device);
    Ok(())
}

#[cfg(test)]
mod tests {
    use pflex_proto::ids::{self, ClusterId, DeviceId, Incarnation, ProcessId, SdcId, SdsId};

    use super::*;

    #[tokio::test]
    async fn only_a_small_hello_is_read_from_a_stranger() {
        use FrameKind::{Hello, Write};
        for (kind, padding, is_read) in [(Hello, 16 << 10, true), (Hello, 1 << 20, false), (Write, 0, false)] {
            let mut queue = FrameQueue::default();
            let mut bytes = Vec::new();
            queue.push(kind, 0, &0_u8, vec![0; padding].into());
            queue.send_all(&mut bytes).await.unwrap();
            assert_eq!(read_hello(&mut FrameReader::new(&bytes[..])).await.is_ok(), is_read, "{kind:?}, {padding}");
        }
    }

    #[test]
    fn a_certificate_matches_only_its_own_identity() {
        let certified = |role, id| ProcessIdentity { cluster: ClusterId::default(), role, id };
        let replica = ids::Member { device: DeviceId(7), sds: SdsId(2), incarnation: Incarnation(1) };
        let client = Peer::Sdc { sdc: SdcId(2), process: ProcessId::default() };
        for claimed in [Peer::Replication(replica), Peer::Lease(replica), Peer::Move(replica)] {
            assert!(identity_matches(&certified(ProcessRole::Sds, 2), &claimed));
            assert!(!identity_matches(&certified(ProcessRole::Sds, 7), &claimed), "another server");
            assert!(!identity_matches(&certified(ProcessRole::Sdc, 2), &claimed), "a client cannot act as a replica");
        }
        assert!(identity_matches(&certified(ProcessRole::Sdc, 2), &client));
        assert!(
            !identity_matches(&certified(ProcessRole::Sdc, 3), &client)
                && !identity_matches(&certified(ProcessRole::Sds, 2), &client)
        );
    }
}
