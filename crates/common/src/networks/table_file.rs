//! The file `networks` in a data directory, with which a daemon finds the MDMs when it starts while a switch is down.
//!
//! Each line has a process's ports, a tab, and its addresses. It is a cache: what cannot be read is ignored.

use std::path::Path;

use pflex_proto::pb::{NetworkEntry, NetworkTable};

use super::Networks;
use crate::durable_file::{self, DurableError};

const FILE: &str = "networks";

impl Networks {
    /// Learns the table that a daemon has saved in `dir`, if any.
    pub fn load(&self, dir: &Path) {
        let Ok(Some(bytes)) = durable_file::read_if_exists(&dir.join(FILE)) else { return };
        let words = |text: &str| text.split(' ').map(ToOwned::to_owned).collect();
        let entry = |(ports, networks): (&str, &str)| NetworkEntry { ports: words(ports), networks: words(networks) };
        let text = String::from_utf8_lossy(&bytes);
        self.learn(NetworkTable { entries: text.lines().filter_map(|it| it.split_once('\t')).map(entry).collect() });
    }

    pub(crate) fn save(&self, dir: &Path) -> Result<(), DurableError> {
        let line = |entry: &NetworkEntry| format!("{}\t{}\n", entry.ports.join(" "), entry.networks.join(" "));
        durable_file::replace(&dir.join(FILE), String::from_iter(self.table().entries.iter().map(line)).as_bytes())
    }
}
