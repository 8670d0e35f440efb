//! Chooses a cluster, logs in to it and calls it.

pub(crate) mod address_cache;
pub(crate) mod contexts;
pub(crate) mod lists;
pub(crate) mod logins;
pub(crate) mod selection;
pub(crate) mod session;
pub(crate) mod status;
pub(crate) mod sudo_user;
