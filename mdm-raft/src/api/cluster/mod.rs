//! The cluster as a whole: status, MDM membership, component registration and log filters.

pub(super) mod advertised_address;
pub(super) mod discovery;
pub(super) mod log_filter;
pub(super) mod membership;
pub(super) mod status_and_admin_service;
