//! Authentication and authorization: access control, users and logins, IO tokens, and audit of denied requests.

pub(super) mod access_control;
pub(super) mod denied_request_audit;
pub(super) mod end_expired_streams;
pub(super) mod io_tokens;
pub(super) mod login_throttle;
pub(super) mod password_hashing;
pub(super) mod rejected_io_token_counts;
#[cfg(test)]
pub(super) mod tests;
pub(super) mod users_logins_api_keys;
