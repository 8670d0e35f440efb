//! The admin queue: properties, Identify, log pages, features, keep-alive and asynchronous events.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use pflex_proto::{
    nvme::DISCOVERY_NQN,
    pb::{GatewayHost, HostNamespace},
};
use tokio::time::{Instant, sleep_until};

use super::{Error, Wire};
use crate::nvme::{
    Target,
    controller::Controller,
    protocol::{
        MAX_IO_QUEUES, QUEUE_ENTRIES,
        command::{Command, Fabrics, Status},
        identify::{self, DISCOVERY_NOTICES, Identity, NAMESPACE_NOTICES},
        io_command::find,
        log_pages,
    },
};

const GET_LOG_PAGE: u8 = 0x02;
const IDENTIFY: u8 = 0x06;
const ABORT: u8 = 0x08;
const SET_FEATURES: u8 = 0x09;
const GET_FEATURES: u8 = 0x0a;
const EVENT_REQUEST: u8 = 0x0c;
const KEEP_ALIVE: u8 = 0x18;
const OPCODES: [u8; 7] = [GET_LOG_PAGE, IDENTIFY, ABORT, SET_FEATURES, GET_FEATURES, EVENT_REQUEST, KEEP_ALIVE];

/// CAP: the queue size, contiguous queues, a timeout of 7.5 s, and the NVM command set.
const CAPABILITIES: u64 = (QUEUE_ENTRIES as u64 - 1) | 1 << 16 | 15 << 24 | 1 << 37;

/// The results of an event request: a notice, its kind, and the log page that has the details.
const NAMESPACES_CHANGED: u64 = 2 | (log_pages::CHANGED_NAMESPACES as u64) << 16;
const ANA_CHANGED: u64 = 2 | 3 << 8 | (log_pages::ANA as u64) << 16;
const DISCOVERY_CHANGED: u64 = 2 | 0xf0 << 8 | (log_pages::DISCOVERY as u64) << 16;
/// Added to the keep-alive timeout, for a host that sends just in time.
const KEEP_ALIVE_GRACE: Duration = Duration::from_secs(1);

enum Reply {
    Result(u64),
    Data(Vec<u8>),
    Later,
}

struct AdminQueue<'a> {
    target: &'a Target,
    controller: &'a Controller,
    subsystem_nqn: &'a str,
    host: Arc<GatewayHost>,
    keep_alive: Duration,
    last_command: Instant,
    enabled_events: u32,
    /// The id of the outstanding event request.
    event_request: Option<u16>,
    changed_namespaces: BTreeSet<u32>,
    is_namespace_notice_due: bool,
    is_discovery_notice_due: bool,
}

pub(super) async fn run(
    wire: &mut Wire,
    target: &Target,
    controller: &Controller,
    subsystem_nqn: &str,
    keep_alive: Duration,
) -> Result<(), Error> {
    let mut hosts = controller.host.clone();
    let mut notices = controller.path.notices.subscribe();
    let mut gateways = target.gateways.subscribe();
    let mut queue = AdminQueue {
        target,
        controller,
        subsystem_nqn,
        host: Arc::clone(&hosts.borrow_and_update()),
        keep_alive,
        last_command: Instant::now(),
        enabled_events: 0,
        event_request: None,
        changed_namespaces: BTreeSet::new(),
        is_namespace_notice_due: false,
        is_discovery_notice_due: false,
    };
    loop {
        if let Some((request, event)) = queue.next_event() {
            wire.complete(request, Status::SUCCESS, event);
        }
        let expiry = queue.last_command + queue.keep_alive + KEEP_ALIVE_GRACE;
        tokio::select! {
            received = wire.next_command() => {
                let (command, _) = received?;
                queue.last_command = Instant::now();
                match queue.execute(&command) {
                    Ok(Reply::Result(result)) => wire.complete(command.id(), Status::SUCCESS, result),
                    Ok(Reply::Data(data)) => wire.complete_with_data(&command, data),
                    Ok(Reply::Later) => {}
                    Err(status) => wire.complete(command.id(), status, 0),
                }
            }
            changed = hosts.changed() => match changed {
                Ok(()) => queue.update_host(Arc::clone(&hosts.borrow_and_update())),
                Err(_removed) => return Ok(()),
            },
            _ = notices.changed() => {}
            Ok(()) = gateways.changed() => queue.is_discovery_notice_due = true,
            () = sleep_until(expiry), if !queue.keep_alive.is_zero() => return Err(Error::KeepAlive),
        }
    }
}

