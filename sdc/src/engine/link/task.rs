//! The task that owns the connection to one device: connects on demand, and moves bytes between the socket and the
//! protocol state machine.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::BytesMut;
use futures::Stream;
use pflex_common::display::format_duration;
use pflex_common::net;
use pflex_common::net::data_connection::{DataStream, dial_data};
use pflex_common::socket_io::{SpareBuffers, poll_fill};
use pflex_common::wakeups::WakeFlag;
use pflex_proto::data::{Hello, HelloReply, OLDEST_PROTOCOL_VERSION, PROTOCOL_VERSION, Peer, Refusal};
use pflex_proto::frame::{FrameHeader, FrameKind, HEADER_SIZE, encode_frame};
use tokio::io::{AsyncReadExt, AsyncWrite as _, AsyncWriteExt};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, Interval, MissedTickBehavior};
use tokio_stream::wrappers::WatchStream;
use tracing::{debug, info};

use super::{
    super::IoTimeouts,
    AttemptError, Greeting, Shared, Submission,
    state_machine::{ConnectionFault, LinkState, has_moved},
};
use crate::engine::{io_stall_reports::IoStalls, pg_routing_table::Routes};

/// Interval between checks for timed-out requests on a client's connection to a device.
const TICK: Duration = Duration::from_millis(250);
/// Minimum delay between connection attempts. The callers of failed requests retry on their own.
const RECONNECT_DELAY: Duration = Duration::from_millis(20);
/// Maximum number of IO requests taken from a device's queue before its socket is polled again.
const BATCH: usize = 256;
/// Maximum body size of a device's reply to the client's `Hello` handshake frame.
const MAX_GREETING_BODY: u32 = 64 << 10;
/// Payload size of the `Hello` that probes for MTU problems. Larger than a jumbo frame, so that full-size packets are
/// sent.
const PROBE_PADDING: u32 = 16 << 10;

/// Serves the requests for one device until all handles to its link are dropped.
pub(super) async fn run(
    mut submissions: mpsc::Receiver<Submission>,
    greeting: Greeting,
    timeouts: IoTimeouts,
    routes: Arc<Routes>,
    (generations, stalls, spare): Shared,
) {
    let mut changes = routes.subscribe();
    loop {
        let Some(first) = submissions.recv().await else { return };
        let mut parked = VecDeque::from([first]);
        let began = Instant::now();
        let connecting = tokio::time::timeout(timeouts.connect_timeout, connect(greeting, &routes, 0));
        let connected = park_while(connecting, &mut submissions, &mut parked, &mut changes, &greeting, &routes).await;
        let connected = connected.unwrap_or_else(|_elapsed| Err(ConnectError::Timeout(timeouts.connect_timeout)));
        match connected {
            Err(error) => {
                debug!(device = %greeting.device, %error, "cannot connect to device");
                while let Ok(submission) = submissions.try_recv() {
                    parked.push_back(submission);
                }
                let volumes = parked.iter().map(|submission| submission.request.auth.volume());
                stalls.record(greeting.device, began, Instant::now(), volumes);
                let unreachable = AttemptError::Unreachable(error.to_string());
                parked.into_iter().for_each(|submission| submission.complete(Err(unreachable.clone())));
                tokio::time::sleep(RECONNECT_DELAY).await;
            }
            Ok((stream, version)) => {
                debug!(device = %greeting.device, version, "connected");
                let mut core =
                    LinkState::new(greeting.device, version, Arc::clone(&generations), timeouts.request_timeout);
                let now = Instant::now();
                parked.into_iter().for_each(|submission| core.submit(submission, now));
                let mut connection = Connection::new(stream, core, (&routes, &stalls, &spare));
                let ended = poll_fn(|context| connection.poll(context, &mut submissions)).await;
                match ended {
                    CloseReason::Unused => return,
                    CloseReason::Socket(error) => info!(device = %greeting.device, %error, "connection to device lost"),
                    CloseReason::Fault(fault) => {
                        info!(device = %greeting.device, error = %fault, "connection to device failed")
                    }
                }
                connection.core.fail_all("the connection was lost");
            }
        }
    }
}

/// Checks that a device answers a new connection; even a refusal proves reachability. A second, padded `Hello` detects
/// a path that passes small packets but drops large ones.
///
/// # Errors
/// Describes why the device is unreachable.
pub(in crate::engine) async fn probe(greeting: Greeting, timeouts: IoTimeouts, routes: &Routes) -> Result<(), String> {
    probe_with(0, timeouts.connect_timeout, greeting, routes).await?;
    probe_with(PROBE_PADDING, 2 * timeouts.connect_timeout, greeting, routes).await
}

async fn probe_with(padding: u32, timeout: Duration, greeting: Greeting, routes: &Routes) -> Result<(), String> {
    match tokio::time::timeout(timeout, connect(greeting, routes, padding)).await {
        Err(_elapsed) if padding > 0 => {
            Err("on the path to the server, small packets pass and large ones are lost; check the MTU".to_owned())
        }
        Err(_elapsed) => Err(ConnectError::Timeout(timeout).to_string()),
        Ok(Err(error @ (ConnectError::Connect(_) | ConnectError::Socket(_)))) => Err(error.to_string()),
        Ok(Ok(_) | Err(_)) => Ok(()),
    }
}

