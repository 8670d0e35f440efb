//! Device registration: which devices are open, in which incarnation, and the effect on their placement groups (PGs).

use std::collections::BTreeSet;

use pflex_proto::ids::{ByteCount, DeviceId, DeviceUuid, DomainId, Incarnation, PoolId, SdsId};

use crate::{
    command::{ErrorCode, proto},
    state::{
        apply::{
            CommandRejection, Context, Effect,
            audit::AuditEvent,
            done,
            pg::{Restart, Restarts, split},
            snapshot::barrier,
            validate::{self, invalid},
        },
        erasure::bugs::Bug,
        feature,
        limits::MAX_DEVICES,
        model::{Device, FailureHistory, Severity},
    },
};

/// A device from an SDS registration, validated against the state.
pub(crate) struct OpenedDevice {
    pub uuid: DeviceUuid,
    /// The device's id if the cluster already knows the device; `None` for a new one.
    known: Option<DeviceId>,
    incarnation: Incarnation,
    capacity: ByteCount,
    path: String,
    /// The registering device is empty: it lost the data that it had before this restart (safety rule S13).
    pub empty: bool,
    /// The id from the superblock, for a device added after the backup that the cluster was restored from (safety rule
    /// S19).
    superblock_id: Option<DeviceId>,
    /// The pool that the registering device belongs to or will join.
    pool: Option<PoolId>,
}

impl OpenedDevice {
    /// Returns the registering device's id, or `None` if it is new to the cluster.
    pub(crate) const fn known(&self) -> Option<DeviceId> {
        self.known
    }

    pub(crate) const fn pool(&self) -> Option<PoolId> {
        self.pool
    }
}

impl feature::Topology {
    /// Validates one of the devices that a registering SDS has opened.
    pub(in crate::state::apply) fn opened_device(
        &self,
        sds: SdsId,
        domain: DomainId,
        same_process: bool,
        raw: &proto::OpenedDevice,
    ) -> Result<OpenedDevice, CommandRejection> {
        let object = format!("device {}", raw.path);
        let uuid = DeviceUuid::from_slice(&raw.uuid).map_err(|why| invalid(&object, why.to_string()))?;
        let incarnation = validate::incarnation(&object, raw.incarnation)?;
        if raw.capacity_bytes == 0 {
            return Err(invalid(object, "it is too small to hold data"));
        }
        let known = self.names.devices.get(&uuid).and_then(|id| self.devices.get(*id));
        match known {
            Some(device) => check_known(device, sds, incarnation, same_process, raw)?,
            None if raw.device_id != 0 && !self.recovery().is_device_newer_than_backup(DeviceId(raw.device_id)) => {
                let what = format!(
                    "its superblock says device {}, which this cluster does not know; if the MDMs lost their \
                         state, run `pflex cluster restore --from-servers`, otherwise remove the device from the \
                         configuration file",
                    raw.device_id
                );
                return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
            }
            None => {}
        }
        // Only a new device is looked up by pool name: the configuration file may name a pool that has been renamed
        // since.
        let pool = match known {
            Some(device) => device.pool,
            None => match self
                .recovery()
                .pool_being_recovered(PoolId(raw.sorted_pool_id))
                .filter(|pool| pool.domain == domain)
            {
                Some(pool) => Some(pool.id),
                None => self.pool_for_device(domain, &raw.pool)?,
            },
        };
        let is_store_pool = |pool: &PoolId| pool.get() == raw.sorted_pool_id;
        if let Some(pool) = pool.filter(is_store_pool).and_then(|pool| self.pools.get(pool)) {
            self.pgs().check_store_pg_count(&object, pool, raw.pg_count)?;
        }
        Ok(OpenedDevice {
            uuid,
            known: known.map(|device| device.id),
            incarnation,
            capacity: ByteCount(raw.capacity_bytes),
            path: validate::text(&object, "path", &raw.path)?,
            empty: raw.empty,
            superblock_id: Some(DeviceId(raw.device_id)).filter(|id| known.is_none() && *id != DeviceId(0)),
            pool,
        })
    }

    /// Returns the pool that a new device joins: the named one, else the first of its domain, else `None`.
    fn pool_for_device(&self, domain: DomainId, name: &str) -> Result<Option<PoolId>, CommandRejection> {
        if name.is_empty() {
            return Ok(self.pools.values().find(|pool| pool.domain == domain).map(|pool| pool.id));
        }
        let pool = self.named_pool(name)?;
        if pool.domain != domain {
            return Err(invalid(format!("pool {name}"), "it is in a different protection domain than the server"));
        }
        Ok(Some(pool.id))
    }

