//! The task that owns the connection to one device: connects on demand, moves bytes between the socket and the
//! protocol state machine, and disconnects when idle.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::BytesMut;
use futures::Stream;
use pflex_common::net::data_connection::DataStream;
use pflex_common::socket_io::{SpareBuffers, poll_fill};
use pflex_common::wakeups::WakeFlag;
use pflex_proto::frame::HEADER_SIZE;
use tokio::io::AsyncWrite as _;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, Interval, MissedTickBehavior};
use tokio_stream::wrappers::WatchStream;
use tracing::{debug, info};

use super::{
    super::IoTimeouts,
    AttemptError, Greeting, Shared, Submission,
    handshake::{ConnectError, connect},
    state_machine::{ConnectionFault, LinkState, has_moved},
};
use crate::engine::{io_stall_reports::IoStalls, pg_routing_table::Routes};

/// Interval between checks for timed-out requests on a client's connection to a device.
const TICK: Duration = Duration::from_millis(250);
/// Minimum delay between connection attempts. The callers of failed requests retry on their own.
const RECONNECT_DELAY: Duration = Duration::from_millis(20);
/// Maximum number of IO requests taken from a device's queue before its socket is polled again.
const BATCH: usize = 256;

thread_local! {
    /// One set for each thread, so that the connections share no lock.
    static SPARE_BUFFERS: RefCell<SpareBuffers> = RefCell::default();
}

/// Serves the requests for one device until all handles to its link are dropped.
pub(super) async fn run(
    mut submissions: mpsc::Receiver<Submission>,
    greeting: Greeting,
    timeouts: IoTimeouts,
    routes: Arc<Routes>,
    (generations, stalls): Shared,
) {
    let mut changes = routes.subscribe();
    loop {
        let Some(first) = submissions.recv().await else { return };
        let mut parked = VecDeque::from([first]);
        let began = Instant::now();
        let address = routes.address(greeting.device);
        let mut connecting = pin!(connect(greeting, &routes, 0));
        let connected = loop {
            let wait = tokio::time::timeout(timeouts.connect_timeout, &mut connecting);
            let error = match park_while(wait, &mut submissions, &mut parked, &mut changes, &greeting, &routes).await {
                Ok(Ok(connected)) => break Some(connected),
                Ok(Err(error)) => error,
                Err(_elapsed) => ConnectError::Timeout(timeouts.connect_timeout),
            };
            debug!(device = %greeting.device, %error, "cannot connect to device");
            while let Ok(submission) = submissions.try_recv() {
                parked.push_back(submission);
            }
            if !parked.is_empty() {
                let volumes = parked.iter().map(|submission| submission.request.auth.volume());
                stalls.record(greeting.device, began, Instant::now(), volumes);
            }
            let unreachable = AttemptError::Unreachable(error.to_string());
            parked.drain(..).for_each(|submission| submission.complete(Err(unreachable.clone())));
            // The attempt outlasts its requests: starting again would never get through to a server that is slow.
            let may_succeed = matches!(error, ConnectError::Timeout(_))
                && began.elapsed() < timeouts.request_timeout
                && routes.address(greeting.device) == address;
            if !may_succeed {
                break None;
            }
        };
        match connected {
            None => tokio::time::sleep(RECONNECT_DELAY).await,
            Some((stream, version)) => {
                debug!(device = %greeting.device, version, "connected");
                let mut core =
                    LinkState::new(greeting.device, version, Arc::clone(&generations), timeouts.request_timeout);
                let now = Instant::now();
                parked.into_iter().for_each(|submission| core.submit(submission, now));
                let mut connection = Connection::new(stream, core, timeouts.idle_timeout, &routes, &stalls);
                let ended = poll_fn(|context| connection.poll(context, &mut submissions)).await;
                match ended {
                    CloseReason::Unused => return,
                    CloseReason::Idle => debug!(device = %greeting.device, "closed an idle connection"),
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
    Idle,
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
    needed: usize,
    ticks: Interval,
    /// When a request was last taken, or was unanswered.
    used_at: Instant,
    idle_timeout: Duration,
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
        idle_timeout: Duration,
        routes: &'a Routes,
        stalls: &'a IoStalls,
    ) -> Self {
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let changes = WatchStream::from_changes(routes.subscribe());
        let rare = WakeFlag::default();
        Self {
            stream,
            core,
            input: BytesMut::new(),
            needed: HEADER_SIZE,
            ticks,
            used_at: Instant::now(),
            idle_timeout,
            stalls,
            routes,
            changes,
            rare,
        }
    }

    /// Reads, takes a batch of requests from the channel and writes all output together. Repeats while the socket or
    /// the channel may have more.
    fn poll(&mut self, context: &mut Context<'_>, submissions: &mut mpsc::Receiver<Submission>) -> Poll<CloseReason> {
        // An application may call the library while its thread ends, when the spare buffers are gone.
        let _ = SPARE_BUFFERS.try_with(|spare| spare.borrow_mut().lend(&mut self.input));
        let outcome = self.poll_inner(context, submissions);
        let _ = SPARE_BUFFERS.try_with(|spare| spare.borrow_mut().take_back(&mut self.input));
        outcome.unwrap_or_else(Poll::Ready)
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
                    if !self.core.is_idle() || self.core.has_queued() {
                        self.used_at = now;
                    } else if now.duration_since(self.used_at) >= self.idle_timeout {
                        return Err(CloseReason::Idle);
                    }
                }
            }
            // After a short read, the second one makes no system call and only registers the waker.
            let mut has_more = self.receive(context, now)? && self.receive(context, now)?;
            for taken in 1..=BATCH {
                match submissions.poll_recv(context) {
                    Poll::Ready(Some(submission)) => {
                        self.used_at = now;
                        self.core.submit(submission, now);
                    }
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
