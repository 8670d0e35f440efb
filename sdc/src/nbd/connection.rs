//! One client connection: a single task that moves bytes between the socket, the protocol and the backend.
//!
//! On each wake-up the task reads once, starts every complete request, collects every finished reply and sends them in
//! one call. At queue depth 32 this needs few system calls per request, and no task is spawned per request. Requests
//! run concurrently and are answered in completion order.
//!
//! Requests and bytes in flight are bounded per connection ([`MAX_REQUESTS`], [`MAX_BYTES`], [`MAX_WAITING_BYTES`]),
//! and bytes also across connections (`memory_budget`). At a limit the connection stops reading, and TCP applies
//! backpressure.
//!
//! On process shutdown, running requests are answered and all others get no reply: a reconnecting client (qemu, the
//! kernel) resends unanswered requests, but passes errors on to its application. When an export is withdrawn, a
//! reconnect cannot help, so new requests fail with ESHUTDOWN.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use pflex_common::busy_poll::BusyPoll;
use pflex_common::clock::MonotonicTime;
use pflex_common::display::{format_duration, size::format_size};
use pflex_common::socket_io::{Output, poll_fill};
use pflex_common::wakeups::WakeFlag;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, Sleep};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument as _, Span, debug, error, warn};

use super::{
    handshake::{NegotiatedOptions, Tls},
    handshake_driver::{Negotiated, negotiate},
    memory_budget::{Account, Budget},
    protocol_constants::{BASE_ALLOCATION_ID, ErrorCode, SINCE_ID, Violation},
    reply::{Failure, Reply},
    request::{self, Command, Parsed, ReplyKind, Request},
};
use crate::block::{
    BlockBackend, ByteRange, Export, Exports, Extent, ExtentState, IoError, Payload, REPLY_POLL_FACTOR, Slots,
};

/// Maximum concurrent requests per NBD connection. Clients keep at most 64 to 128 in flight.
const MAX_REQUESTS: usize = 512;
/// Maximum payload bytes per connection for running requests and unsent replies: two maximum-size requests.
const MAX_BYTES: usize = 64 << 20;
/// Extra bytes allowed for writes that wait for space in a full pool. Covers the kernel client's whole queue (128
/// requests), so that a TRIM behind them is still read. Granted only while half of the shared budget is free.
const MAX_WAITING_BYTES: usize = 192 << 20;
/// After a request larger than this, the input buffer is reallocated to release its memory.
const LARGE_REQUEST: usize = 1 << 20;
/// How long input is still read after the export is withdrawn or shutdown begins. Closing a socket with unread requests
/// would make TCP discard the last replies.
const LINGER: Duration = Duration::from_millis(250);
/// Minimum bytes that a client must transfer per stall timeout while other connections wait for its buffer memory, or
/// it is disconnected.
const MIN_PROGRESS: u64 = 1 << 20;

/// Why an NBD connection ended other than by an orderly client disconnect.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionError {
    /// Reading or writing the NBD client's socket failed.
    #[error("the NBD socket failed")]
    Socket(#[from] io::Error),
    /// The TLS handshake failed: the client has no trusted certificate, or does not support TLS 1.3.
    #[error("TLS failed")]
    Tls(#[source] io::Error),
    /// The NBD client violated the protocol.
    #[error("the client violated the NBD protocol: {0}")]
    Protocol(#[from] Violation),
    /// The NBD handshake timed out.
    #[error("the NBD handshake took longer than {}", format_duration(*.0))]
    HandshakeTimeout(Duration),
    /// The limit on concurrent NBD handshakes was reached, and this connection's was the oldest.
    #[error("too many concurrent NBD handshakes; closing this one, the oldest")]
    HandshakeEvicted,
    /// The client transferred too little while it held memory that other connections waited for.
    #[error(
        "the client is too slow: it transferred less than {} in {} while others waited for its buffer memory",
        format_size(MIN_PROGRESS),
        format_duration(*.0)
    )]
    TooSlow(Duration),
}

