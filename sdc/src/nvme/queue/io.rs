//! An IO queue: a single task that reads commands, runs them concurrently and sends their completions in batches.
//!
//! The queue's size bounds the commands, and with them the data in capsules. A command first waits for its volume's
//! limits, and a larger one for its share of the controller's memory. Reading stops only while the host does not take
//! its output.

use std::{
    collections::{HashMap, VecDeque},
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use futures::{Stream as _, stream::FuturesUnordered};
use pflex_common::socket_io::{READ_SIZE, poll_fill, poll_fill_before_large};
use pflex_common::{busy_poll::BusyPoll, clock::MonotonicTime};
use pflex_proto::{ids::VolumeId, pb::GatewayHost};

use super::{Error, Wire, execute::OpenVolume};
use crate::{
    block::{Payload, REPLY_POLL_FACTOR},
    nvme::{
        buffers::Reservation,
        controller::Controller,
        protocol::{
            command::{Command, Status},
            io_command::Operation,
            pdu::{self, Data, DataHeader, Parsed, Pdu, Violation},
        },
    },
};

/// No more commands are read while this much output is unsent.
const MAX_OUTPUT: usize = 4 << 20;

/// A valid command, from its arrival until its completion.
struct Request {
    id: u16,
    volume: VolumeId,
    operation: Operation,
    /// `None` while the host has yet to send it.
    data: Option<Bytes>,
    /// Whether it has waited for its volume's limits and for its memory.
    is_admitted: bool,
    memory: Option<Reservation>,
}

/// A command whose data is arriving after an R2T.
struct Transfer {
    request: Request,
    received: BytesMut,
    is_intact: bool,
}

struct IoQueue<'a> {
    wire: &'a mut Wire,
    /// The host as it was after the last read from the socket.
    host: Arc<GatewayHost>,
    /// The bytes that the input must hold for the next PDU.
    needed: usize,
    outstanding: u16,
    transfers: HashMap<u16, Transfer>,
    /// The memory of the reads in the output, each with the value of `sent` at which it is free.
    unsent: VecDeque<(u64, Reservation)>,
    sent: u64,
    /// For the next command, and for an awaited reply: that of the only running command, or the data after an R2T.
    busy_polls: [BusyPoll; 2],
    /// Whether one of `busy_polls` is timing a wait. Otherwise the clock is not read.
    is_waiting: bool,
}

/// Returns `Ok` if the host closes the queue while none of its commands runs.
pub(super) async fn run(wire: &mut Wire, controller: &Controller, busy_poll: Duration) -> Result<(), Error> {
    let busy_polls = [busy_poll, busy_poll.saturating_mul(REPLY_POLL_FACTOR)].map(BusyPoll::new);
    let (transfers, unsent, is_waiting) = Default::default();
    let host = controller.host();
    let mut queue =
        IoQueue { wire, host, needed: 0, outstanding: 0, transfers, unsent, sent: 0, busy_polls, is_waiting };
    let mut running = FuturesUnordered::new();
    let outcome = poll_fn(|context| {
        loop {
            let mut progress = queue.poll_fill(context)?;
            if !queue.wire.input.is_empty() {
                queue.host = controller.host();
                let mut volume: Option<Arc<OpenVolume>> = None;
                while let Some(request) = queue.next_request()? {
                    if volume.as_ref().is_none_or(|volume| volume.id != request.volume) {
                        volume = OpenVolume::find(&controller.path, request.volume);
                    }
                    // Built in its box, because `push` would copy the future's kilobytes several times.
                    let future = Box::write(Box::new_uninit(), advance(controller, request, volume.clone()));
                    running.push(Box::into_pin(future));
                }
            }
            while let Poll::Ready(Some((request, outcome))) = Pin::new(&mut running).poll_next(context) {
                progress = true;
                match outcome {
                    None => queue.ask_for_data(request)?,
                    Some(outcome) => queue.finish(request, outcome),
                }
            }
            progress |= queue.poll_send(context)?;
            queue.busy_poll(context, progress);
            if !progress {
                return Poll::Pending;
            }
        }
    })
    .await;
    if matches!(outcome, Err(Error::Socket(_))) && queue.outstanding == 0 { Ok(()) } else { outcome }
}

