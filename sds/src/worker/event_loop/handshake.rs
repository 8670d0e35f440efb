//! The handshake of an incoming connection from a client or a peer.

use bytes::Bytes;
use pflex_proto::{
    data::{HelloReply, OLDEST_PROTOCOL_VERSION, PROTOCOL_VERSION, Peer, RefusalCode, common_version},
    frame::FrameKind,
    ids::{ProcessId, SdcId},
};

use crate::worker::{
    context::commands::Accepted,
    network::{connection_table::RemoteEnd, wire::OLDEST_PEER_VERSION},
    peers::links::{LinkContext, Links},
};

/// Answers a `Hello` and registers the connection, or refuses it if the cluster, protocol version or peer is wrong.
pub(crate) fn accept(links: &mut Links, cx: &mut LinkContext<'_>, accepted: Accepted) {
    let Accepted { stream, hello, request_id, leftover } = accepted;
    let stream = match stream.attach() {
        Ok(stream) => stream,
        Err(error) => return tracing::warn!(%error, "cannot hand a connection over to the data thread"),
    };
    let oldest = if matches!(hello.peer, Peer::Sdc { .. }) { OLDEST_PROTOCOL_VERSION } else { OLDEST_PEER_VERSION };
    let version = common_version(hello.oldest.max(oldest), hello.newest);
    let wrong = if hello.cluster != cx.env.cluster {
        Some((RefusalCode::WrongCluster, format!("this device belongs to cluster {}", cx.env.cluster)))
    } else if version.is_none() {
        let known = format!("{oldest} to {PROTOCOL_VERSION}");
        Some((RefusalCode::WrongVersion, format!("this server supports versions {known} of the data protocol")))
    } else if let Peer::Replication(member) | Peer::Lease(member) | Peer::Move(member) = hello.peer {
        links.check_peer(cx.env, member).err().map(|why| (RefusalCode::NotReady, why))
    } else {
        None
    };
    let remote = match hello.peer {
        Peer::Sdc { sdc, process } => RemoteEnd::Sdc { sdc, process },
        Peer::Replication(member) => RemoteEnd::Replication(member),
        Peer::Lease(member) => RemoteEnd::Lease(member),
        Peer::Move(_) => RemoteEnd::MoveSource,
    };
    let version = version.unwrap_or(OLDEST_PROTOCOL_VERSION);
    if let Some((code, why)) = wrong {
        // Register under a dummy identity, so that nothing on this connection counts as coming from the claimed
        // peer.
        let dummy = RemoteEnd::Sdc { sdc: SdcId(0), process: ProcessId::default() };
        let id = links.register(cx, (dummy, version), stream, leftover, None);
        cx.connections.refuse(id, request_id, code, why);
        return;
    }
    let id = links.register(cx, (remote, version), stream, leftover, None);
    let reply = HelloReply { version, incarnation: cx.env.own.incarnation };
    cx.connections.push(id, FrameKind::HelloReply, request_id, &reply, Bytes::new());
}
