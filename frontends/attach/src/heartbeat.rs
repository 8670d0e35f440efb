//! Tells each SDC that this process still runs, and which IO it has failed at the deadline.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use pflex_proto::pb::{AttachHeartbeat, attach_socket_request::Request};

use crate::{link::Link, sdc_socket};

pub(crate) const INTERVAL: Duration = Duration::from_secs(1);
/// Short, so that a frozen SDC does not delay the heartbeats to the host's other SDCs.
const REPLY_TIMEOUT: Duration = Duration::from_millis(500);
/// Keeps a heartbeat small. Further volumes wait for the next one.
const MAX_EXPIRED: usize = 256;

/// Identifies this process to an SDC, which a host's service and a container's may share.
pub(crate) fn relay_id() -> u64 {
    static ID: LazyLock<u64> = LazyLock::new(|| rand::random::<u64>().max(1));
    *ID
}

/// Sends one heartbeat to each SDC that has one of `links`.
pub(crate) fn send(links: &[Arc<Link>]) {
    let mut by_client = BTreeMap::<&Path, Vec<&Link>>::new();
    for link in links.iter().filter(|link| !link.has_failed()) {
        by_client.entry(link.client_dir()).or_default().push(link);
    }
    for (dir, links) in by_client {
        let expired = links.into_iter().filter_map(|link| Some((link, link.take_expired_io()?)));
        let (expired, expired_volume_ids): (Vec<_>, _) = expired.take(MAX_EXPIRED).unzip();
        let heartbeat = Request::Heartbeat(AttachHeartbeat { relay: relay_id(), expired_volume_ids });
        if sdc_socket::call(dir, heartbeat, REPLY_TIMEOUT, None).is_err() {
            expired.into_iter().for_each(Link::record_expired_io);
        }
    }
}
