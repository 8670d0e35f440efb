//! Authentication: console sessions on top of cluster sessions. The cluster checks passwords, codes and roles; the
//! console keeps the cluster's tokens behind a random cookie, and renews them while the session is used.

mod session;
mod sessions;
mod viewer;

pub(crate) use session::{Notice, Session, Tokens};
pub(crate) use sessions::{Credentials, LoginError, Sessions};
pub(crate) use viewer::{Viewer, is_same_origin};
