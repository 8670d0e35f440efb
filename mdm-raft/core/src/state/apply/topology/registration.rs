//! Registration: a process reports its addresses at startup, and an SDS also reports its open devices.

use pflex_base::host_addresses::MAX_ADDRESSES;

use super::device_registration::OpenedDevice;
use crate::{
    command::{Answer, ErrorCode, proto},
    state::{
        apply::{
            CommandRejection, Context, Effect,
            audit::{
                AuditEvent,
                object_names::{counted, kind_label},
            },
            pg::split,
            snapshot::barrier,
            validate::{self, not_found},
        },
        feature,
        limits::{MAX_CONTROL_DAEMONS, MAX_DEVICES_PER_SDS, MAX_REGISTRATIONS, MAX_REGISTRATIONS_KEPT},
        model::{Component, ControlDaemon, HistoryRow, Kind, NodeMetadata, Registration, Sdc, Sds, Status},
    },
};

impl feature::Topology {
    /// Registers a process. SDSs and SDCs must have been created first; MDMs and consoles are created here. Registering
    /// again is harmless, and a repeat by the same process is not counted.
    pub(in crate::state::apply) fn register(&mut self, context: Context, command: &proto::RegisterComponent) -> Effect {
        let kind = validate::kind(command.kind)?;
        let name = validate::name(&kind.to_string(), &command.name)?;
        let object = format!("{kind} {name}");
        if kind != Kind::Sds && !command.devices.is_empty() {
            return Err(validate::invalid(object, "only a server (SDS) can register devices"));
        }
        if command.registrations_seen > MAX_REGISTRATIONS || (kind != Kind::Sdc && command.registrations_seen > 0) {
            let what = format!(
                "its count of {} earlier registrations is invalid: it is too high, or the sender is not a client \
                 (SDC)",
                command.registrations_seen
            );
            return Err(validate::invalid(object, what));
        }
        if command.networks.len() > MAX_ADDRESSES {
            return Err(validate::limit(object, MAX_ADDRESSES, "addresses of one host"));
        }
        let host = command.host.clone().unwrap_or_default();
        let registration = Registration {
            process: validate::process(&object, &command.process_id)?,
            addresses: validate::addresses(&object, command.addresses.as_ref())?,
            version: validate::text(&object, "version", &command.version)?,
            at_wall_ms: context.wall_time_ms,
            count: command.registrations_seen + 1,
            host_name: validate::text(&object, "host name", &host.name)?,
            supports_pg_split: command.follows_doubling,
            supports_layers: command.follows_layers,
            networks: command
                .networks
                .iter()
                .map(|it| validate::text(&object, "address", it))
                .collect::<Result<_, _>>()?,
        };
        let machine = [&host.os, &host.kernel, &host.architecture];
        machine.into_iter().try_for_each(|text| validate::text(&object, "host", text).map(drop))?;
        match kind {
            Kind::Sds => self.register_sds(context, &name, registration, command),
            Kind::Sdc => self.register_sdc(context, &name, registration),
            Kind::Mdm | Kind::Mgmt => self.register_control_daemon(context, kind, name, registration),
        }
        .inspect(|answer| {
            if let Answer::Registered(registered) = answer {
                self.record_host(Component { kind, id: registered.id }, host);
                if kind == Kind::Sdc && command.followed_former_mdms {
                    self.recovery_mut().fence_abandoned_client(context, registered.id.into());
                }
            }
        })
    }

    /// Records that processes support volume layers (snapshots). A registration drops that flag while an MDM is down or
    /// runs an older release.
    pub(in crate::state::apply) fn record_layer_support(&mut self, note: &proto::NoteLayerSupport) -> Effect {
        let is_named = |registration: &Option<Registration>| {
            registration.as_ref().is_some_and(|it| note.process_ids.iter().any(|id| id == it.process.as_bytes()))
        };
        let follow =
            |registration: &mut Option<Registration>| registration.iter_mut().for_each(|it| it.supports_layers = true);
        let servers: Vec<_> = self.sds.values().filter(|sds| is_named(&sds.registration)).map(|sds| sds.id).collect();
        let clients: Vec<_> = self.sdcs.values().filter(|sdc| is_named(&sdc.registration)).map(|sdc| sdc.id).collect();
        servers.into_iter().for_each(|id| self.update::<Sds>(id, |sds| follow(&mut sds.registration)));
        clients.into_iter().for_each(|id| self.update::<Sdc>(id, |sdc| follow(&mut sdc.registration)));
        crate::state::apply::done(0_u64)
    }