/// The settings and shared resources for serving one NBD connection.
pub(super) struct Service<E, A> {
    pub(super) exports: Arc<E>,
    pub(super) handshake_timeout: Duration,
    pub(super) budget: Budget,
    /// How long to poll for the next request before the task sleeps, once all requests are answered.
    pub(super) busy_poll: Duration,
    pub(super) shutdown: CancellationToken,
    /// If set, the NBD client must upgrade its connection to TLS.
    pub(super) tls: Option<TlsAcceptor>,
    /// Cancelled to abort this NBD handshake when a newer connection needs its slot.
    pub(super) evicted: CancellationToken,
    /// Acquires a connection slot for the transmission phase; returns `None` at the connection limit.
    pub(super) admit: A,
    /// Names the peer in log records. Entering it at each poll would cost a tenth of a request.
    pub(super) span: Span,
}

/// Serves one connection until the client disconnects or violates the protocol, or the server or the export shuts down.
pub(super) async fn serve<S, E, A, P>(mut stream: S, service: Service<E, A>) -> Result<(), ConnectionError>
where
    S: AsyncRead + AsyncWrite + Unpin,
    E: Exports,
    A: Fn() -> Option<P>,
{
    let Service { exports, handshake_timeout, budget, busy_poll, shutdown, tls, evicted, admit, span } = service;
    let resources = (budget, busy_poll);
    let bounds =
        HandshakeLimits { until: Instant::now() + handshake_timeout, handshake_timeout, shutdown: &shutdown, evicted };
    let mut input = BytesMut::new();
    let mode = if tls.is_some() { Tls::Forced } else { Tls::Disabled };
    let plain = negotiate(&mut stream, &mut input, &*exports, (mode, None), &admit);
    match (bounds.enforce(plain).instrument(span.clone()).await?, tls) {
        (Negotiated::Closed, _) => Ok(()),
        (Negotiated::Opened(export, agreed, _place), _) => {
            debug!(parent: &span, export = export.info.name, mode = ?agreed.mode, "NBD export opened");
            Transmission::new(stream, input, export, agreed, resources).run(&shutdown, &span).await
        }
        (Negotiated::StartTls(_), None) => unreachable!("STARTTLS is accepted only if TLS is configured"),
        (Negotiated::StartTls(handshake), Some(acceptor)) => {
            let mut secured = None;
            let negotiating = async {
                let accepted = acceptor.accept(stream).await.map_err(ConnectionError::Tls)?;
                let stream = secured.insert(accepted);
                negotiate(stream, &mut input, &*exports, (mode, Some(handshake)), &admit).await
            };
            let negotiated = bounds.enforce(negotiating).instrument(span.clone()).await?;
            let (Negotiated::Opened(export, agreed, _place), Some(stream)) = (negotiated, secured) else {
                return Ok(());
            };
            debug!(parent: &span, export = export.info.name, mode = ?agreed.mode, "NBD export opened over TLS");
            Transmission::new(stream, input, export, agreed, resources).run(&shutdown, &span).await
        }
    }
}

/// Serves the transmission phase with simple replies, on a connection that needs no handshake.
pub(crate) async fn transmit(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    export: Export<impl BlockBackend>,
    resources: (Budget, Duration),
    shutdown: &CancellationToken,
) -> Result<(), ConnectionError> {
    let transmission = Transmission::new(stream, BytesMut::new(), export, NegotiatedOptions::default(), resources);
    transmission.run(shutdown, &Span::none()).await
}

/// The conditions that abort an NBD handshake: timeout, shutdown and eviction by a newer connection.
struct HandshakeLimits<'a> {
    until: Instant,
    handshake_timeout: Duration,
    shutdown: &'a CancellationToken,
    evicted: CancellationToken,
}

impl HandshakeLimits<'_> {
    async fn enforce<B, P>(
        &self,
        negotiating: impl Future<Output = Result<Negotiated<B, P>, ConnectionError>>,
    ) -> Result<Negotiated<B, P>, ConnectionError> {
        tokio::select! {
            () = self.shutdown.cancelled() => Ok(Negotiated::Closed),
            () = self.evicted.cancelled() => Err(ConnectionError::HandshakeEvicted),
            done = tokio::time::timeout_at(self.until, negotiating) => {
                done.map_err(|_elapsed| ConnectionError::HandshakeTimeout(self.handshake_timeout))?
            }
        }
    }
}

