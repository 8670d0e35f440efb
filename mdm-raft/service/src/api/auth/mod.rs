//! Authentication and authorization: access control, users and logins, IO tokens, and audit of denied requests.

pub(super) mod access_control;
pub(super) mod caller;
pub(super) mod denials;
pub(super) mod grace;
mod identity;
pub(super) mod io_tokens;
pub(super) mod login_throttle;
pub(super) mod password_hashing;
pub(super) mod stream_expiry;
#[cfg(test)]
pub(super) mod tests;
pub(super) mod token_rejections;
pub(super) mod token_usage;
pub(super) mod users;
