//! `lost-boot-disk`: deletes the data directory of one server, or of all. Their devices must return with their data.

use std::fs;

use super::{
    super::{Nemesis, NemesisKind, Round, steps},
    failed, victims,
};
use crate::cluster::{ClusterError, Process};

pub(super) const KIND: NemesisKind = NemesisKind {
    name: "lost-boot-disk",
    description: "kills a server or all of them, and deletes their data directories",
    needs_hosts: false,
    unavailable: || None,
    create: |_| Ok(Box::new(LostBootDisk { rounds: 0 })),
};

struct LostBootDisk {
    rounds: usize,
}

impl Nemesis for LostBootDisk {
    fn round(&mut self, round: &mut Round<'_>) -> Result<(), ClusterError> {
        let mut servers = victims::self_contained_servers(round);
        // Every other round hits all, because a surviving replica would hide a device that came back empty. A writeback
        // pool would lose unflushed writes then.
        if self.rounds % 2 == 1 || round.options.features.writeback {
            servers = vec![steps::pick(round, &servers)];
        }
        self.rounds += 1;
        steps::restarting(round, &servers, |round| {
            round.journal.note(format!("kill {}, and delete the data directory", steps::names(&servers)));
            servers.iter().try_for_each(|server| round.cluster.kill(*server))?;
            servers.iter().try_for_each(|server| erase(round, *server))?;
            steps::hold_ms(round, 0..3_000);
            servers.iter().try_for_each(|server| steps::start(round, *server))
        })
    }
}

fn erase(round: &Round<'_>, server: Process) -> Result<(), ClusterError> {
    let data = round.cluster.process_dir(server).join("data");
    // The directory may be a link to the server's own file system, which the other nemeses need to stay valid.
    let erased = fs::canonicalize(&data).and_then(|dir| {
        fs::remove_dir_all(&dir)?;
        if data.is_symlink() { fs::create_dir(dir) } else { Ok(()) }
    });
    erased.map_err(failed(format!("delete {}", data.display())))
}