    pub(in crate::state::apply) fn check_device_limit(&self, opened: &[OpenedDevice]) -> Result<(), CommandRejection> {
        let new = opened.iter().filter(|device| device.known.is_none()).count();
        if self.devices.len() + new > MAX_DEVICES {
            Err(validate::limit("device", MAX_DEVICES, "devices"))
        } else {
            Ok(())
        }
    }

    /// Puts the opened devices of an SDS into service and takes its other devices out, reconfiguring all PGs in one
    /// step. Flapping devices, and all devices if `admit` is false, are recorded but stay out of service (safety rule
    /// S23).
    pub(in crate::state::apply) fn open_devices(
        &mut self,
        context: Context,
        sds: SdsId,
        admit: bool,
        opened: &[OpenedDevice],
    ) -> Vec<DeviceId> {
        // Decide from the state before any change: which device has the last replica must not depend on the order
        // below.
        let in_service = |id| self.devices.get(id).is_some_and(|device| device.alive);
        let must_wait =
            |id| !admit || (!in_service(id) && self.health().device_readmission_time(id, context.log_time).is_some());
        let awaiting_readmission: BTreeSet<DeviceId> =
            opened.iter().filter_map(|device| device.known).filter(|id| must_wait(*id)).collect();
        let mut touched: BTreeSet<DeviceId> = self.devices_of(sds).map(|device| device.id).collect();
        for device in &touched {
            self.update::<Device>(*device, |device| device.set_in_service(false, context.log_time));
        }
        let mut restarted = Restarts::new();
        let mut grown: BTreeSet<PoolId> = BTreeSet::new();
        let mut ids = Vec::with_capacity(opened.len());
        for device in opened {
            let id = match device.known {
                Some(id) => {
                    // The replicas of a reopened device stay in sync, and each PG's next epoch names the new
                    // incarnation (safety rule S2). If the device lost its data, the in-sync set keeps naming the old,
                    // dead incarnation.
                    let never_used = self
                        .devices
                        .get(id)
                        .and_then(|known| known.pool)
                        .and_then(|pool| self.pools.get(pool))
                        .is_some_and(|pool| !pool.used);
                    let before = self.devices.get(id).map_or(device.incarnation, |known| known.incarnation);
                    if !device.empty || never_used {
                        let now = device.incarnation;
                        let lost_unflushed = device.incarnation > before;
                        restarted.insert(id, Restart { before, now, lost_unflushed });
                    }
                    let refusal = self.devices.get(id).and_then(|known| known.refused.as_ref());
                    let is_rolled_back = refusal.is_some_and(|refused| refused.use_older_files);
                    let is_emptied = device.empty && device.incarnation > before;
                    if is_rolled_back || (is_emptied && !Bug::EmptyHolderStaysComplete.is_planted()) {
                        self.erasure_mut().mark_incomplete(id);
                    }
                    self.update::<Device>(id, |known| {
                        known.incarnation = device.incarnation;
                        if device.empty {
                            known.journal_groups = 0;
                        }
                        known.out_of_space = known.out_of_space.filter(|_| known.capacity == device.capacity);
                        known.capacity = device.capacity;
                        known.path.clone_from(&device.path);
                        if known.refused.take().is_some_and(|refused| refused.use_older_files) {
                            // The device's journal continues from an earlier position, so forget the recorded one,
                            // which would now look like a rollback (safety rule S26).
                            known.journal_groups = 0;
                        }
                        known.set_in_service(!awaiting_readmission.contains(&id), context.log_time);
                    });
                    id
                }
                None => {
                    let id = self.add_device(context, sds, admit, device);
                    grown.extend(device.pool);
                    id
                }
            };
            touched.insert(id);
            ids.push(id);
        }
        self.pgs_mut().reconfigure_for_liveness(&touched, &restarted);
        // No planner moves the replicas of a pool without data.
        let pools = opened.iter().filter_map(|device| self.pools.get(device.pool?)).filter(|pool| !pool.used);
        grown.extend(pools.map(|pool| pool.id).filter(|pool| self.rebuild().colocated_in(*pool).next().is_some()));
        for pool in grown {
            self.rebuild_mut().resume_auto_rebalance(pool);
            self.pgs_mut().place_pool(pool);
        }
        ids
    }

