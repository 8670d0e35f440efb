//! Moves a device to another server (safety rule S37).
//!
//! The device changes hands while it is out of service, before its new server has opened it. From then on it is that
//! server's device, and returns like one that was restarted. So no crash leaves a move half done.

use pflex_proto::ids::{DeviceId, DeviceUuid, Member, PgId, SdsId};

use crate::{
    command::{ErrorCode, proto},
    state::{
        apply::{CommandRejection, Context, Effect, audit::AuditEvent, done, validate},
        feature,
        model::{Device, FailureHistory, Pg},
    },
};

impl feature::Topology {
    /// Returns the device that a server asks for, if nothing in the state forbids the move. Whether its present server
    /// has given it up is for the leader to check.
    ///
    /// # Errors
    /// Why the device stays where it is, and the remedy.
    pub fn adoptable_device(&self, adopt: &proto::AdoptDevice) -> Result<&Device, proto::Error> {
        self.check_adoption(adopt).map_err(CommandRejection::into_error)
    }

    pub(in crate::state::apply) fn adopt_device(&mut self, context: Context, adopt: &proto::AdoptDevice) -> Effect {
        let device = self.check_adoption(adopt)?;
        let id = device.id;
        let sds = SdsId(adopt.sds_id);
        if device.sds == sds {
            return done(id.get());
        }
        if device.sds != SdsId(adopt.from_sds_id) {
            return Err(CommandRejection::new(ErrorCode::Precondition, format!("device {id}"), "it has just moved"));
        }
        let path = validate::text(&format!("device {id}"), "path", &adopt.path)?;
        self.record_unflushed_writes_lost(id);
        self.update::<Device>(id, |device| {
            device.sds = sds;
            device.path = path;
            device.refused = None;
            device.reported_by = None;
            device.failures = FailureHistory::default();
            // The device is about to return, so its replicas are not rebuilt elsewhere for another delay.
            device.down_since = Some(context.log_time);
            // A protected maintenance stays with the former server.
            if std::mem::take(&mut device.drain_is_temporary) {
                device.draining = None;
                device.needs_refill = true;
            }
        });
        self.move_members(id, sds);
        done(id.get())
    }

    pub(in crate::state::apply) fn adopt_device_event(&self, adopt: &proto::AdoptDevice) -> Option<AuditEvent> {
        let (id, ..) = self.devices.changes().next()?;
        let from = SdsId(adopt.from_sds_id);
        let to = SdsId(adopt.sds_id);
        let what = format!(
            "moved from {} to {}, as {}",
            self.audit().server_phrase(from),
            self.audit().server_phrase(to),
            adopt.path
        );
        Some(AuditEvent::new("device.move", format!("device {id}"), what).by(self.audit().sds_label(to)))
    }

    fn check_adoption(&self, adopt: &proto::AdoptDevice) -> Result<&Device, CommandRejection> {
        let sds = SdsId(adopt.sds_id);
        self.pgs().registered_process(sds, &adopt.process_id)?;
        let known = DeviceUuid::from_slice(&adopt.uuid).ok().and_then(|uuid| self.names.devices.get(&uuid));
        let Some(device) = known.and_then(|id| self.devices.get(*id)) else {
            let what = "this cluster does not know it; if it was removed, wipe it to use it again; after a restore of \
                 the MDMs, start the other servers first";
            return Err(CommandRejection::new(ErrorCode::NotFound, format!("device {}", adopt.path), what));
        };
        let owner = self.audit().server_phrase(device.sds);
        let domain = |sds| self.sds.get(sds).map(|sds| sds.domain);
        let what = if device.sds == sds {
            return Ok(device);
        } else if adopt.incarnation < device.incarnation.get() {
            format!(
                "this is an outdated copy of a device of {owner}, which has been opened since; remove it from the \
                 configuration"
            )
        } else if device.alive {
            format!(
                "it is in service on {owner}; if this is a clone, remove it from the configuration, otherwise restart \
                 that server without the disk"
            )
        } else if domain(device.sds) != domain(sds) {
            format!("it belongs to {owner} in another protection domain; attach it to a server of that domain")
        } else if self.sds.get(sds).is_some_and(|sds| sds.maintenance.is_some() || sds.protected.is_some()) {
            format!("it belongs to {owner}, and moves when this server has left maintenance")
        } else {
            return Ok(device);
        };
        Err(CommandRejection::new(ErrorCode::Precondition, format!("device {}", device.id), what))
    }

    /// Names the new server in each PG in which the device has all acknowledged writes. It keeps that standing.
    fn move_members(&mut self, device: DeviceId, sds: SdsId) {
        let follow = |member: &mut Member| member.sds = if member.device == device { sds } else { member.sds };
        let pgs: Vec<PgId> = self.pgs.values().filter(|pg| pg.is_complete_on(device)).map(|pg| pg.id).collect();
        for id in pgs {
            self.update::<Pg>(id, |pg| {
                if pg.config.member(device).is_some() {
                    pg.config.epoch = pg.config.epoch.next();
                }
                pg.config.in_sync.iter_mut().chain(&mut pg.fallbacks).for_each(follow);
            });
        }
    }
}
