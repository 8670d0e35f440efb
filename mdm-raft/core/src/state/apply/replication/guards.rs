//! What replication forbids in the commands for volumes.

use super::refusal;
use crate::{
    command::ErrorCode,
    state::{apply::CommandRejection, feature, model::Volume},
};

impl feature::Replications {
    pub(in crate::state::apply) fn check_not_standby(&self, volume: &Volume) -> Result<(), CommandRejection> {
        let Some(replication) = volume.is_standby().then(|| self.replication_of(volume.id)).flatten() else {
            return Ok(());
        };
        let what = format!(
            "it is a read-only standby of replication {}; map it read-only, clone it, or make this side the primary",
            replication.name
        );
        Err(refusal("volume", &volume.name, what))
    }

    /// A change would be lost during a restore in place, and after the final recovery point of a switchover.
    pub(in crate::state::apply) fn check_can_change(&self, volume: &Volume) -> Result<(), CommandRejection> {
        self.backups().check_not_being_restored(volume)?;
        let Some(replication) = self.replication_of(volume.id).filter(|it| it.switching_over) else { return Ok(()) };
        let name = &replication.name;
        let what = format!(
            "replication {name} is switching over; wait, or cancel that with `pflex replication failover {name}`"
        );
        Err(refusal("volume", &volume.name, what))
    }

    pub(in crate::state::apply) fn check_not_replicated(&self, volume: &Volume) -> Result<(), CommandRejection> {
        let Some(replication) = self.replication_of(volume.id) else { return Ok(()) };
        let what =
            format!("it belongs to replication {}; remove it from there, or delete the replication", replication.name);
        Err(CommandRejection::new(ErrorCode::InUse, format!("volume {}", volume.name), what))
    }
}