    fn add_device(&mut self, context: Context, sds: SdsId, alive: bool, device: &OpenedDevice) -> DeviceId {
        let id = device.superblock_id.unwrap_or_else(|| {
            self.allocate_id(|counters| {
                counters.device = counters.device.next();
                counters.device
            })
        });
        // A device added to a server in or preparing for protected maintenance is empty and receives no replicas yet.
        let protected_since = self.sds.get(sds).and_then(|sds| sds.protected);
        self.put(Device {
            id,
            uuid: device.uuid,
            sds,
            pool: device.pool,
            incarnation: device.incarnation,
            capacity: device.capacity,
            path: device.path.clone(),
            alive,
            failures: FailureHistory::default(),
            awaited: false,
            reported_by: None,
            down_since: (!alive).then_some(context.log_time),
            slow: None,
            faults: None,
            draining: protected_since,
            drain_is_temporary: protected_since.is_some(),
            needs_refill: false,
            may_have_strays: false,
            journal_groups: 0,
            out_of_space: None,
            refused: None,
        });
        id
    }

    /// Records whether the MDM leader considers a disk slow.
    pub(in crate::state::apply) fn set_disk_slow(&mut self, verdict: &proto::JudgeDisk) -> Effect {
        let id = DeviceId(verdict.device_id);
        let object = format!("device {id}");
        validate::text(&object, "reason", &verdict.why)?;
        let slow = Some(verdict.why.clone()).filter(|why| !why.is_empty());
        if self.existing_device(id)?.slow != slow {
            self.update::<Device>(id, |device| device.slow = slow);
        }
        done(id.get())
    }

    pub(in crate::state::apply) fn disk_slow_event(verdict: &proto::JudgeDisk) -> AuditEvent {
        let object = format!("device {}", verdict.device_id);
        match verdict.why.as_str() {
            "" => AuditEvent::new(
                "device.well",
                object,
                "is no longer marked slow: it has been as fast as its peers, or idle, for a long time",
            ),
            why => AuditEvent::new("device.slow", object, format!("slow: {why}")).with_severity(Severity::Warning),
        }
    }

    /// Removes a device that no PG names any more.
    pub(in crate::state::apply) fn forget_device(&mut self, id: DeviceId) {
        self.remove::<Device>(id);
    }

    pub(in crate::state::apply) fn remove_device(&mut self, remove: &proto::RemoveDevice) -> Effect {
        let id = DeviceId(remove.device_id);
        let object = format!("device {id}");
        self.existing_device(id)?;
        self.check_not_recovering(&object)?;
        self.rebuild().check_not_drain_target(id)?;
        if !self.leave_pool(id) {
            return Err(self.still_holds_replicas(id));
        }
        self.remove::<Device>(id);
        done(id.get())
    }

    pub(in crate::state::apply) fn remove_device_event(remove: &proto::RemoveDevice) -> AuditEvent {
        AuditEvent::new("device.remove", format!("device {}", remove.device_id), "removed")
    }

    /// Assigns a device without replicas to a pool, where it receives replicas like any new device.
    pub(in crate::state::apply) fn assign_device(&mut self, assign: &proto::AssignDevice) -> Effect {
        let id = DeviceId(assign.device_id);
        let object = format!("device {id}");
        let device = self.existing_device(id)?;
        let before = device.pool;
        let domain = self.sds.get(device.sds).map(|sds| sds.domain);
        let pool = self.named_pool(&assign.pool)?;
        if Some(pool.domain) != domain {
            return Err(invalid(
                object,
                format!("pool {} is in a different protection domain than its server", pool.name),
            ));
        }
        let sds = self.sds.get(device.sds).and_then(|sds| Some((&sds.name, sds.registration.as_ref()?)));
        if let Some((sds, _)) = sds.filter(|(_, process)| pool.is_split() && process.lacks_split_support()) {
            return Err(split::lacks_split_support(format!("sds {sds}"), pool));
        }
        if let Some((sds, _)) =
            sds.filter(|(_, process)| self.snapshots().is_layered(pool.id) && process.lacks_layer_support())
        {
            return Err(barrier::lacks_layer_support(sds, pool));
        }
        let pool = pool.id;
        if before == Some(pool) {
            return if assign.if_not_exists {
                done(id.get())
            } else {
                Err(CommandRejection::new(
                    ErrorCode::AlreadyExists,
                    object,
                    format!("it is already in pool {}", assign.pool),
                ))
            };
        }
        self.rebuild().check_not_drain_target(id)?;
        if !self.leave_pool(id) {
            return Err(self.still_holds_replicas(id));
        }
        // A drain applied only to the old pool and ends here. Protected maintenance covers the whole server and
        // continues.
        self.update::<Device>(id, |device| {
            device.pool = Some(pool);
            device.draining = device.draining.filter(|_| device.drain_is_temporary);
            device.needs_refill = false;
        });
        self.rebuild_mut().resume_auto_rebalance(pool);
        self.pgs_mut().place_pool(pool);
        done(id.get())
    }

