//! Pending revocations: access that a client has lost, but that a server may still grant (safety rule S20).

use std::collections::BTreeSet;

use pflex_proto::{
    ids::{SdcId, SdsId, VolumeId},
    pb::EntityKind,
};

use crate::{
    command::proto,
    state::{
        apply::{Context, Effect, done},
        feature,
        limits::REVOKED_WITHIN_MS,
        model::{Access, Entity, Mapping, Properties, Revocation},
    },
};

impl feature::Volumes {
    /// Returns a volume's pending revocations.
    pub fn revocations_of(&self, volume: VolumeId) -> &[Revocation] {
        self.properties_of(entity(volume)).map_or(&[], |row| &row.revocations)
    }

    /// Returns the revocation that must end before `sdc` gets `access`: another client's late write could overwrite its
    /// data, or change what it has read.
    pub fn former_writer(&self, volume: VolumeId, sdc: SdcId, access: Access) -> Option<&Revocation> {
        let is_new =
            self.mapping(volume, sdc).is_none_or(|it| it.access == Access::ReadOnly && access == Access::ReadWrite);
        self.revocations_of(volume).iter().find(|it| is_new && it.could_write && it.sdc_id != sdc.get())
    }

    /// Returns the servers that a revocation need not wait for: those that are down, and neither in sync nor a fallback
    /// in any PG. All pools count, because a volume may be moving between them.
    ///
    /// Such a server may still accept a revoked token, but cannot change a volume:
    /// - A write counts once the other in-sync replicas have it. They have left the server's epoch before the PG serves
    ///   anything in a newer one (S1), and the last fallback is dropped only after that (S11).
    /// - A write on the server's own disk has a version of the old epoch above its watermark, so the resync undoes it
    ///   (S10, S25). Only a forced promotion (S12), which accepts stale data, can bring it back.
    /// - The server becomes a primary again only through a newer map, which has the revocation.
    pub fn replaced_servers(&self) -> BTreeSet<SdsId> {
        // During a recovery the PGs are those of the backup, and any server may have a newer configuration (S19).
        let mut down: BTreeSet<_> =
            self.all_sds().filter(|sds| !sds.alive && !self.is_recovering()).map(|sds| sds.id).collect();
        for member in self.pgs.values().flat_map(|pg| pg.config.in_sync.iter().chain(&pg.fallbacks)) {
            down.remove(&member.sds);
            if down.is_empty() {
                break;
            }
        }
        down
    }

    pub(super) fn record_revocation(&mut self, context: Context, lost: &Mapping) {
        if !self.has_attributes() {
            return;
        }
        let of = entity(lost.volume);
        let sdc_id = lost.sdc.get();
        let mut row = self.properties_of(of).cloned().unwrap_or_else(|| Properties::none(of));
        let earlier = row.revocations.extract_if(.., |it| it.sdc_id == sdc_id).next();
        row.revocations.push(Revocation {
            sdc_id,
            could_write: lost.access == Access::ReadWrite || earlier.is_some_and(|it| it.could_write),
            revision: context.revision.get(),
            until_log_ms: context.log_time.get() + REVOKED_WITHIN_MS,
        });
        self.admin_mut().put_properties(row);
    }

    pub(in crate::state::apply) fn end_revocations(&mut self, end: &proto::EndRevocations) -> Effect {
        for &volume in &end.volume_ids {
            let Some(mut row) = self.properties_of(entity(VolumeId(volume))).cloned() else { continue };
            row.revocations.retain(|it| it.revision > end.confirmed_revision);
            self.admin_mut().put_properties(row);
        }
        done(0_u64)
    }
}

const fn entity(volume: VolumeId) -> Entity {
    Entity { kind: EntityKind::Volume, id: volume.get() }
}
