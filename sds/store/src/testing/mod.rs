//! Test doubles and checkers for the store.

pub mod aged;
mod chunk_table_check;
pub(crate) mod memory_meta_store;
#[cfg(test)]
pub(crate) mod meta_wrappers;
mod operations;

use std::{
    sync::atomic::AtomicBool,
    task::{Context, Poll, Waker},
};

use crate::{MemoryBudget, Store};

/// Shortens the PGs' lists of recent chunks in this process, so that a few writes make a reconciliation scan the index.
pub static SHORT_RECENT_LISTS: AtomicBool = AtomicBool::new(cfg!(test));

/// A budget with which no clean row stays cached, so that a test pages.
pub const PAGING: MemoryBudget = MemoryBudget { cache_bytes: 0, ..MemoryBudget::of(1 << 40) };

/// Runs one checkpoint. Only for devices that complete IO at once.
pub(crate) fn checkpoint(store: &mut Store) {
    store.checkpoint.request();
    store.advance();
    while store.checkpoint.is_active() {
        if let Poll::Ready(result) = store.poll_durable(&mut Context::from_waker(Waker::noop())) {
            result.expect("the checkpoint succeeds");
        }
    }
}
