//! Users and logins, rotation of the token secret, token revocation and token expiry.

pub(super) mod revocation;
pub(super) mod secret_rotation;
pub(super) mod token_expiry;
pub(super) mod users;
