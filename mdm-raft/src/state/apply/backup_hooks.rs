//! Placeholders until the backup state exists.

use super::internal_volumes::InternalUse;
use crate::state::{State, model::Volume};

impl State {
    pub(super) fn backup_volume_use(&self, _volume: &Volume, _suffix: &str) -> InternalUse {
        InternalUse::Unused
    }

    pub(super) fn has_changed_backups(&self) -> bool {
        false
    }
}
