//! Brings a deleted volume back under its name, from one of its snapshots.
//!
//! The volume is a clone with a new id, because servers and clients have been told that the old id is gone for good.
//! All snapshots of the old id become snapshots of the new one.

use pflex_proto::ids::VolumeId;

use crate::{
    command::{ErrorCode, proto},
    state::{
        apply::{CommandRejection, Context, Effect, audit::AuditEvent, done, validate},
        feature,
        model::Volume,
    },
};

impl feature::Snapshots {
    pub(in crate::state::apply) fn undelete_volume(
        &mut self,
        context: Context,
        undelete: &proto::UndeleteVolume,
    ) -> Effect {
        let snapshot = self.named_snapshot(&undelete.snapshot)?.clone();
        let refuse =
            |what: &str| CommandRejection::new(ErrorCode::Precondition, format!("snapshot {}", snapshot.name), what);
        if snapshot.snapshot_of.is_some_and(|volume| self.volumes.contains(volume)) {
            return Err(refuse("its volume exists; `pflex snapshot restore` replaces the volume's content"));
        }
        if !snapshot.frozen {
            return Err(refuse("it is writable; choose a read-only snapshot, or make a clone of this one"));
        }
        let Some((name, _)) = snapshot.name.split_once('@').filter(|(_, rest)| !rest.contains('@')) else {
            return Err(refuse("it is not called VOLUME@NAME; make a clone of it instead"));
        };
        if self.volume_by_name(name).is_some() {
            return Err(validate::exists("volume", name));
        }
        self.volumes().check_not_moving(&snapshot)?;
        self.topology().check_not_recovering(&format!("volume {name}"))?;
        self.recovery().check_not_dormant(snapshot.pool)?;
        let id = self.add_clone(context, &snapshot, name.to_owned())?;
        let siblings: Vec<VolumeId> = self
            .snapshots_after(VolumeId(0), snapshot.snapshot_of, None)
            .filter(|other| other.snapshot_of == snapshot.snapshot_of)
            .map(|other| other.id)
            .collect();
        for sibling in siblings {
            self.update::<Volume>(sibling, |sibling| sibling.snapshot_of = Some(id));
        }
        done(id.get())
    }

    pub(in crate::state::apply) fn undelete_volume_event(undelete: &proto::UndeleteVolume) -> AuditEvent {
        let name = undelete.snapshot.split('@').next().unwrap_or_default();
        let what = format!("restored from {} after it was deleted", undelete.snapshot);
        AuditEvent::new("volume.restore", format!("volume {name}"), what)
    }
}
