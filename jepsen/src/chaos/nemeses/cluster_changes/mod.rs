//! Nemeses that do what operators and their hosts do to a cluster: replace, restart, restore, and set clocks.

mod abandoned_half;
mod clock;
mod late_return;
mod membership;
mod recover;
mod restore;
mod rolling_restart;

use super::{NemesisKind, steps::Stateless};

pub(super) const KINDS: &[NemesisKind] = &[
    NemesisKind {
        name: "membership",
        description: "replaces, adds and removes MDMs, and sometimes kills the leader meanwhile",
        needs_hosts: false,
        unavailable: || None,
        create: |_| Ok(Box::new(Stateless(membership::round))),
    },
    NemesisKind {
        name: "clock",
        description: "makes the wall clocks of the leader and another daemon jump, and return",
        needs_hosts: false,
        unavailable: || clock::library().err().map(|error| error.to_string()),
        create: clock::create,
    },
    NemesisKind {
        name: "rolling-restart",
        description: "restarts every daemon in turn with SIGTERM, as an upgrade does",
        needs_hosts: false,
        unavailable: || None,
        create: |_| Ok(Box::new(Stateless(rolling_restart::round))),
    },
    NemesisKind {
        name: "late-return",
        description: "keeps a server down until its replicas were rebuilt on the others",
        needs_hosts: false,
        unavailable: || None,
        create: |_| Ok(Box::new(Stateless(late_return::round))),
    },
    NemesisKind {
        name: "restore",
        description: "destroys all MDMs, and restores them from a backup",
        needs_hosts: false,
        unavailable: || None,
        create: |cluster| {
            cluster.restart_servers_directly()?;
            Ok(Box::new(Stateless(restore::round)))
        },
    },
    NemesisKind {
        name: "recover",
        description: "recovers from one MDM, and starts the others again",
        needs_hosts: false,
        unavailable: || None,
        create: |cluster| {
            cluster.restart_servers_directly()?;
            Ok(Box::new(Stateless(recover::round)))
        },
    },
    NemesisKind {
        name: "recover-split",
        description: "recovers from one MDM while the others run on, cut off with a server and a client",
        needs_hosts: true,
        unavailable: super::hosts_unavailable,
        create: |_| Ok(Box::new(Stateless(abandoned_half::round))),
    },
];
