//! The MDMs from before a restore, which the restored cluster stops whenever they appear (safety rule S39).

use crate::{
    command::LOSSES_VERSION,
    state::{
        RestoredState, State,
        model::{Kind, Position},
        rows::config::{ConfigKey, ConfigRow},
    },
};

/// The leader calls each address every second. This covers the members of two full groups.
const MAX_FORMER_MDMS: usize = 22;

impl State {
    /// Returns the API addresses at which a former MDM is to be stopped.
    ///
    /// There are none until a server from before the restore has joined. A backup that is restored as a trial has no
    /// such server, and must not stop the real cluster.
    pub fn former_mdms_to_stop(&self) -> &[String] {
        let restores = |id: u32| id / Self::RESTORE_SKIP_SHORT;
        let now = restores(self.counters().sds.get());
        match self.sds.values().any(|sds| !sds.awaited && restores(sds.id.get()) < now) {
            true => self.former_mdms(),
            false => &[],
        }
    }

    fn former_mdms(&self) -> &[String] {
        match self.config.get(ConfigKey::FormerMdms) {
            Some(ConfigRow::FormerMdms(addresses)) => addresses,
            _ => &[],
        }
    }

    pub(super) fn registered_mdm_addresses(&self) -> Vec<String> {
        let mdms = self.control_daemons.values().filter(|daemon| daemon.component.kind == Kind::Mdm);
        mdms.map(|daemon| daemon.registration.addresses.api.clone()).collect()
    }
}

impl RestoredState {
    /// Records these API addresses, and those of the MDMs that the restored state knew, as former MDMs.
    #[must_use]
    pub fn with_former_mdms(mut self, known: impl IntoIterator<Item = String>) -> Self {
        let mut addresses = Vec::new();
        for address in known.into_iter().chain(self.registered_mdms.clone()).chain(self.state.former_mdms().to_vec()) {
            if addresses.len() < MAX_FORMER_MDMS && !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        let position = self.state.position();
        let command_version_used = position.command_version_used.max(LOSSES_VERSION);
        self.state.config.put(ConfigRow::Position(Position { command_version_used, ..position }));
        self.state.config.put(ConfigRow::FormerMdms(addresses));
        self
    }
}
