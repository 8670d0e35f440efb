//! The flags that all commands share.

pub(crate) mod options;
pub(crate) mod target;
