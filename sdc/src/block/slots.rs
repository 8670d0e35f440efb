//! The running requests of a front end's connection or queue.

use std::mem;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use pflex_common::wakeups::Wakeups;

/// The slots that [`Slots::shrink_if_idle`] keeps: the depth of a usual queue. Each takes a few KiB.
const KEPT_SLOTS: usize = 64;

/// Futures that run concurrently. Unlike in a `FuturesUnordered`, a finished one leaves its memory to the next.
pub struct Slots<F> {
    slots: Vec<(Pin<Box<Option<F>>>, Waker)>,
    free: Vec<usize>,
    wakeups: Wakeups<usize>,
    woken: Vec<usize>,
}

impl<F> Default for Slots<F> {
    fn default() -> Self {
        Self { slots: Vec::new(), free: Vec::new(), wakeups: Wakeups::default(), woken: Vec::new() }
    }
}

impl<F: Future> Slots<F> {
    /// Starts a future, which `make` can build in place, and polls it once.
    pub fn start(&mut self, make: impl FnOnce() -> F, outputs: &mut Vec<F::Output>) {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push((Box::pin(None), self.wakeups.waker(self.slots.len())));
            self.slots.len() - 1
        });
        self.slots[slot].0.set(Some(make()));
        self.poll(slot, outputs);
    }

    /// Polls the futures that were woken since the last call. The next one wakes `task`.
    pub fn poll_woken(&mut self, task: &Waker, outputs: &mut Vec<F::Output>) {
        let mut woken = mem::take(&mut self.woken);
        self.wakeups.take(task, &mut woken);
        woken.drain(..).for_each(|slot| self.poll(slot, outputs));
        self.woken = woken;
    }

    /// Frees the memory that a burst has left, if no future is running.
    pub fn shrink_if_idle(&mut self) {
        if self.slots.len() > KEPT_SLOTS && self.free.len() == self.slots.len() {
            self.slots.truncate(KEPT_SLOTS);
            self.free.retain(|slot| *slot < KEPT_SLOTS);
        }
    }

    fn poll(&mut self, slot: usize, outputs: &mut Vec<F::Output>) {
        // A waker may outlive its future, and its slot.
        let Some((place, waker)) = self.slots.get_mut(slot) else { return };
        let Some(future) = place.as_mut().as_pin_mut() else { return };
        if let Poll::Ready(output) = future.poll(&mut Context::from_waker(waker)) {
            place.set(None);
            self.free.push(slot);
            outputs.push(output);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn slots_are_freed_only_when_all_are_idle_and_a_late_wake_up_is_ignored() {
        let mut slots = Slots::default();
        let mut outputs = Vec::new();
        for _burst in 0..2 {
            let mut senders = Vec::new();
            for _ in 0..2 * KEPT_SLOTS {
                let (sender, receiver) = oneshot::channel();
                senders.push(sender);
                slots.start(|| receiver, &mut outputs);
            }
            let late = slots.slots[KEPT_SLOTS].1.clone();
            for (number, sender) in senders.into_iter().enumerate() {
                assert_eq!(slots.slots.len(), 2 * KEPT_SLOTS);
                sender.send(number).unwrap();
                slots.poll_woken(Waker::noop(), &mut outputs);
                assert_eq!(mem::take(&mut outputs), [Ok(number)]);
                slots.shrink_if_idle();
            }
            assert_eq!(slots.slots.len(), KEPT_SLOTS);
            late.wake();
            slots.poll_woken(Waker::noop(), &mut outputs);
            assert!(outputs.is_empty());
        }
    }
}