    pub(in crate::state::apply) fn register_event(&self, register: &proto::RegisterComponent) -> AuditEvent {
        // Use the current name, which the process may not know yet after a rename.
        let name = match register.kind() {
            proto::Kind::Sds => self.sds_registering_as(&register.name).map(|sds| sds.name.as_str()),
            proto::Kind::Sdc => self.sdc_registering_as(&register.name).map(|sdc| sdc.name.as_str()),
            proto::Kind::Mdm | proto::Kind::Mgmt | proto::Kind::Unspecified => None,
        };
        let object = format!("{} {}", kind_label(register.kind()), name.unwrap_or(&register.name));
        let devices = match register.devices.len() {
            0 => String::new(),
            n => format!(" with {}", counted(n, "device")),
        };
        let on = match register.host.as_ref().map_or("", |host| host.name.as_str()) {
            "" => String::new(),
            host => format!(" on {host}"),
        };
        let readmission = match self.sds_by_name(name.unwrap_or_default()) {
            Some(sds) if register.kind() == proto::Kind::Sds && !sds.alive => {
                self.audit().describe_sds_readmission_delay(sds.id)
            }
            Some(_) | None => String::new(),
        };
        let former = if register.followed_former_mdms { "; it had followed MDMs from before the restore" } else { "" };
        let what = format!("started{on}, version {}{devices}{readmission}{former}", register.version);
        AuditEvent::new("component.register", object.clone(), what).by(object)
    }

    /// Forgets a console that has stopped. A running one would register again.
    pub(in crate::state::apply) fn remove_console(&mut self, remove: &proto::RemoveConsole) -> Effect {
        let name = validate::name("mgmt", &remove.name)?;
        let console = self.component_named(Kind::Mgmt, &name).ok_or_else(|| {
            CommandRejection::new(ErrorCode::NotFound, format!("mgmt {name}"), "no such console; see `pflex health`")
        })?;
        if self.health_of(console).is_some_and(|health| health.status == Status::Active) {
            let what = "it is active; stop it, and wait until `pflex health` shows that";
            return Err(CommandRejection::new(ErrorCode::InUse, format!("mgmt {name}"), what));
        }
        self.remove_component_rows(console);
        crate::state::apply::done(console.id)
    }

    fn record_host(&mut self, component: Component, host: proto::Host) {
        self.put(NodeMetadata {
            component,
            host_name: host.name,
            os: host.os,
            kernel: host.kernel,
            architecture: host.architecture,
            booted_at_ms: host.booted_at_ms,
            cores: host.cores,
            memory_bytes: host.memory_bytes,
        });
    }

    fn register_sds(
        &mut self,
        context: Context,
        name: &str,
        registration: Registration,
        command: &proto::RegisterComponent,
    ) -> Effect {
        let sds = self.sds_registering_as(name).ok_or_else(|| not_found("sds", name))?;
        let id = sds.id;
        let domain = sds.domain;
        let previous = sds.registration.clone();
        let sds_alive = sds.alive;
        if command.devices.len() > MAX_DEVICES_PER_SDS {
            return Err(validate::limit(format!("sds {name}"), MAX_DEVICES_PER_SDS, "devices of one SDS"));
        }
        let same_process = previous.as_ref().is_some_and(|p| p.process == registration.process);
        let mut opened: Vec<OpenedDevice> = Vec::with_capacity(command.devices.len());
        for device in &command.devices {
            let device = self.opened_device(id, domain, same_process, device)?;
            let pool = device.pool().and_then(|pool| self.pools.get(pool));
            if let Some(pool) = pool.filter(|pool| pool.is_split() && !registration.supports_pg_split) {
                return Err(split::lacks_split_support(format!("sds {name}"), pool));
            }
            if opened.iter().any(|other| other.uuid == device.uuid) {
                return Err(validate::invalid(format!("device {}", device.uuid), "it is listed twice"));
            }
            opened.push(device);
        }
        // Also check the pools of devices that the SDS has not opened: they can return to service without another check
        // for snapshot support.
        let pools =
            self.devices_of(id).filter_map(|device| device.pool).chain(opened.iter().filter_map(OpenedDevice::pool));
        let layered =
            pools.into_iter().find(|pool| self.snapshots().is_layered(*pool)).filter(|_| !registration.supports_layers);
        if let Some(pool) = layered.and_then(|pool| self.pools.get(pool)) {
            return Err(barrier::lacks_layer_support(name, pool));
        }
        if let Some(what) = self.verification().server_refusal(&registration.version) {
            return Err(CommandRejection::new(ErrorCode::Precondition, format!("sds {name}"), what));
        }
        self.erasure().check_supports_erasure(name, &registration)?;
        self.check_device_limit(&opened)?;
        self.recovery().check_has_reported(sds, registration.process, opened.iter().filter_map(OpenedDevice::known))?;
        self.recovery().check_pool_not_waiting(name, opened.iter().filter_map(OpenedDevice::known))?;

        // Keep a second server with the same name from displacing a live one. A restart brings at least one known
        // device, even with a new disk. A replacement server must wait until the old one is declared down.
        let has_only_new_devices = !opened.is_empty() && opened.iter().all(|device| device.known().is_none());
        let has_devices = self.devices_of(id).any(|device| device.alive);
        if sds_alive && has_devices && !same_process && has_only_new_devices {
            let what = "another active server has this name and different devices; give this server another name, or \
                 stop the other one first if this one replaces it";
            return Err(CommandRejection::new(ErrorCode::Precondition, format!("sds {name}"), what));
        }

        let component = Component { kind: Kind::Sds, id: id.get() };
        // A flapping SDS is recorded but stays out of service until the leader readmits it (safety rule S23).
        let alive = sds_alive || self.health().sds_readmission_time(id, context.log_time).is_none();
        let registration = self.record_registration(component, previous.as_ref(), registration);
        let registrations = registration.count;
        self.update::<Sds>(id, |sds| {
            sds.registration = Some(registration);
            sds.alive = alive;
            sds.proven_dead = false;
            // The renamed server has registered under its new name, so its former name is released.
            if sds.name == name {
                sds.former_name = None;
            }
        });
        let back = opened.iter().filter_map(|device| Some((device.known()?, device.empty))).collect();
        self.recovery_mut().mark_present(id, &back);
        let device_ids = self.open_devices(context, id, alive, &opened);
        if alive {
            self.health_mut().record_status(context, component, Status::Active, "registered".to_owned());
        }
        Ok(Answer::Registered(proto::Registered {
            id: id.get(),
            device_ids: device_ids.iter().map(|device| device.get()).collect(),
            registrations,
        }))
    }

