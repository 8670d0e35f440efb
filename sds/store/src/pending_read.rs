//! The result of a store read, now or later. The data thread gives it a callback; background work awaits it.

use std::{
    mem,
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Poll},
};

use pflex_proto::ids::ChunkId;
use tokio::sync::oneshot;

use super::{error::ReadError, types::ReadData};
use crate::device::DeviceError;

type Outcome = Result<ReadData, ReadError>;

/// A read from a device's store. It may be dropped; the device IO completes regardless.
pub struct Read(State);

enum State {
    Ready(Outcome),
    Running(Arc<Mutex<Slot>>),
    Awaited(oneshot::Receiver<Outcome>),
    Finished,
}

/// Holds whichever comes first: the outcome or its callback.
#[derive(Default)]
enum Slot {
    #[default]
    Empty,
    Outcome(Outcome),
    Callback(Box<dyn FnOnce(Outcome) + Send>),
}

/// Completes a [`Read`]. If it is dropped unused, the read fails because the device is closed.
pub(super) struct ReadSender {
    chunk: ChunkId,
    slot: Option<Arc<Mutex<Slot>>>,
}

impl Read {
    pub(super) const fn ready(outcome: Outcome) -> Self {
        Self(State::Ready(outcome))
    }

    pub(super) fn pending(chunk: ChunkId) -> (Self, ReadSender) {
        let slot = Arc::<Mutex<Slot>>::default();
        (Self(State::Running(Arc::clone(&slot))), ReadSender { chunk, slot: Some(slot) })
    }

    /// Returns the outcome if the read has ended. Otherwise the read goes on.
    pub fn take_outcome(&mut self) -> Option<Outcome> {
        if let State::Running(slot) = &self.0 {
            let slot = mem::take(&mut *slot.lock().unwrap_or_else(PoisonError::into_inner));
            let Slot::Outcome(outcome) = slot else { return None };
            self.0 = State::Ready(outcome);
        }
        match mem::replace(&mut self.0, State::Finished) {
            State::Ready(outcome) => Some(outcome),
            state @ (State::Running(_) | State::Awaited(_) | State::Finished) => {
                self.0 = state;
                None
            }
        }
    }

    /// Calls `done` with the outcome, on the thread that completes the read.
    ///
    /// # Panics
    /// If the read was polled as a future, or its outcome was taken.
    pub fn when_done(self, done: impl FnOnce(Outcome) + Send + 'static) {
        match self.0 {
            State::Ready(outcome) => done(outcome),
            State::Running(slot) => meet(&slot, Slot::Callback(Box::new(done))),
            State::Awaited(_) | State::Finished => unreachable!("a read has one consumer"),
        }
    }
}

impl Future for Read {
    type Output = Outcome;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Outcome> {
        if let Some(outcome) = self.take_outcome() {
            return Poll::Ready(outcome);
        }
        if let State::Awaited(receiver) = &mut self.0 {
            return Pin::new(receiver).poll(context).map(|outcome| outcome.expect("a `ReadSender` always sends"));
        }
        let (sender, receiver) = oneshot::channel();
        mem::replace(&mut *self, Self(State::Awaited(receiver))).when_done(|outcome| drop(sender.send(outcome)));
        self.poll(context)
    }
}

impl std::fmt::Debug for Read {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Read")
    }
}

impl ReadSender {
    pub(super) fn send(mut self, outcome: Outcome) {
        if let Some(slot) = self.slot.take() {
            meet(&slot, Slot::Outcome(outcome));
        }
    }
}

impl Drop for ReadSender {
    fn drop(&mut self) {
        if let Some(slot) = self.slot.take() {
            meet(&slot, Slot::Outcome(Err(ReadError::Device { chunk: self.chunk, source: DeviceError::Closed })));
        }
    }
}

/// Leaves one half in the slot, or runs the callback if the other half is there.
fn meet(slot: &Mutex<Slot>, half: Slot) {
    let mut slot = slot.lock().unwrap_or_else(PoisonError::into_inner);
    match (mem::take(&mut *slot), half) {
        (Slot::Outcome(outcome), Slot::Callback(done)) | (Slot::Callback(done), Slot::Outcome(outcome)) => {
            drop(slot);
            done(outcome);
        }
        (_, half) => *slot = half,
    }
}
