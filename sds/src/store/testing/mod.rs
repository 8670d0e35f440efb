//! Test doubles for the store.

pub(crate) mod memory_meta_store;
