//! Test doubles and checkers for the store.

mod chunk_table_check;
pub(crate) mod memory_meta_store;
pub(super) mod meta_wrappers;
