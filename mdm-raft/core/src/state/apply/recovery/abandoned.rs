//! Servers and clients that return after the recovery with a history of their own (safety rule S39).
//!
//! **Invariant:** writes that were acknowledged under former MDMs never become part of a pool that has served since
//! the restore, unless an operator promotes their replica.

use pflex_proto::ids::{DeviceId, Member, PgId, SdcId};

use crate::{
    command::proto,
    state::{
        apply::Context,
        feature,
        model::{Access, KnownConfig, LossCause},
    },
};

impl feature::Recovery {
    /// Records the writes that a late device's report shows to be lost, and returns the configurations that count.
    pub(super) fn screen_late_report(
        &mut self,
        report: &proto::ReportGroups,
        device: DeviceId,
        groups: Vec<(PgId, KnownConfig)>,
    ) -> Vec<(PgId, KnownConfig)> {
        // A pool that has not served since the restore continues the device's history, whichever MDMs it was under.
        let pool = self.devices.get(device).and_then(|device| device.pool);
        let Some(pool) = pool.filter(|pool| !self.is_recovering() && !self.is_dormant(*pool)) else { return groups };
        let is_away = |member: &Member| self.devices.get(member.device).is_none_or(|device| device.awaited);
        let has_own_writes = |(pg, known): &(PgId, KnownConfig)| {
            let is_discarded = self.pgs.get(*pg).is_some_and(|pg| report.followed_former_mdms || !self.is_unserved(pg));
            is_discarded && known.has_in_sync(device) && known.in_sync.iter().all(is_away)
        };
        let cause = if report.followed_former_mdms { LossCause::AbandonedServer } else { LossCause::LateServer };
        if groups.iter().any(has_own_writes) {
            self.health_mut().record_pool_loss(cause, &report.sds, pool);
        } else {
            let volumes = self.reported_too_late(report);
            self.health_mut().record_loss(cause, &report.sds, &volumes);
        }
        // Without a report a replica counts as stale, even if it is the last one of its PG.
        if report.followed_former_mdms { Vec::new() } else { groups }
    }

    /// Withdraws the approval of a client that went on with former MDMs. Its applications would otherwise build on
    /// writes that the volumes lack.
    pub(in crate::state::apply) fn fence_abandoned_client(&mut self, context: Context, id: SdcId) {
        let writable = self.mappings_to(id).filter(|it| it.access == Access::ReadWrite);
        let volumes = writable.filter_map(|it| self.volumes.get(it.volume)).filter(|it| !it.is_internal());
        let volumes: Vec<_> = volumes.map(|it| it.name.clone()).collect();
        // During the recovery, the client's servers can still bring those writes in.
        let client = self.sdcs.get(id).filter(|_| !self.is_recovering() && !volumes.is_empty());
        let Some(name) = client.map(|sdc| sdc.name.clone()) else { return };
        self.health_mut().record_loss(LossCause::AbandonedClient, &name, &volumes);
        self.volumes_mut()
            .approve_sdc(context, &proto::ApproveSdc { name, approved: false })
            .expect("the client exists");
    }
}