    /// Registers an SDC process. Only the most recently registered process receives IO tokens (safety rule S9).
    fn register_sdc(&mut self, context: Context, name: &str, registration: Registration) -> Effect {
        let sdc = self.sdc_registering_as(name).ok_or_else(|| not_found("sdc", name))?;
        if sdc.nvme_host.is_some() {
            return Err(validate::invalid(format!("sdc {name}"), "this name is that of an NVMe host; choose another"));
        }
        let id = sdc.id;
        let previous = sdc.registration.clone();
        if !registration.supports_pg_split
            && let Some(pool) = self.pgs().split_pool_used_by(id)
        {
            return Err(split::lacks_split_support(format!("sdc {name}"), pool));
        }
        let component = Component { kind: Kind::Sdc, id: id.get() };
        let registration = self.record_registration(component, previous.as_ref(), registration);
        let registrations = registration.count;
        self.update::<Sdc>(id, |sdc| {
            sdc.registration = Some(registration);
            if sdc.name == name {
                sdc.former_name = None;
            }
        });
        self.health_mut().record_status(context, component, Status::Active, "registered".to_owned());
        Ok(Answer::Registered(proto::Registered { id: id.get(), device_ids: Vec::new(), registrations }))
    }

    fn register_control_daemon(
        &mut self,
        context: Context,
        kind: Kind,
        name: String,
        registration: Registration,
    ) -> Effect {
        let known = self.control_daemons.values().find(|daemon| daemon.component.kind == kind && daemon.name == name);
        let (component, previous) = match known {
            Some(daemon) => (daemon.component, Some(daemon.registration.clone())),
            None if self.control_daemons.len() >= MAX_CONTROL_DAEMONS => {
                return Err(CommandRejection::new(
                    ErrorCode::Limit,
                    format!("{kind} {name}"),
                    format!("the limit of {MAX_CONTROL_DAEMONS} registered MDMs and consoles is reached"),
                ));
            }
            None => {
                let id = self.allocate_id(|counters| {
                    counters.node += 1;
                    counters.node
                });
                (Component { kind, id }, None)
            }
        };
        let registration = self.record_registration(component, previous.as_ref(), registration);
        let registrations = registration.count;
        self.put(ControlDaemon { component, name, registration });
        self.health_mut().record_status(context, component, Status::Active, "registered".to_owned());
        Ok(Answer::Registered(proto::Registered { id: component.id, device_ids: Vec::new(), registrations }))
    }

    /// Counts a process start and adds it to the history. A repeat by the same process is not counted.
    fn record_registration(
        &mut self,
        component: Component,
        previous: Option<&Registration>,
        new: Registration,
    ) -> Registration {
        let registration = match previous {
            Some(old) if old.process == new.process => {
                // The process may have seen a higher registration count than the MDMs have after a restore from backup.
                let count = old.count.max(new.count - 1);
                Registration { count, at_wall_ms: old.at_wall_ms, ..new }
            }
            // `new.count` is one above the count that the process has seen. A restored MDM may know fewer starts
            // (safety rule S19).
            Some(old) => Registration { count: (old.count + 1).max(new.count), ..new },
            None => new,
        };
        self.put(HistoryRow { component, registration: registration.clone() });
        // Trim the registration history by number of rows, because registration counts may skip values.
        let kept: Vec<_> = self.registrations_of(component).map(|row| row.count).collect();
        for oldest in kept.iter().take(kept.len().saturating_sub(MAX_REGISTRATIONS_KEPT)) {
            self.remove::<HistoryRow>((component, *oldest));
        }
        registration
    }
}
