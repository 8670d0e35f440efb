//! Replication to and from peer clusters.

use pflex_common::shutdown::Shutdown;

use crate::context::Context;

pub(crate) async fn run(_context: Context, _shutdown: Shutdown) {}
