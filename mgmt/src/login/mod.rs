//! Authentication: console sessions on top of cluster sessions. The cluster checks passwords, one-time login codes and
//! roles; the console keeps the cluster's login tokens behind a random cookie, and renews them while the session is
//! used.

mod request_auth;
mod session;
mod session_table;

pub(crate) use request_auth::{Viewer, is_same_origin};
pub(crate) use session::{Notice, Session, Tokens};
pub(crate) use session_table::{Credentials, LoginError, Sessions};
