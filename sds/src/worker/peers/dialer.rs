//! The task that keeps one link to a peer device connected.
//!
//! A server has hundreds of links to each other server. So a device that the map shows as down is not dialed at all, and
//! one that only fails to answer is dialed ever more rarely. Its return changes the map, which ends either wait.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use pflex_common::{
    frame_io::{FrameQueue, FrameReader},
    net::{
        Endpoint, TlsContext,
        data_connection::{DataStream, dial_data},
    },
};
use pflex_proto::{
    data::{Hello, HelloReply, PROTOCOL_VERSION, Peer, Refusal},
    frame::FrameKind,
    ids::{ClusterId, DeviceId, Incarnation, Member, SdsId},
};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::worker::network::wire;

/// The delay before the first attempts to connect again.
const REDIAL_DELAY: Duration = Duration::from_millis(50);
/// That many attempts cover `RECONNECT_GRACE`, and a peer whose map is a little late. The delay then doubles.
const QUICK_ATTEMPTS: u32 = 6;
/// Without an MDM no map changes, so IO waits this long for a link that works again.
const MAX_REDIAL_DELAY: Duration = Duration::from_secs(1);
/// A peer that accepts the connection but does not answer the `Hello` within this time counts as unreachable.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// An outgoing connection to a peer device whose handshake has completed.
#[derive(Debug)]
pub(crate) struct LinkUp {
    pub(super) member: Member,
    pub(super) version: u16,
    pub(super) kind: LinkKind,
    pub(super) stream: DataStream,
    pub(super) leftover: BytesMut,
    pub(super) redial_guard: DropGuard,
}

/// What a connection between two devices carries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LinkKind {
    Replication,
    Lease,
    Move,
}

/// A device's incarnation according to the map; `None` while the device is down.
pub(super) type Presence = Option<Incarnation>;

pub(super) struct Dialer {
    pub(super) cluster: ClusterId,
    pub(super) own: Member,
    pub(super) device: DeviceId,
    pub(super) sds: SdsId,
    pub(super) endpoint: Endpoint,
    pub(super) tls: TlsContext,
    pub(super) kind: LinkKind,
    pub(super) up: mpsc::Sender<LinkUp>,
}

impl Dialer {
    /// Connects to a peer device, and reconnects after every disconnect, until cancelled.
    pub(super) async fn run(self, presence: watch::Receiver<Presence>) {
        keep_dialing(presence, async || {
            match tokio::time::timeout(HANDSHAKE_TIMEOUT, self.handshake()).await {
                Ok(Ok((member, version, stream, leftover))) => {
                    let closed = CancellationToken::new();
                    let redial_guard = closed.clone().drop_guard();
                    let link = LinkUp { member, version, kind: self.kind, stream, leftover, redial_guard };
                    // A link that the event loop does not take is dropped, and so closed.
                    drop(self.up.send(link).await);
                    closed.cancelled().await;
                    return true;
                }
                Ok(Err(error)) => tracing::debug!(peer = %self.endpoint, %error, "cannot connect to the peer"),
                Err(_) => tracing::debug!(peer = %self.endpoint, "handshake with the peer timed out"),
            }
            false
        })
        .await;
    }

    async fn handshake(&self) -> anyhow::Result<(Member, u16, DataStream, BytesMut)> {
        let stream = dial_data(&self.endpoint, self.sds, [self.own.device.get(), self.device.get()], &self.tls).await?;
        let peer = match self.kind {
            LinkKind::Replication => Peer::Replication(self.own),
            LinkKind::Lease => Peer::Lease(self.own),
            LinkKind::Move => Peer::Move(self.own),
        };
        let hello = Hello {
            oldest: wire::OLDEST_PEER_VERSION,
            newest: PROTOCOL_VERSION,
            cluster: self.cluster,
            device: self.device,
            peer,
        };
        let mut queue = FrameQueue::default();
        queue.push(FrameKind::Hello, 1, &hello, Bytes::new());
        let mut reader = FrameReader::new(stream);
        queue.send_all(reader.stream_mut()).await?;
        let answer = reader.next().await?.ok_or_else(|| anyhow::anyhow!("connection closed during the handshake"))?;
        match answer.header.kind {
            FrameKind::HelloReply => {
                let reply: HelloReply = answer.message()?;
                let member = Member { device: self.device, sds: self.sds, incarnation: reply.incarnation };
                let (stream, leftover) = reader.into_parts();
                Ok((member, reply.version, stream, leftover))
            }
            _ => anyhow::bail!("refused: {}", answer.message::<Refusal>()?.why),
        }
    }
}

/// Repeats `attempt`, which returns whether it had a connection, until `presence` has no sender.
async fn keep_dialing(mut presence: watch::Receiver<Presence>, attempt: impl AsyncFn() -> bool) {
    let mut failures: u32 = 0;
    while presence.wait_for(Option::is_some).await.is_ok() {
        failures = if attempt().await { 0 } else { failures.saturating_add(1) };
        let delay = REDIAL_DELAY.saturating_mul(2_u32.saturating_pow(failures.saturating_sub(QUICK_ATTEMPTS)));
        match tokio::time::timeout(delay.min(MAX_REDIAL_DELAY), presence.changed()).await {
            Ok(Ok(())) => failures = 0,
            Ok(Err(_)) => return,
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_dead_peer_is_dialed_rarely_then_not_at_all_and_at_once_when_it_returns() {
        let (map, presence) = watch::channel(Some(Incarnation(1)));
        let attempts = Cell::new(0);
        let dialing = keep_dialing(presence, async || {
            attempts.set(attempts.get() + 1);
            false
        });
        let attempts_in = async |ms| {
            tokio::time::sleep(Duration::from_millis(ms)).await;
            attempts.take()
        };
        let observing = async {
            assert_eq!(attempts_in(320).await, 7);
            attempts_in(2_000).await;
            assert_eq!(attempts_in(10_000).await, 10);
            map.send_replace(None);
            assert_eq!(attempts_in(60_000).await, 0);
            map.send_replace(Some(Incarnation(2)));
            assert_eq!(attempts_in(1).await, 1);
            drop(map);
        };
        tokio::join!(dialing, observing);
    }
}
