//! Passes the pacer's pauses on to those who send background IO: transfer workers, and the sources of volume moves.
//! Holding their requests here would block the applications that share their connections and credit.

use std::collections::HashSet;

use pflex_proto::{data::Pause, frame::FrameKind};

use super::connection_table::Connections;
use crate::{io_authorization::ConnectionId, worker::pacing::pacer::PERIOD};

/// The connections that carry background IO.
#[derive(Debug, Default)]
pub(crate) struct RemoteJobs {
    running: HashSet<ConnectionId>,
    paused: HashSet<ConnectionId>,
}

impl RemoteJobs {
    /// Records a background request.
    pub(crate) fn record(&mut self, connection: ConnectionId) {
        self.running.insert(connection);
    }

    pub(crate) fn tick(&mut self, connections: &mut Connections, is_paused: bool) {
        if is_paused {
            for id in self.running.drain().filter(|id| self.paused.insert(*id)) {
                connections.notify(id, FrameKind::Pause, &Pause { milliseconds: PERIOD.as_millis() as u16 });
            }
            return;
        }
        self.running.retain(|id| connections.get(*id).is_some());
        for id in self.paused.drain() {
            connections.notify(id, FrameKind::Pause, &Pause { milliseconds: 0 });
        }
    }
}