/// Admits a request and runs it. The outcome is `None` if the request lacks its data.
async fn advance(
    controller: &Controller,
    mut request: Request,
    volume: Option<Arc<OpenVolume>>,
) -> (Request, Option<Result<Payload, Status>>) {
    #[cfg(feature = "planted-bugs")]
    if let Some(data) = request.data.as_ref().filter(|_| crate::nvme::planted_bugs::has_no_fencing()) {
        let id = request.volume;
        let operation = request.operation;
        let attempt =
            || async move { OpenVolume::open(&controller.path, id).await?.run(operation, data.clone()).await };
        let outcome = Box::pin(crate::nvme::planted_bugs::retry_path_errors(attempt)).await;
        return (request, Some(outcome));
    }
    let lacks_key =
        || controller.host().namespaces.iter().any(|it| it.volume_id == request.volume.0 && controller.lacks_key(it));
    let volume = match volume {
        Some(volume) => volume,
        // Before the claim, which would move the host's other volumes here.
        None if lacks_key() => return (request, Some(Err(Status::PATH_INACCESSIBLE))),
        None => match Box::pin(OpenVolume::open(&controller.path, request.volume)).await {
            Ok(volume) => volume,
            Err(status) => return (request, Some(Err(status))),
        },
    };
    if !request.is_admitted && volume.needs_admission(request.operation) {
        match Box::pin(controller.backlog.wait(volume.admit(request.operation, &controller.buffers))).await {
            Ok(memory) => (request.is_admitted, request.memory) = (true, memory),
            Err(status) => return (request, Some(Err(status))),
        }
    }
    let Some(data) = request.data.take() else { return (request, None) };
    let outcome = volume.run(request.operation, data).await;
    (request, Some(outcome))
}