    pub(in crate::state::apply) fn assign_device_event(assign: &proto::AssignDevice) -> AuditEvent {
        let what = format!("assigned to pool {}", assign.pool);
        AuditEvent::new("device.assign", format!("device {}", assign.device_id), what)
    }

    /// Rejects the operation during the recovery from a backup, when it is not yet known which device has the newest
    /// replica (safety rule S19).
    pub(in crate::state::apply) fn check_not_recovering(&self, object: &str) -> Result<(), CommandRejection> {
        if self.is_recovering() {
            let what = "the cluster is recovering from a backup; try again after `pflex cluster end-recovery`";
            return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
        }
        Ok(())
    }

    /// Removes a device from its pool. Returns `false` and changes nothing if replicas would be lost. A pool that never
    /// held data is placed again without the device, if the other devices suffice.
    fn leave_pool(&mut self, id: DeviceId) -> bool {
        let holds = |state: &Self| state.pgs.values().any(|pg| pg.replicas.contains(&id));
        let Some(pool) = self.devices.get(id).and_then(|device| device.pool) else { return !holds(self) };
        self.update::<Device>(id, |device| device.pool = None);
        if holds(self) {
            self.pgs_mut().place_pool(pool);
        }
        if holds(self) {
            self.update::<Device>(id, |device| device.pool = Some(pool));
            return false;
        }
        true
    }

    /// Returns the error for a device that cannot be removed because it holds replicas.
    fn still_holds_replicas(&self, id: DeviceId) -> CommandRejection {
        let mut groups = self.pgs.values().filter(|pg| pg.replicas.contains(&id));
        let first = groups.next().map_or_else(String::new, |pg| pg.id.to_string());
        let pool = self.devices.get(id).and_then(|device| self.pools.get(device.pool?));
        let pool = pool.map_or_else(String::new, |pool| pool.name.clone());
        let what = match groups.count() {
            0 => format!("it holds a replica of placement group {first} of pool {pool}"),
            more => format!("it holds replicas of placement group {first} of pool {pool} and {more} more"),
        };
        let what = format!(
            "{what}; move them away with `pflex device drain {id}` (those on a device that is down are rebuilt \
                 elsewhere after rebuild.delay_ms)"
        );
        CommandRejection::new(ErrorCode::InUse, format!("device {id}"), what)
    }
}

/// Rejects a known device that is on another SDS, has an older incarnation, or shares an incarnation between processes.
fn check_known(
    device: &Device,
    sds: SdsId,
    incarnation: Incarnation,
    same_process: bool,
    raw: &proto::OpenedDevice,
) -> Result<(), CommandRejection> {
    let object = format!("device {} ({})", device.id, raw.path);
    if device.sds != sds {
        let what = format!("it belongs to server {}; remove it there first", device.sds);
        return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
    }
    if raw.device_id != 0 && raw.device_id != device.id.get() {
        let what =
            format!("its superblock says device {}, but this cluster knows it as device {}", raw.device_id, device.id);
        return Err(CommandRejection::new(ErrorCode::Precondition, object, what));
    }
    // Each open of a device raises its incarnation (safety rule S2). So another process has opened the device since, or
    // this process did not raise the incarnation that it found.
    if incarnation < device.incarnation || (incarnation == device.incarnation && !same_process) {
        let what = format!(
            "incarnation {incarnation} is not newer than the registered incarnation {} (each open of the \
                 device raises it)",
            device.incarnation
        );
        return Err(CommandRejection::new(ErrorCode::Stale, object, what));
    }
    Ok(())
}
