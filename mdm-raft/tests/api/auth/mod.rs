//! Users and logins, rotation of the token secret, token revocation and token expiry.

pub(super) mod secret_rotation;
pub(super) mod token_expiry_after_outage;
pub(super) mod unmap_waits_for_servers;
pub(super) mod users;
