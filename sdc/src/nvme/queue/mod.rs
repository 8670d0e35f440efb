//! One TCP connection, which is one queue: `connect` sets it up, and then `admin` or `io` serves it.

mod admin;
mod connect;
mod execute;
mod io;

use std::{borrow::Cow, future::poll_fn, net::IpAddr, pin::Pin, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use pflex_common::net::{self, ConnectionSlot};
use pflex_common::socket_io::Output;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use super::{
    Target,
    controller::Controller,
    protocol::{
        chap,
        command::{Command, Completion, Status},
        pdu::{self, Data, Framing, Parsed, Pdu, Violation},
    },
};

/// How long a connection may take to connect its queue and to authenticate.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the last PDUs may take to reach the host.
const LINGER: Duration = Duration::from_secs(1);

/// A host closes its IO queues before it shuts the controller down through the admin queue.
const SHUTDOWN_WAIT: Duration = Duration::from_secs(2);

/// Why a queue ended other than in order.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error(transparent)]
    Socket(#[from] std::io::Error),
    #[error("the host violated the protocol: {0}")]
    Protocol(#[from] Violation),
    #[error("the host reported a protocol error")]
    Terminated,
    #[error("the host {0:?} was refused: {1}")]
    Refused(String, Cow<'static, str>),
    #[error("the authentication of host {0:?} failed: {1}")]
    Authentication(String, chap::Failure),
    #[error("the queue did not connect in time, or had to make room for another")]
    NotConnected,
    #[error("the host's keep-alive timer has expired")]
    KeepAlive,
}

/// The socket of a queue, with its buffers.
struct Wire {
    stream: TcpStream,
    input: BytesMut,
    output: Output,
    framing: Framing,
    queue: u16,
    entries: u16,
    /// The position after the last command that was received; `None` if the host has turned flow control off.
    head: Option<u16>,
}

pub(super) async fn serve(target: Arc<Target>, stream: TcpStream, slot: ConnectionSlot) -> Result<(), Error> {
    net::set_data_socket_options(&stream)?;
    let (input, output, framing) = Default::default();
    let mut wire = Wire { stream, input, output, framing, queue: 0, entries: 2, head: Some(0) };
    let outcome = run(&target, &mut wire, slot).await;
    if let Err(Error::Protocol(violation)) = &outcome {
        violation.put(&mut wire.output);
    }
    let _ = timeout(LINGER, wire.close()).await;
    outcome
}

async fn run(target: &Target, wire: &mut Wire, slot: ConnectionSlot) -> Result<(), Error> {
    let peer = wire.stream.peer_addr()?.ip().to_canonical();
    let connecting = timeout(CONNECT_TIMEOUT, connect::run(target, wire, peer));
    let connected = tokio::select! {
        connected = connecting => connected.map_err(|_| Error::NotConnected)??,
        () = slot.ended() => return Err(Error::NotConnected),
        () = target.draining.cancelled() => return Ok(()),
    };
    let connect::Connected { controller, subsystem_nqn, keep_alive, is_discovery } = connected;
    // A task of its own, so that IO does not pay for polling it.
    let _watch = AbortOnDropHandle::new(tokio::spawn(end_when_excluded(Arc::clone(&controller), peer)));
    if wire.queue > 0 {
        drop(slot);
        let outcome = controller.io_ended.run_until_cancelled(io::run(wire, &controller, target.busy_poll)).await;
        match outcome {
            Some(Ok(())) => controller.remove_queue(wire.queue),
            // An abandoned write may still land, and only the claim of another controller fences it (safety rule S28).
            Some(Err(_)) | None => controller.io_ended.cancel(),
        }
        return outcome.unwrap_or(Ok(()));
    }
    let _ends = controller.ended.clone().drop_guard();
    let admin = admin::run(wire, target, &controller, &subsystem_nqn, keep_alive);
    if is_discovery {
        return tokio::select! {
            outcome = admin => outcome,
            () = slot.ended() => Ok(()),
            () = controller.ended.cancelled() => Ok(()),
            () = target.draining.cancelled() => Ok(()),
        };
    }
    drop(slot);
    target.add_controller(&controller);
    let path = async {
        let host = controller.host().id.into();
        let serving = controller.path.run(host, || target.clients.claim(host));
        target.draining.run_until_cancelled(serving).await;
        controller.backlog.return_all();
        controller.path.drain().await;
    };
    let failed = async {
        controller.io_ended.cancelled().await;
        tokio::time::sleep(SHUTDOWN_WAIT).await;
        controller.has_failed()
    };
    let outcome = tokio::select! {
        outcome = admin => outcome,
        () = path => Ok(()),
        true = failed => Ok(()),
        () = controller.ended.cancelled() => Ok(()),
    };
    target.remove_controller(&controller);
    outcome
}

/// Ends a controller once one of its queues is outside the host's networks.
async fn end_when_excluded(controller: Arc<Controller>, peer: IpAddr) {
    if controller.host.clone().wait_for(|host| !host.admits(peer)).await.is_ok() {
        warn!(%peer, host = controller.host().nqn, "ending an NVMe path that is now outside the host's networks");
        controller.ended.cancel();
    }
}

impl Wire {
    /// Sends the pending output, and returns the next PDU. Cancel-safe.
    async fn next_pdu(&mut self, framing: Option<Framing>) -> Result<Pdu, Error> {
        self.flush().await?;
        loop {
            match pdu::parse(&mut self.input, framing, false)? {
                Parsed::Pdu(Pdu::Termination) => return Err(Error::Terminated),
                Parsed::Pdu(pdu) => return Ok(pdu),
                Parsed::Incomplete(needed) => self.input.reserve(needed.max(4096)),
            }
            if self.stream.read_buf(&mut self.input).await? == 0 {
                return Err(Error::Socket(std::io::ErrorKind::UnexpectedEof.into()));
            }
        }
    }

    /// Like [`Self::next_pdu`], for the queues on which all data comes in capsules.
    async fn next_command(&mut self) -> Result<(Command, Data), Error> {
        let Pdu::Command(command, data) = self.next_pdu(Some(self.framing)).await? else {
            return Err(Violation::Sequence.into());
        };
        self.advance_head();
        Ok((command, data))
    }

    fn advance_head(&mut self) {
        self.head = self.head.map(|head| (head + 1) % self.entries);
    }

    fn complete(&mut self, command: u16, status: Status, result: u64) {
        let queue_head = self.head.unwrap_or(u16::MAX);
        let completion = Completion { result, queue_head, queue: self.queue, command, status };
        self.framing.put_completion(&mut self.output, completion);
    }

    /// Completes a command that returns `data`, which must fill the host's buffer.
    fn complete_with_data(&mut self, command: &Command, data: Vec<u8>) {
        match command.check_buffer(data.len()) {
            Ok(()) => self.succeed_with(command.id(), data.len(), [data.into()]),
            Err(status) => self.complete(command.id(), status, 0),
        }
    }

    /// Sends a command's data, and completes it. Without flow control, that takes only one PDU.
    fn succeed_with(&mut self, command: u16, length: usize, pieces: impl IntoIterator<Item = Bytes>) {
        self.framing.put_data(&mut self.output, command, self.head.is_none(), length, pieces);
        if self.head.is_some() {
            self.complete(command, Status::SUCCESS, 0);
        }
    }

    async fn flush(&mut self) -> std::io::Result<()> {
        poll_fn(|context| self.output.poll_send(Pin::new(&mut self.stream), context)).await
    }

    /// Closing a socket with unread input would make TCP discard the last output.
    async fn close(&mut self) -> std::io::Result<()> {
        self.flush().await?;
        self.stream.shutdown().await?;
        tokio::io::copy(&mut self.stream, &mut tokio::io::sink()).await.map(drop)
    }
}
