//! Devices that their SDS refuses to use because they lack acknowledged writes: their part of the data directory is
//! missing or belongs to another device, or their files are from an earlier incarnation.
//!
//! Such a device may hold the last replica of a placement group (PG), which its SDS cannot know. So the SDS asks the
//! MDM for permission to reinitialise it. Permission is granted once every PG on the device is served by another
//! replica and no longer needs this one (`Topology::pgs_depending_on`). The check runs within one command. If two
//! servers lose the same data at once, at most one gets permission, because a PG with both replicas out of service has
//! no primary. A holder of shards also needs k others that are complete and in service (E12). An operator can override
//! the check.

use pflex_base::name::ABSENT_SUFFIX;
use pflex_proto::ids::{DeviceId, DeviceUuid, PgId, SdsId};

use crate::{
    command::{Answer, ErrorCode, proto},
    state::{
        apply::{
            CommandRejection, Effect,
            audit::{AuditEvent, object_names::counted},
            done,
            pg::{Restart, Restarts},
            validate,
        },
        feature,
        model::{Device, DeviceRefusal, LossCause, Severity},
    },
};

/// Maximum number of PGs listed in the message about a refused device.
const MAX_LISTED_PGS: usize = 8;

impl feature::Topology {
    /// Returns a sentence suffix that says what will happen to a device that its server refuses to use.
    pub fn describe_refused_device(&self, device: &Device) -> String {
        if device.check_resettable().is_err() {
            return String::new();
        }
        let answer = self.answer_for_refused_device(device, true);
        if answer.empty {
            return "; no placement group needs its data, so it will be reinitialized empty within two minutes"
                .to_owned();
        }
        format!(
            "; it is left untouched because {1}; restore the missing files, or discard its data with `pflex \
                 device reset {0}` (--as-it-is keeps its older data)",
            device.id, answer.why_not
        )
    }

    pub(in crate::state::apply) fn refuse_device(&mut self, refuse: &proto::RefuseDevice) -> Effect {
        let sds = SdsId(refuse.sds_id);
        self.pgs().registered_process(sds, &refuse.process_id)?;
        let object = format!("device {}", refuse.path);
        validate::text(&object, "reason", &refuse.why)?;
        let device = self.device_refused_by(sds, &refuse.uuid, &refuse.path).ok_or_else(|| {
            let what = format!("server {sds} has no such device; check that the path names the right disk");
            CommandRejection::new(ErrorCode::NotFound, &object, what)
        })?;
        if device.alive {
            return Err(CommandRejection::new(
                ErrorCode::Precondition,
                object,
                "it is in service, so its server's report of missing data is rejected",
            ));
        }
        let id = device.id;
        if refuse.closed {
            self.record_unflushed_writes_lost(id);
        }
        let Some(device) = self.devices.get(id) else { return done(id.get()) };
        let answer = self.answer_for_refused_device(device, refuse.asks);
        let before = device.refused.clone();
        let now = DeviceRefusal {
            why: refuse.why.clone(),
            incomplete: refuse.incomplete,
            discard_approved: before.as_ref().is_some_and(|refused| refused.discard_approved),
            use_older_files: answer.as_it_is,
            reinit_allowed: answer.empty || before.as_ref().is_some_and(|refused| refused.reinit_allowed),
        };
        if before.as_ref() != Some(&now) {
            self.update::<Device>(id, |device| device.refused = Some(now));
        }
        if answer.empty {
            self.erasure_mut().mark_incomplete(id);
        }
        Ok(Answer::DeviceRefused(answer))
    }

    /// Records that a device was closed and lost its unflushed writes, which other replicas of a writeback pool may be
    /// waiting for (safety rule S14).
    pub(super) fn record_unflushed_writes_lost(&mut self, id: DeviceId) {
        let Some(incarnation) = self.devices.get(id).map(|device| device.incarnation) else { return };
        let ended = Restarts::from([(id, Restart { before: incarnation, now: incarnation, lost_unflushed: true })]);
        self.pgs_mut().reconfigure_for_liveness(&[id].into(), &ended);
    }

    /// Builds the audit event for a device that its server refuses to use, or that is being reinitialised.
    pub(in crate::state::apply) fn refuse_device_event(&self) -> Option<AuditEvent> {
        let (id, before, now) = self.devices.changes().next()?;
        let refused = now?.refused.as_ref()?;
        let was = before.and_then(|device| device.refused.as_ref());
        let is_reinit_newly_allowed = refused.reinit_allowed && !was.is_some_and(|refused| refused.reinit_allowed);
        Some(match is_reinit_newly_allowed {
            true if refused.discard_approved => AuditEvent::new(
                "device.emptied",
                self.audit().device_label(id),
                format!("is reinitialized empty at an operator's request: {}", refused.why),
            ),
            true => AuditEvent::new(
                "device.emptied",
                self.audit().device_label(id),
                format!(
                    "is reinitialized empty, because other replicas serve all its placement groups: {}",
                    refused.why
                ),
            ),
            false => AuditEvent::new(
                "device.refused",
                self.audit().device_label(id),
                format!("is refused by its server: {}", refused.why),
            ),
        })
        .map(|audit_event| audit_event.with_severity(Severity::Warning))
    }