enum CommandOutput {
    Payload(Payload),
    /// The block status extents of each NBD metadata context, with the context's id.
    Extents(Vec<(u32, Vec<Extent>)>),
}

struct Completion {
    reply: Reply,
    reply_kind: ReplyKind,
    weight: usize,
    outcome: Result<CommandOutput, IoError>,
}

/// Whether an NBD connection accepts new requests.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Intake {
    /// The NBD connection reads and starts new requests.
    Open,
    /// The NBD client sent DISC or closed its side: finish the running requests.
    Closed,
    /// The export was withdrawn: refuse new NBD requests and finish the running ones.
    Refusing,
    /// The process is shutting down: finish the running requests, and leave all others unanswered.
    Ending,
}

/// A validated NBD request that fits the connection's limits and may run.
struct AdmittedRequest {
    reply: Reply,
    reply_kind: ReplyKind,
    command: Command,
}

/// An NBD connection in its transmission phase, which follows the handshake and carries IO.
struct Transmission<S, B> {
    stream: S,
    export: Export<B>,
    agreed: NegotiatedOptions,
    input: BytesMut,
    /// Bytes that the input buffer must hold for the next NBD request to be complete.
    needed: usize,
    output: Output,
    /// A parsed NBD request that waits for the connection's limits or the shared memory budget.
    blocked: Option<Request>,
    /// The socket is not being read, so missing input is not the client's fault.
    is_throttled: bool,
    running: usize,
    running_bytes: usize,
    intake: Intake,
    account: Account,
    budget: Budget,
    /// Total bytes received and sent on this NBD connection.
    bytes_transferred: u64,
    /// The slow-client timer and the value of `bytes_transferred` when it was started. Set only while pool memory is
    /// held.
    slow_client_timer: Option<(Pin<Box<Sleep>>, u64)>,
    /// After its export is withdrawn: the timer after which the NBD connection closes.
    refusing: Option<Pin<Box<Sleep>>>,
    request_poll: BusyPoll,
    /// Has its own history, so that slow writes stop the polling for replies but not that for requests.
    reply_poll: BusyPoll,
}