impl AdminQueue<'_> {
    fn execute(&mut self, command: &Command) -> Result<Reply, Status> {
        match command.fabrics() {
            Some(Fabrics::GetProperty) => return self.property(command.dword(11)).map(Reply::Result),
            Some(Fabrics::SetProperty) => return self.set_property(command.dword(11), command.dword(12)),
            Some(Fabrics::Unknown) => return Err(Status::INVALID_OPCODE),
            Some(_) => return Err(Status::SEQUENCE_ERROR),
            None if self.controller.configuration.load(Ordering::Relaxed) & 1 == 0 => {
                return Err(Status::SEQUENCE_ERROR);
            }
            None => {}
        }
        match command.opcode() {
            IDENTIFY => {
                let cluster = self.target.clients.cluster();
                let subsystem_nqn = self.subsystem_nqn;
                let identity = Identity {
                    cluster,
                    controller: self.controller.id,
                    subsystem_nqn,
                    identifiers: self.host.identifiers(),
                    namespaces: &self.namespaces(),
                };
                identity.identify(command).map(Reply::Data)
            }
            GET_LOG_PAGE => log_pages::requested_part(command, self.log_page(command)?).map(Reply::Data),
            SET_FEATURES => self.feature(command.dword(10) as u8, Some(command.dword(11))),
            GET_FEATURES => self.feature(command.dword(10) as u8, None),
            EVENT_REQUEST if self.event_request.is_some() => Err(Status::EVENT_LIMIT_EXCEEDED),
            EVENT_REQUEST => {
                self.event_request = Some(command.id());
                self.controller.path.record_event_request();
                Ok(Reply::Later)
            }
            KEEP_ALIVE => Ok(Reply::Result(0)),
            // "Not aborted": a write that a server may have cannot be taken back.
            ABORT => Ok(Reply::Result(1)),
            _ => Err(Status::INVALID_OPCODE),
        }
    }

    fn property(&self, offset: u32) -> Result<u64, Status> {
        let configuration = self.controller.configuration.load(Ordering::Relaxed);
        match offset {
            0x00 => Ok(CAPABILITIES),
            0x08 => Ok(identify::VERSION.into()),
            0x14 => Ok(configuration.into()),
            // CSTS: ready as soon as it is enabled, and shut down as soon as that is asked for.
            0x1c => {
                let [has_failed, is_shut_down] =
                    [self.controller.has_failed(), self.controller.is_shut_down()].map(u64::from);
                Ok(u64::from(configuration & 1) | has_failed << 1 | is_shut_down << 3)
            }
            _ => Err(Status::INVALID_FIELD),
        }
    }

    fn set_property(&self, offset: u32, value: u32) -> Result<Reply, Status> {
        if offset != 0x14 {
            return Err(Status::INVALID_FIELD);
        }
        let before = self.controller.configuration.swap(value, Ordering::Relaxed);
        if before & !value & 1 != 0 || self.controller.is_shut_down() {
            self.controller.io_ended.cancel();
        }
        Ok(Reply::Result(0))
    }

    fn feature(&mut self, id: u8, new: Option<u32>) -> Result<Reply, Status> {
        Ok(Reply::Result(match id {
            // The numbers of submission and completion queues, counted from 0.
            0x07 => u64::from(MAX_IO_QUEUES - 1) * 0x1_0001,
            0x0b => {
                self.enabled_events = new.unwrap_or(self.enabled_events);
                self.enabled_events.into()
            }
            0x0f => {
                self.keep_alive = new.map_or(self.keep_alive, |ms| Duration::from_millis(ms.into()));
                self.keep_alive.as_millis() as u64
            }
            _ => return Err(Status::INVALID_FIELD),
        }))
    }

    fn log_page(&mut self, command: &Command) -> Result<Vec<u8>, Status> {
        let path = &self.controller.path;
        let parameters = command.dword(10);
        match (parameters as u8, self.subsystem_nqn == DISCOVERY_NQN) {
            (log_pages::DISCOVERY, true) => {
                let nqn = self.host.identifiers().subsystem_nqn(self.target.clients.cluster(), self.host.id);
                Ok(log_pages::discovery(&self.target.assignment(), self.host.id, &nqn))
            }
            (_, true) => Err(Status::INVALID_LOG_PAGE),
            (log_pages::ANA, false) => {
                let wants_only_groups = parameters & 1 << 8 != 0;
                let namespaces = if wants_only_groups { Vec::new() } else { self.namespaces() };
                Ok(log_pages::ana(path.notices.borrow().sent, path.ana_state(), &namespaces))
            }
            (log_pages::CHANGED_NAMESPACES, false) => {
                Ok(log_pages::changed_namespaces(&std::mem::take(&mut self.changed_namespaces)))
            }
            (id, false) => log_pages::constant(id, &OPCODES),
        }
    }

    fn namespaces(&self) -> Vec<HostNamespace> {
        let as_seen_here =
            |it: &HostNamespace| HostNamespace { lacks_key: self.controller.lacks_key(it), ..it.clone() };
        self.host.namespaces.iter().map(as_seen_here).collect()
    }

    fn update_host(&mut self, host: Arc<GatewayHost>) {
        let old = &self.host.namespaces;
        let new = &host.namespaces;
        for id in old.iter().chain(new).map(|namespace| namespace.id).filter(|id| find(old, *id) != find(new, *id)) {
            self.changed_namespaces.insert(id);
            if find(old, id).zip(find(new, id)).is_some_and(|(old, new)| old.lacks_key != new.lacks_key) {
                self.controller.path.announce_change();
            }
            self.is_namespace_notice_due = true;
        }
        self.host = host;
    }

    /// Returns the outstanding event request and its result, if an event is due. ANA notices are sent even if the host
    /// has not enabled them, because a claim needs its answer.
    fn next_event(&mut self) -> Option<(u16, u64)> {
        let request = self.event_request?;
        let event = if self.subsystem_nqn == DISCOVERY_NQN {
            let is_due =
                self.enabled_events & DISCOVERY_NOTICES != 0 && std::mem::take(&mut self.is_discovery_notice_due);
            is_due.then_some(DISCOVERY_CHANGED)?
        } else if self.controller.path.take_notice() {
            ANA_CHANGED
        } else if self.enabled_events & NAMESPACE_NOTICES != 0 && std::mem::take(&mut self.is_namespace_notice_due) {
            NAMESPACES_CHANGED
        } else {
            return None;
        };
        self.event_request = None;
        Some((request, event))
    }
}
