//! This host's processes, ports and services, as seen from outside them.

pub(crate) mod attach_service;
pub(crate) mod nbd_client;
pub(crate) mod ports;
pub(crate) mod process;