#[derive(Debug, thiserror::Error)]
enum ConnectError {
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
async fn connect(greeting: Greeting, routes: &Routes, padding: u32) -> Result<(DataStream, u16), ConnectError> {
    let (server, address) = routes.address(greeting.device).ok_or(ConnectError::NoAddress(greeting.device))?;
    let mut stream = dial_data(&address, server, routes.tls()).await?;
    let Greeting { cluster, sdc, process, device } = greeting;
    let (oldest, newest) = (OLDEST_PROTOCOL_VERSION, PROTOCOL_VERSION);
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

/// Awaits `connecting` while queueing new requests in `parked`. Fails the requests whose primary has moved, so that a
/// dead device does not delay IO that another device can serve.
async fn park_while<T>(
    connecting: impl Future<Output = T>,
    submissions: &mut mpsc::Receiver<Submission>,
    parked: &mut VecDeque<Submission>,
    changes: &mut watch::Receiver<u64>,
    greeting: &Greeting,
    routes: &Routes,
) -> T {
    tokio::pin!(connecting);
    loop {
        tokio::select! {
            connected = &mut connecting => return connected,
            Some(submission) = submissions.recv() => parked.push_back(submission),
            Ok(()) = changes.changed() => {
                for submission in std::mem::take(parked) {
                    if has_moved(&submission, greeting.device, routes) {
                        // Not `PrimaryMoved`: the request was never sent, so it cannot have executed.
                        let why = "another device has become the primary of the placement group".to_owned();
                        submission.complete(Err(AttemptError::Unreachable(why)));
                    } else {
                        parked.push_back(submission);
                    }
                }
            }
        }
    }
}

/// How the client's connection to a device ended.
enum CloseReason {
    /// The connection to the device is no longer needed: all handles for sending requests on it were dropped.
    Unused,
    Socket(io::Error),
    Fault(ConnectionFault),
}

impl From<io::Error> for CloseReason {
    fn from(error: io::Error) -> Self {
        Self::Socket(error)
    }
}

/// An established connection: its socket, protocol state, timeout timer and subscription to route changes.
struct Connection<'a> {
    stream: DataStream,
    core: LinkState,
    input: BytesMut,
    spare: &'a Mutex<SpareBuffers>,
    needed: usize,
    ticks: Interval,
    stalls: &'a IoStalls,
    routes: &'a Routes,
    changes: WatchStream<u64>,
    /// Woken by `ticks` and `changes`.
    rare: WakeFlag,
}

impl<'a> Connection<'a> {
    fn new(
        stream: DataStream,
        core: LinkState,
        (routes, stalls, spare): (&'a Routes, &'a IoStalls, &'a Mutex<SpareBuffers>),
    ) -> Self {
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let changes = WatchStream::from_changes(routes.subscribe());
        let rare = WakeFlag::default();
        Self { stream, core, input: BytesMut::new(), spare, needed: HEADER_SIZE, ticks, stalls, routes, changes, rare }
    }

    /// Reads, takes a batch of requests from the channel and writes all output together. Repeats while the socket or
    /// the channel may have more.
    fn poll(&mut self, context: &mut Context<'_>, submissions: &mut mpsc::Receiver<Submission>) -> Poll<CloseReason> {
        self.spare().lend(&mut self.input);
        let outcome = self.poll_inner(context, submissions);
        self.spare().take_back(&mut self.input);
        outcome.unwrap_or_else(Poll::Ready)
    }

    fn spare(&self) -> MutexGuard<'a, SpareBuffers> {
        self.spare.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn poll_inner(
        &mut self,
        context: &mut Context<'_>,
        submissions: &mut mpsc::Receiver<Submission>,
    ) -> Result<Poll<CloseReason>, CloseReason> {
        loop {
            let now = Instant::now();
            if let Some(context) = &mut self.rare.take(context.waker()) {
                while Pin::new(&mut self.changes).poll_next(context).is_ready() {
                    self.core.routes_changed(self.routes);
                }
                while self.ticks.poll_tick(context).is_ready() {
                    if let Some((since, volumes)) = self.core.overdue(now) {
                        self.stalls.record(self.core.device(), since, now, volumes);
                    }
                    self.core.tick(now).map_err(CloseReason::Fault)?;
                }
            }
            // After a short read, the second one makes no system call and only registers the waker.
            let mut has_more = self.receive(context, now)? && self.receive(context, now)?;
            for taken in 1..=BATCH {
                match submissions.poll_recv(context) {
                    Poll::Ready(Some(submission)) => self.core.submit(submission, now),
                    // All handles are dropped, but replies in flight are still delivered before the task ends.
                    Poll::Ready(None) if self.core.is_idle() => return Ok(Poll::Ready(CloseReason::Unused)),
                    Poll::Ready(None) | Poll::Pending => break,
                }
                has_more |= taken == BATCH;
            }
            self.core.start_queued(now);
            let _ = self.core.output.poll_send(Pin::new(&mut self.stream), context)?;
            // TLS buffers the bytes that the socket did not accept.
            let _ = Pin::new(&mut self.stream).poll_flush(context)?;
            if !has_more {
                return Ok(Poll::Pending);
            }
        }
    }

    /// Reads once, and returns whether that gave any bytes.
    fn receive(&mut self, context: &mut Context<'_>, now: Instant) -> Result<bool, CloseReason> {
        match poll_fill(Pin::new(&mut self.stream), context, &mut self.input, self.needed)? {
            Poll::Ready(0) => return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
            Poll::Ready(_) => self.needed = self.core.receive(&mut self.input, now).map_err(CloseReason::Fault)?,
            Poll::Pending => return Ok(false),
        }
        Ok(true)
    }
}
