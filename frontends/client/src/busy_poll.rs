//! Polling the sockets for a moment before a waiting caller sleeps.
//!
//! Waking an idle processor costs a good part of a small request. So a caller with nothing to do yields the processor
//! and looks again, for up to `busy_poll_us`. A thread whose waits keep being longer sleeps at once, until one is short
//! again.

use std::{cell::RefCell, task::Waker, time::Duration};

use pflex_common::{busy_poll::BusyPoll, clock::MonotonicTime};

thread_local! {
    /// The waker of the library call that this thread waits in. The library's background thread has none, so it never
    /// busy-polls.
    static CALLER: RefCell<Option<Waker>> = const { RefCell::new(None) };
    static HISTORY: RefCell<Option<(Duration, BusyPoll)>> = const { RefCell::new(None) };
}

/// Marks this application thread as waiting in a client library call, for busy polling.
pub(crate) fn wait(caller: &Waker) {
    CALLER.set(Some(caller.clone()));
}

/// Called before the runtime parks this thread. Waking the caller makes the runtime poll the sockets instead of
/// sleeping.
pub(crate) fn before_sleep(limit: Duration) {
    if let Some(caller) = CALLER.take()
        && with_history(limit, BusyPoll::should_poll)
    {
        with_history(limit, |history, _| history.yield_cpu());
        caller.wake();
    }
}

/// Marks the end of this application thread's wait in a client library call, for busy polling.
pub(crate) fn end(limit: Duration) {
    CALLER.set(None);
    with_history(limit, BusyPoll::record_work);
}

/// Gives `decide` this thread's busy-polling state. A thread may outlive its client, and the next client may have
/// another polling limit.
fn with_history<T>(limit: Duration, decide: impl FnOnce(&mut BusyPoll, MonotonicTime) -> T) -> T {
    HISTORY.with_borrow_mut(|history| {
        history.take_if(|(earlier, _)| *earlier != limit);
        decide(&mut history.get_or_insert_with(|| (limit, BusyPoll::new(limit))).1, MonotonicTime::now())
    })
}
