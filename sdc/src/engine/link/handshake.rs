//! Opens a connection to a device, for IO or to probe the path.

use std::io;
use std::time::Duration;

use pflex_common::display::format_duration;
use pflex_common::net;
use pflex_common::net::data_connection::{DataStream, dial_data};
use pflex_proto::data::{Hello, HelloReply, OLDEST_PROTOCOL_VERSION, PROTOCOL_VERSION, Peer, Refusal};
use pflex_proto::frame::{FrameHeader, FrameKind, HEADER_SIZE, encode_frame};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{super::IoTimeouts, Greeting};
use crate::engine::pg_routing_table::Routes;

/// Maximum body size of a device's reply to the client's `Hello` handshake frame.
const MAX_GREETING_BODY: u32 = 64 << 10;
/// Payload size of the `Hello` that probes for MTU problems. Larger than a jumbo frame, so that full-size packets are
/// sent.
const PROBE_PADDING: u32 = 16 << 10;

/// Checks that a device answers a new connection; even a refusal proves reachability. A second, padded `Hello` detects
/// a path that passes small packets but drops large ones.
///
/// # Errors
/// Describes why the device is unreachable.
pub(in crate::engine) async fn probe(greeting: Greeting, timeouts: IoTimeouts, routes: &Routes) -> Result<(), String> {
    let timeout = timeouts.connect_timeout;
    let small = || async {
        let answer = tokio::time::timeout(timeout, reaches(greeting, routes, 0)).await;
        answer.unwrap_or_else(|_elapsed| Err(ConnectError::Timeout(timeout).to_string()))
    };
    small().await?;
    // A server that has stalled answers no padded `Hello` either, so the MTU is blamed only if small ones keep passing.
    let small_ones_pass = async {
        let deadline = tokio::time::Instant::now() + 2 * timeout;
        while tokio::time::Instant::now() < deadline {
            tokio::time::sleep(timeout / 4).await;
            small().await?;
        }
        Err("on the path to the server, small packets pass and large ones are lost; check the MTU".to_owned())
    };
    tokio::select! {
        biased;
        answer = reaches(greeting, routes, PROBE_PADDING) => answer,
        failure = small_ones_pass => failure,
    }
}

async fn reaches(greeting: Greeting, routes: &Routes, padding: u32) -> Result<(), String> {
    match connect(greeting, routes, padding).await {
        Err(error @ (ConnectError::Connect(_) | ConnectError::Socket(_))) => Err(error.to_string()),
        Ok(_) | Err(_) => Ok(()),
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectError {
    #[error("{}: {}", .0, .0.cause())]
    Connect(#[from] net::ConnectError),
    #[error("the cluster map has no address for device {0}")]
    NoAddress(pflex_proto::ids::DeviceId),
    #[error("{0}")]
    Socket(#[from] io::Error),
    #[error("{0}")]
    Frame(#[from] pflex_proto::frame::FrameError),
    #[error("unexpected {0:?} frame in the handshake")]
    Unexpected(FrameKind),
    #[error("handshake refused: {0}")]
    Refused(String),
    #[error("no connection within {}", format_duration(*.0))]
    Timeout(Duration),
}

/// Connects and exchanges `Hello`, with `padding` bytes of payload. Returns the stream and the negotiated version.
pub(super) async fn connect(
    greeting: Greeting,
    routes: &Routes,
    padding: u32,
) -> Result<(DataStream, u16), ConnectError> {
    let (server, address) = routes.address(greeting.device).ok_or(ConnectError::NoAddress(greeting.device))?;
    let mut stream = dial_data(&address, server, [greeting.sdc.get(), greeting.device.get()], routes.tls()).await?;
    let Greeting { cluster, sdc, process, device } = greeting;
    let oldest = OLDEST_PROTOCOL_VERSION;
    let newest = PROTOCOL_VERSION;
    let hello = Hello { oldest, newest, cluster, device, peer: Peer::Sdc { sdc, process } };
    let mut frame = Vec::with_capacity(128);
    encode_frame(FrameKind::Hello, 0, &hello, padding, &mut frame);
    frame.resize(frame.len() + padding as usize, 0);
    stream.write_all(&frame).await?;
    stream.flush().await?;

    let (mut header, mut body) = read_greeting_frame(&mut stream, padding).await?;
    // A server echoes a padded `Hello` before it replies, so skip the echo.
    if padding > 0 && header.kind == FrameKind::Hello {
        (header, body) = read_greeting_frame(&mut stream, 0).await?;
    }
    match header.kind {
        FrameKind::HelloReply => Ok((stream, header.decode::<HelloReply>(&body)?.version)),
        FrameKind::Refusal => Err(ConnectError::Refused(header.decode::<Refusal>(&body)?.why)),
        other => Err(ConnectError::Unexpected(other)),
    }
}

/// Reads the next frame of the handshake with a device: returns its header and body, and skips its payload.
async fn read_greeting_frame(
    stream: &mut DataStream,
    max_payload: u32,
) -> Result<(FrameHeader, Vec<u8>), ConnectError> {
    let mut header = [0; HEADER_SIZE];
    stream.read_exact(&mut header).await?;
    let header = FrameHeader::parse(&header)?;
    if header.body_len > MAX_GREETING_BODY || header.payload_len > max_payload {
        return Err(ConnectError::Unexpected(header.kind));
    }
    let mut body = vec![0; header.rest_len()];
    stream.read_exact(&mut body).await?;
    body.truncate(header.body_len as usize);
    Ok((header, body))
}