impl<S, B> Transmission<S, B>
where
    S: AsyncRead + AsyncWrite + Unpin,
    B: BlockBackend,
{
    fn new(
        stream: S,
        input: BytesMut,
        export: Export<B>,
        agreed: NegotiatedOptions,
        (budget, busy_poll): (Budget, Duration),
    ) -> Self {
        Self {
            stream,
            export,
            agreed,
            input,
            needed: request::header_size(agreed.mode),
            output: Output::default(),
            blocked: None,
            is_throttled: false,
            running: 0,
            running_bytes: 0,
            intake: Intake::Open,
            account: budget.account(),
            budget,
            bytes_transferred: 0,
            slow_client_timer: None,
            refusing: None,
            request_poll: BusyPoll::new(busy_poll),
            reply_poll: BusyPoll::new(busy_poll.saturating_mul(REPLY_POLL_FACTOR)),
        }
    }

    async fn run(mut self, shutdown: &CancellationToken, span: &Span) -> Result<(), ConnectionError> {
        let backend = Arc::clone(&self.export.backend);
        let mut slots = Slots::default();
        let mut completed = Vec::new();
        let may_stop = WakeFlag::default();
        let ended = self.export.ended.clone();
        let mut stop = pin!(async {
            tokio::select! {
                biased;
                () = shutdown.cancelled() => Intake::Ending,
                () = ended.cancelled() => Intake::Refusing,
            }
        });
        poll_fn(|context| {
            loop {
                if self.intake == Intake::Open
                    && let Some(context) = &mut may_stop.take(context.waker())
                    && let Poll::Ready(intake) = stop.as_mut().poll(context)
                {
                    self.stop(intake);
                }
                let mut progress = self.poll_fill(context)?;
                slots.poll_woken(context.waker(), &mut completed);
                while let Some(AdmittedRequest { reply, reply_kind, command }) = self.next_to_start(context)? {
                    slots.start(|| execute(&*backend, self.agreed, reply, reply_kind, command), &mut completed);
                }
                if !completed.is_empty() {
                    completed.drain(..).for_each(|done| self.finish(done, span));
                    slots.shrink_if_idle();
                    progress = true;
                }
                let waiting = self.output.len();
                let sent = self.output.poll_send(Pin::new(&mut self.stream), context)?;
                self.bytes_transferred += (waiting - self.output.len()) as u64;
                progress |= self.output.len() < waiting;
                self.account.shrink(self.held_bytes() + self.incoming());
                // A TLS stream buffers the bytes that its socket did not accept.
                let flushed = Pin::new(&mut self.stream).poll_flush(context)?;
                let is_quiet = sent.is_ready() && flushed.is_ready() && self.running == 0 && self.blocked.is_none();
                if is_quiet && self.poll_can_close(context) {
                    return Poll::Ready(Ok::<(), ConnectionError>(()));
                }
                // Without progress, the socket and all futures have registered a waker, so the task can sleep.
                if progress {
                    self.record_activity();
                } else {
                    self.busy_poll_if_idle(context);
                    return self.poll_slow_client(context).map(Err);
                }
            }
        })
        .await?;
        self.stream.shutdown().await?;
        if self.intake == Intake::Ending {
            let _ = tokio::time::timeout(LINGER, tokio::io::copy(&mut self.stream, &mut tokio::io::sink())).await;
        }
        Ok(())
    }

    /// Stops starting new requests on this NBD connection.
    fn stop(&mut self, intake: Intake) {
        self.intake = intake;
        match intake {
            Intake::Refusing => self.refusing = Some(Box::pin(tokio::time::sleep(LINGER))),
            Intake::Ending => {
                // Drop NBD requests that have not started: the client resends them after reconnecting.
                self.blocked = None;
                self.export.backend.hang_up();
            }
            Intake::Open | Intake::Closed => {}
        }
    }

    fn record_activity(&mut self) {
        if self.request_poll.is_enabled() {
            let now = MonotonicTime::now();
            self.request_poll.record_work(now);
            self.reply_poll.record_work(now);
        }
    }

    /// Busy-polls instead of sleeping: for the next request, or for the reply to the only running one. With more
    /// requests running, polling would take the CPU from threads that have work.
    fn busy_poll_if_idle(&mut self, context: &mut Context<'_>) {
        let is_idle = self.running <= 1 && self.output.is_empty() && self.intake == Intake::Open;
        let poll = if self.running == 0 { &mut self.request_poll } else { &mut self.reply_poll };
        if poll.is_enabled() && is_idle && poll.should_poll(MonotonicTime::now()) {
            poll.poll_again(context);
        }
    }

    /// Returns whether an NBD connection with no running requests can be closed.
    fn poll_can_close(&mut self, context: &mut Context<'_>) -> bool {
        match self.intake {
            Intake::Open => false,
            Intake::Closed | Intake::Ending => true,
            Intake::Refusing => {
                self.refusing.as_mut().is_none_or(|refusing| refusing.as_mut().poll(context).is_ready())
            }
        }
    }

    /// Resolves to `TooSlow` if the client makes too little progress while other connections wait for its memory.
    fn poll_slow_client(&mut self, context: &mut Context<'_>) -> Poll<ConnectionError> {
        // Time spent waiting for the backend or for memory does not count towards disconnecting a slow NBD client.
        let awaits_payload = self.incoming() > 0 && !self.is_throttled;
        if self.account.held() == 0 || (self.output.is_empty() && !awaits_payload) {
            self.slow_client_timer = None;
            return Poll::Pending;
        }
        let stall = self.budget.stall();
        let moved = self.bytes_transferred;
        let (timer, before) =
            self.slow_client_timer.get_or_insert_with(|| (Box::pin(tokio::time::sleep(stall)), moved));
        while timer.as_mut().poll(context).is_ready() {
            if self.budget.is_contended() && moved - *before < MIN_PROGRESS {
                return Poll::Ready(ConnectionError::TooSlow(stall));
            }
            *before = moved;
            timer.as_mut().reset(Instant::now() + stall);
        }
        Poll::Pending
    }

    /// Buffer bytes that this NBD connection holds for running requests and unsent replies.
    fn held_bytes(&self) -> usize {
        self.running_bytes + self.output.len()
    }

    /// Returns the size of a partly received NBD request with a payload, or 0 if there is none.
    fn incoming(&self) -> usize {
        if self.needed > request::EXTENDED_HEADER_SIZE { self.needed } else { 0 }
    }

    /// Whether `more` bytes fit within this connection's limits and the shared budget. Reserves them in the budget.
    fn try_reserve(&mut self, context: &mut Context<'_>, more: usize) -> bool {
        let held = self.held_bytes();
        let backend = &self.export.backend;
        let mut max = MAX_BYTES.min(backend.max_bytes_in_flight());
        if self.budget.is_mostly_free() {
            max += MAX_WAITING_BYTES.min(backend.waiting_for_space());
        }
        (held == 0 || (self.running < MAX_REQUESTS && held + more <= max))
            && self.account.poll_reserve(context, held + more).is_ready()
    }

    const fn is_reading(&self) -> bool {
        matches!(self.intake, Intake::Open | Intake::Refusing)
    }

    /// Reads once from the socket, if the limits allow it. Returns whether any bytes or EOF arrived.
    fn poll_fill(&mut self, context: &mut Context<'_>) -> Result<bool, ConnectionError> {
        let incoming = self.incoming();
        self.is_throttled = !self.is_reading() || self.blocked.is_some() || !self.try_reserve(context, incoming);
        if self.is_throttled {
            return Ok(false);
        }
        match poll_fill(Pin::new(&mut self.stream), context, &mut self.input, self.needed)? {
            Poll::Pending => Ok(false),
            Poll::Ready(0) if self.input.is_empty() => {
                self.intake = Intake::Closed;
                self.export.backend.hang_up();
                Ok(true)
            }
            Poll::Ready(0) => Err(Violation::Truncated.into()),
            Poll::Ready(read) => {
                self.bytes_transferred += read as u64;
                Ok(true)
            }
        }
    }

    /// Returns the next NBD request that may run. Invalid and empty requests are answered here.
    fn next_to_start(&mut self, context: &mut Context<'_>) -> Result<Option<AdmittedRequest>, ConnectionError> {
        while self.is_reading() {
            let request = match self.blocked.take() {
                Some(request) => request,
                // Unsent error replies count towards the NBD connection's memory limit too.
                None if self.output.len() > MAX_BYTES => return Ok(None),
                None => match request::parse(&mut self.input, &self.export.info, self.agreed)? {
                    Parsed::Request(request) => request,
                    Parsed::Incomplete(bytes) => {
                        self.needed = bytes;
                        return Ok(None);
                    }
                },
            };
            if self.needed > LARGE_REQUEST {
                // Copy the remainder, which would otherwise pin the large buffer while the client is idle.
                self.input = BytesMut::from(&self.input[..]);
            }
            self.needed = request::header_size(self.agreed.mode);
            let Request { cookie, offset, reply_kind, command } = request;
            let reply = Reply { mode: self.agreed.mode, cookie, offset };
            let command = match command {
                Ok(Command::Disconnect) => {
                    self.intake = Intake::Closed;
                    return Ok(None);
                }
                _any if self.intake == Intake::Refusing => Err(ErrorCode::Eshutdown),
                checked => checked,
            };
            match command {
                Ok(Command::Nothing) => {
                    self.write_reply(reply, reply_kind, Ok(CommandOutput::Payload(Payload::default())))
                }
                Err(refused) => reply.failed(&mut self.output, &refused.into()),
                Ok(command) if self.try_reserve(context, command.buffer_bytes()) => {
                    self.running += 1;
                    self.running_bytes += command.buffer_bytes();
                    return Ok(Some(AdmittedRequest { reply, reply_kind, command }));
                }
                Ok(command) => {
                    self.blocked = Some(Request { cookie, offset, reply_kind, command: Ok(command) });
                    return Ok(None);
                }
            }
        }
        Ok(None)
    }

    fn finish(&mut self, done: Completion, span: &Span) {
        self.running -= 1;
        self.running_bytes -= done.weight;
        if matches!(done.outcome, Err(IoError::ShuttingDown)) {
            // Send no reply, and close the connection so that the client reconnects and resends the request.
            if self.intake == Intake::Open {
                self.stop(Intake::Ending);
            }
            return;
        }
        let export = &self.export.info.name;
        let outcome = match (done.outcome, done.reply_kind) {
            (Ok(CommandOutput::Payload(payload)), ReplyKind::Data { length, .. }) if payload.len() != length => {
                let got = payload.len();
                error!(parent: span, export, asked = length, got, "the backend returned a read of the wrong length");
                Err(ErrorCode::Eio.into())
            }
            (Ok(brought), _) => Ok(brought),
            (Err(reason), _) => {
                let code = ErrorCode::from(&reason);
                if code == ErrorCode::Eshutdown || code == ErrorCode::Enotsup {
                    debug!(parent: span, export, %reason, "NBD request refused");
                } else {
                    warn!(parent: span, export, %reason, "NBD request failed");
                }
                Err(Failure { code, why: reason.to_string().into() })
            }
        };
        self.write_reply(done.reply, done.reply_kind, outcome);
    }

    fn write_reply(&mut self, reply: Reply, reply_kind: ReplyKind, outcome: Result<CommandOutput, Failure>) {
        let output = &mut self.output;
        match (outcome, reply_kind) {
            (Err(failure), _) => reply.failed(output, &failure),
            (Ok(CommandOutput::Payload(payload)), ReplyKind::Data { whole, .. }) => reply.data(output, payload, whole),
            (Ok(CommandOutput::Extents(extents)), ReplyKind::Extents) => reply.extents(output, &extents),
            (Ok(CommandOutput::Payload(_) | CommandOutput::Extents(_)), _) => reply.done(output),
        }
    }
}

