//! Records each change of the MDM leader in the journal.
//!
//! An MDM counts as the leader while it serves linearizable reads, which needs a quorum. Each MDM is polled by its own
//! thread, so a frozen one does not delay the discovery of its successor.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use super::{
    grpc::{MAX_MDMS, MdmClient, find_mdm, messages::Empty},
    journal::{Event, Journal},
};
use crate::cluster::{Access, Process};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A leader that does not answer for this long is recorded as gone, unless a successor was seen first.
const TIMEOUT: Duration = Duration::from_secs(1);

/// Watches the leader until it is dropped.
pub(super) struct LeaderWatch {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl LeaderWatch {
    pub(super) fn start(access: &Access, journal: &Arc<Journal>) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let leader = Arc::new(Mutex::new(Leader { mdm: None, confirmed: Instant::now() }));
        let spawn = |index| {
            let access = access.clone();
            let journal = journal.clone();
            let stop = stop.clone();
            let leader = leader.clone();
            thread::spawn(move || poll(index, &access, &journal, &leader, &stop))
        };
        Self { threads: (0..MAX_MDMS).map(spawn).collect(), stop }
    }
}

impl Drop for LeaderWatch {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

/// The leader as last recorded.
struct Leader {
    mdm: Option<Process>,
    /// When the newest read that a leader served was sent.
    confirmed: Instant,
}

impl Leader {
    /// Records whether `mdm` served a read that was sent at `sent`, and returns whether the leader changed.
    fn observe(&mut self, mdm: Process, sent: Instant, served: bool) -> bool {
        let before = self.mdm;
        // A leader that froze before it replied must not replace its successor when it resumes.
        if served && sent >= self.confirmed {
            *self = Self { mdm: Some(mdm), confirmed: sent };
        } else if !served && before == Some(mdm) {
            self.mdm = None;
        }
        self.mdm != before
    }
}

/// Polls the MDM with this process index, whenever the cluster has one.
fn poll(index: u32, access: &Access, journal: &Journal, leader: &Mutex<Leader>, stop: &AtomicBool) {
    let mut client = match MdmClient::new(access) {
        Ok(client) => client,
        Err(error) => return journal.note(format!("cannot watch the leader: {error}")),
    };
    while !stop.load(Ordering::Relaxed) {
        let sent = Instant::now();
        if let Some((mdm, address)) = find_mdm(access, index) {
            let served = client.call::<Empty>(address, "Admin/ListDomains", Empty {}, TIMEOUT).is_ok();
            let mut leader = leader.lock().expect("no code panics while it holds this lock");
            if leader.observe(mdm, sent, served) {
                journal.record(Event::Leader { name: leader.mdm.map(|mdm| mdm.to_string()) });
            }
        }
        thread::sleep(POLL_INTERVAL.saturating_sub(sent.elapsed()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Role;

    #[test]
    fn only_the_newest_served_read_names_the_leader() {
        let [old, new] = [0, 1].map(|index| Process { role: Role::Mdm, index });
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut leader = Leader { mdm: None, confirmed: start };
        assert!(leader.observe(old, at(1), true));
        assert!(!leader.observe(new, at(2), false), "a follower's refusal changes nothing");
        assert!(leader.observe(new, at(4), true));
        assert!(!leader.observe(old, at(3), true), "a late reply of the old leader changes nothing");
        assert!(leader.observe(new, at(5), false));
        assert_eq!(leader.mdm, None);
    }
}