    /// Returns the MDM's reply to an SDS that refuses to use one of its devices. `asks` means that its SDS requests
    /// permission to reinitialise it.
    pub fn answer_for_refused_device(&self, device: &Device, asks: bool) -> proto::DeviceRefused {
        let device_id = device.id.get();
        let discard_approved = device.refused.as_ref().is_some_and(|refused| refused.discard_approved);
        let as_it_is = device.refused.as_ref().is_some_and(|refused| refused.use_older_files);
        if as_it_is {
            return proto::DeviceRefused { device_id, as_it_is, ..Default::default() };
        }
        // An operator's decision to discard the device's data overrides the checks.
        let why_not = if !asks || discard_approved {
            String::new()
        } else if self.is_recovering() {
            "the cluster is recovering from a backup".to_owned()
        } else {
            let lack = match self.is_in_coded_pool(device.id) {
                true => "too few other replicas or complete holders serve",
                false => "no other replica serves",
            };
            describe_dependent_pgs(lack, &self.pgs_depending_on(device.id)).unwrap_or_default()
        };
        proto::DeviceRefused { device_id, empty: discard_approved || (asks && why_not.is_empty()), why_not, as_it_is }
    }

    /// Finds a device of an SDS by UUID, or by path if the UUID is unreadable.
    pub fn device_refused_by(&self, sds: SdsId, uuid: &[u8], path: &str) -> Option<&Device> {
        let uuid = DeviceUuid::from_slice(uuid).ok();
        // An MDM of 0.6.0 takes the first device that has ever had the path.
        let is_at_path = |device: &Device| match self.has_content_checks() {
            true => self.listed_path(device) == path,
            false => device.path == path,
        };
        let is_match = |device: &&Device| uuid.map_or_else(|| is_at_path(device), |uuid| device.uuid == uuid);
        self.devices_of(sds).find(is_match)
    }

    /// Returns the device that has been in service at the path of `device` since that went down.
    pub fn heir_of_path(&self, device: &Device) -> Option<&Device> {
        let since = device.down_since?;
        let is_later = |other: &&Device| other.down_since.is_none_or(|down| down > since);
        self.devices_of(device.sds).filter(|other| other.path == device.path).find(is_later)
    }

    /// Returns a device's path, or the name that its server gives it once another disk has that path.
    pub fn listed_path(&self, device: &Device) -> String {
        let suffix = if self.heir_of_path(device).is_some() { ABSENT_SUFFIX } else { "" };
        format!("{}{suffix}", device.path)
    }

    /// Says where the disk of a device that is down was. Any disk may have that path by now.
    pub fn describe_last_path(&self, device: &Device) -> String {
        match self.heir_of_path(device) {
            Some(heir) => format!("its former path {} belongs to device {} now", device.path, heir.id),
            None => format!("last seen at {}", device.path),
        }
    }

    /// Returns the PGs that need the replica on an out-of-service device: they have no primary, or the replica can
    /// still become their primary (safety rule S11). Or they need its shards (E12).
    pub fn pgs_depending_on(&self, id: DeviceId) -> Vec<PgId> {
        let holds_data = |pg: PgId| self.pools.get(pg.pool).is_some_and(|pool| pool.used);
        let here = self.pgs.values().filter(|pg| pg.replicas.contains(&id) || pg.is_complete_on(id));
        let needed = here
            .filter(|pg| pg.config.primary.is_none() || pg.is_complete_on(id) || self.erasure().needs_holder(pg, id));
        needed.map(|pg| pg.id).filter(|pg| holds_data(*pg)).collect()
    }

    /// Records an operator's decision to discard a refused device's data even if PGs need it, or with `as_it_is` to use
    /// its older files.
    pub(in crate::state::apply) fn reset_device(&mut self, reset: &proto::ResetDevice) -> Effect {
        let id = DeviceId(reset.device_id);
        let object = format!("device {id}");
        let device = self.existing_device(id)?;
        device.check_resettable().map_err(|what| CommandRejection::new(ErrorCode::Precondition, object, what))?;
        // Discarded data is no silent loss: it stays unavailable until a forced promotion.
        if let Some(pool) = self.pgs_depending_on(id).first().filter(|_| reset.as_it_is).map(|pg| pg.pool) {
            self.health_mut().record_pool_loss(LossCause::OlderFiles, &id.to_string(), pool);
        }
        self.update::<Device>(id, |device| {
            if let Some(refused) = &mut device.refused {
                refused.discard_approved = !reset.as_it_is;
                refused.use_older_files = reset.as_it_is;
            }
        });
        done(id.get())
    }

    pub(in crate::state::apply) fn reset_device_event(&self, reset: &proto::ResetDevice) -> AuditEvent {
        if !reset.as_it_is {
            return self.device_discarded_event(DeviceId(reset.device_id));
        }
        let what = "its older files are used as they are: later acknowledged writes are lost unless another replica \
                 has them";
        AuditEvent::new("device.reset", self.audit().device_label(DeviceId(reset.device_id)), what)
            .with_severity(Severity::Critical)
    }

    fn device_discarded_event(&self, id: DeviceId) -> AuditEvent {
        let needed = self.pgs_depending_on(id).len();
        let (lost, severity) = match needed {
            0 => ("no placement group needs it".to_owned(), Severity::Warning),
            needed if self.is_in_coded_pool(id) => {
                (format!("{} needed its replica or its shards", counted(needed, "placement group")), Severity::Critical)
            }
            needed => {
                (format!("{} had no other usable replica", counted(needed, "placement group")), Severity::Critical)
            }
        };
        let what = format!("its data was discarded, and it is reinitialized empty: {lost}");
        AuditEvent::new("device.reset", self.audit().device_label(id), what).with_severity(severity)
    }

    fn is_in_coded_pool(&self, id: DeviceId) -> bool {
        self.devices.get(id).and_then(|device| self.pools.get(device.pool?)).is_some_and(|pool| pool.erasure.is_some())
    }
}

fn describe_dependent_pgs(lack: &str, needed: &[PgId]) -> Option<String> {
    let named = needed.iter().take(MAX_LISTED_PGS).map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let more = match needed.len().saturating_sub(MAX_LISTED_PGS) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    (!needed.is_empty()).then(|| format!("{lack} placement groups {named}{more}"))
}