impl IoQueue<'_> {
    /// Reads once. Returns whether any bytes arrived.
    fn poll_fill(&mut self, context: &mut Context<'_>) -> Result<bool, Error> {
        let Wire { stream, input, output, .. } = &mut *self.wire;
        if output.len() > MAX_OUTPUT {
            return Ok(false);
        }
        let expects_large = self.transfers.values().any(|it| it.request.operation.bytes_from_host() >= READ_SIZE);
        let fill = if expects_large { poll_fill_before_large } else { poll_fill };
        match fill(Pin::new(stream), context, input, self.needed)? {
            Poll::Ready(0) => Err(Error::Socket(std::io::ErrorKind::UnexpectedEof.into())),
            read => Ok(read.is_ready()),
        }
    }

    /// Returns the next request that can advance. Invalid commands are completed here.
    fn next_request(&mut self) -> Result<Option<Request>, Error> {
        loop {
            let request = match pdu::parse(&mut self.wire.input, Some(self.wire.framing), !self.transfers.is_empty())? {
                Parsed::Incomplete(needed) => {
                    self.needed = needed;
                    return Ok(None);
                }
                Parsed::Pdu(Pdu::Command(command, data)) => self.accept(&command, &data)?,
                Parsed::Pdu(Pdu::Data(header, data)) => self.receive(header, data)?,
                Parsed::Pdu(Pdu::Termination) => return Err(Error::Terminated),
                Parsed::Pdu(Pdu::Initialize(_)) => return Err(Violation::Sequence.into()),
            };
            if request.is_some() {
                return Ok(request);
            }
        }
    }

    fn accept(&mut self, command: &Command, capsule: &Data) -> Result<Option<Request>, Violation> {
        if self.outstanding >= self.wire.entries {
            return Err(Violation::Sequence);
        }
        self.outstanding += 1;
        self.wire.advance_head();
        let status = match self.validate(command, capsule) {
            Ok(request) if request.operation == Operation::Nothing => Status::SUCCESS,
            Ok(request) => return Ok(Some(request)),
            Err(status) => status,
        };
        self.complete(command.id(), status);
        Ok(None)
    }

    fn validate(&self, command: &Command, capsule: &Data) -> Result<Request, Status> {
        let (operation, volume) = Operation::parse(command, &self.host.namespaces)?;
        let data = match (operation.bytes_from_host(), operation.bytes_to_host()) {
            (0, 0) => Some(Bytes::new()),
            (0, length) => command.check_buffer(length).map(|()| Some(Bytes::new()))?,
            (length, _) if !command.has_data_in_capsule() => command.check_buffer(length).map(|()| None)?,
            (length, _) if command.data_length() != length => return Err(Status::SGL_LENGTH),
            _ => Some(command.data_in_capsule(capsule)?),
        };
        Ok(Request { id: command.id(), volume: VolumeId(volume), operation, data, is_admitted: false, memory: None })
    }

    fn ask_for_data(&mut self, request: Request) -> Result<(), Violation> {
        self.wire.framing.put_ready_to_transfer(&mut self.wire.output, request.id, request.operation.bytes_from_host());
        match self.transfers.insert(request.id, Transfer { request, received: BytesMut::new(), is_intact: true }) {
            Some(_same_id) => Err(Violation::Sequence),
            None => Ok(()),
        }
    }

    /// Returns the request once it has all its data.
    fn receive(&mut self, header: DataHeader, data: Data) -> Result<Option<Request>, Violation> {
        let mut transfer = self.transfers.remove(&header.tag).ok_or(Violation::HeaderField(10))?;
        let length = transfer.request.operation.bytes_from_host();
        let end = transfer.received.len() + data.bytes.len();
        if header.command != transfer.request.id {
            return Err(Violation::HeaderField(8));
        }
        if header.offset as usize != transfer.received.len() || end > length {
            return Err(Violation::OutOfRange);
        }
        transfer.is_intact &= data.is_intact;
        let whole = if data.bytes.len() == length {
            data.bytes
        } else {
            transfer.received.reserve(length - transfer.received.len());
            transfer.received.extend_from_slice(&data.bytes);
            if end < length {
                self.transfers.insert(header.tag, transfer);
                return Ok(None);
            }
            transfer.received.freeze()
        };
        if !transfer.is_intact {
            self.complete(header.command, Status::TRANSIENT_TRANSPORT_ERROR);
            return Ok(None);
        }
        Ok(Some(Request { data: Some(whole), ..transfer.request }))
    }

    fn finish(&mut self, request: Request, outcome: Result<Payload, Status>) {
        let status = match (outcome, request.operation.bytes_to_host()) {
            (Err(status), _) => status,
            (Ok(payload), length) if payload.len() != length => Status::INTERNAL_ERROR,
            (Ok(_), 0) => Status::SUCCESS,
            (Ok(payload), length) => {
                self.outstanding -= 1;
                self.wire.succeed_with(request.id, length, payload.pieces());
                self.unsent.extend(request.memory.map(|memory| (self.sent + self.wire.output.len() as u64, memory)));
                return;
            }
        };
        self.complete(request.id, status);
    }

    fn complete(&mut self, command: u16, status: Status) {
        self.outstanding -= 1;
        self.wire.complete(command, status, 0);
    }

    /// Returns whether any bytes were sent.
    fn poll_send(&mut self, context: &mut Context<'_>) -> Result<bool, Error> {
        let Wire { stream, output, .. } = &mut *self.wire;
        let before = output.len();
        let _ = output.poll_send(Pin::new(stream), context)?;
        self.sent += (before - output.len()) as u64;
        while self.unsent.pop_front_if(|(free_at, _)| *free_at <= self.sent).is_some() {}
        Ok(output.len() < before)
    }

    /// Polls instead of sleeping while at most one command runs, or while a write waits for its data. Otherwise that
    /// would only take the CPU from other threads.
    fn busy_poll(&mut self, context: &mut Context<'_>, has_progressed: bool) {
        if has_progressed {
            if std::mem::take(&mut self.is_waiting) {
                let now = MonotonicTime::now();
                self.busy_polls.iter_mut().for_each(|poll| poll.record_work(now));
            }
            return;
        }
        let is_reply_near = self.outstanding == 1 || !self.transfers.is_empty();
        let poll = &mut self.busy_polls[usize::from(is_reply_near)];
        if (is_reply_near || self.outstanding == 0) && poll.is_enabled() && self.wire.output.is_empty() {
            self.is_waiting = true;
            if poll.should_poll(MonotonicTime::now()) {
                poll.poll_again(context);
            }
        }
    }
}
