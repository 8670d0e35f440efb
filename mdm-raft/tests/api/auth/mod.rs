//! Users and logins, rotation of the token secret, token revocation and token expiry.

pub(super) mod secret_rotation;
pub(super) mod token_expiry_after_outage;
pub(super) mod token_revocation;
pub(super) mod users;
