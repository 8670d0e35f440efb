//! The dialogue with the user: confirmations, passwords and progress bars.

pub(crate) mod confirm;
pub(crate) mod password;
pub(crate) mod progress;