async fn execute<B: BlockBackend>(
    backend: &B,
    agreed: NegotiatedOptions,
    reply: Reply,
    reply_kind: ReplyKind,
    command: Command,
) -> Completion {
    let weight = command.buffer_bytes();
    let nothing = |()| Payload::from(Bytes::new());
    let outcome = match command {
        Command::Read(range) => backend.read(range).await,
        Command::Write(offset, data, durability) => backend.write(offset, data, durability).await.map(nothing),
        // The rarer operations are boxed, so that their large futures do not enlarge that of every read and write.
        Command::Flush => Box::pin(backend.flush()).await.map(nothing),
        Command::Trim(range, durability) => Box::pin(backend.trim(range, durability)).await.map(nothing),
        Command::WriteZeroes(range, options) => Box::pin(backend.write_zeroes(range, options)).await.map(nothing),
        Command::Cache(range) => Box::pin(backend.cache(range)).await.map(nothing),
        Command::BlockStatus(range, max) => {
            let extents = Box::pin(block_status(backend, agreed, range, max)).await;
            return Completion { reply, reply_kind, weight, outcome: extents.map(CommandOutput::Extents) };
        }
        // `next_to_start` handles empty requests and disconnects, so neither gets here.
        Command::Nothing | Command::Disconnect => Ok(Payload::default()),
    };
    Completion { reply, reply_kind, weight, outcome: outcome.map(CommandOutput::Payload) }
}

/// Answers NBD BLOCK_STATUS with the extents of each negotiated metadata context, about `max` in total.
async fn block_status(
    backend: &impl BlockBackend,
    agreed: NegotiatedOptions,
    range: ByteRange,
    max: usize,
) -> Result<Vec<(u32, Vec<Extent>)>, IoError> {
    let max = if agreed.allocation && agreed.since.is_some() { max.div_ceil(2) } else { max };
    let mut contexts = Vec::new();
    if agreed.allocation {
        let extents = match backend.extents(range, max).await {
            Ok(extents) if !extents.is_empty() => extents,
            Err(error @ (IoError::ShuttingDown | IoError::Unmapped(_))) => return Err(error),
            // Report a range of unknown allocation as data, which the NBD specification always allows.
            Ok(_) | Err(_) => vec![Extent { length: range.length, state: ExtentState::Data }],
        };
        contexts.push((BASE_ALLOCATION_ID, extents));
    }
    if let Some(since) = agreed.since {
        contexts.push((SINCE_ID, backend.changes(since, range, max).await?));
    }
    Ok(contexts)
}
