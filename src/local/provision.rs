//! Creates a new cluster's domain, servers, clients, pool and mapped volume, and waits until it is healthy.
//!
//! Every step is idempotent, so the next `up` completes an interrupted one.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use pflex_admin::{
    Admin, mdm_read,
    pool::{scheme_message, width},
    probe::{self, ProbeResult},
};
use pflex_common::{display::state_phrase, grace::NEW_CLUSTER_SECONDS, net::TlsContext};
use pflex_mdm_core::{planner::pg_count::FIRST_PG_COUNT, state::model::Setting};
use pflex_proto::{
    health::Code,
    pb::{
        Access, ChangeSettingsRequest, ClusterStatus, ClusterStatusRequest, CreateDomainRequest, CreatePoolRequest,
        CreateSdcRequest, CreateSdsRequest, CreateVolumeRequest, ListRequest, MapVolumeRequest, PoolRow, Reason,
        SdsRow, SdsStats, SetAccessRequest, SettingChange, TokenMode, WritePolicy,
    },
};

use super::{
    child_processes::Children,
    layout::{Kind, Layout, Process},
    startup_plan::Plan,
};
use crate::{
    base::{
        error::{Exit, Failure, one_line},
        units::format_duration,
    },
    connection::session::{Freshness, Session},
    host::nbd_client,
    steps::pool::report_protection,
};

pub(super) const DOMAIN: &str = "default";
pub(super) const POOL: &str = "default";
pub(super) const VOLUME: &str = "demo";
pub(super) const VOLUME_BYTES: u64 = 1 << 30;
/// The replica count of the pool that `pflex up` creates, unless there is only one server.
const COPIES: u32 = 2;
/// How often `pflex up` checks whether the cluster is ready.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout of one check by `pflex up` of whether the cluster is ready.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a startup step waits before it says what it waits for, and how often it says so from then on.
pub(super) const FIRST_REPORT_DELAY: Duration = Duration::from_secs(5);
const REPORT_INTERVAL: Duration = Duration::from_secs(20);

/// Creates the protection domain of a new local cluster.
pub(super) async fn create_domain(session: &Session) -> Result<(), Failure> {
    let request = CreateDomainRequest { request: None, name: DOMAIN.to_owned(), if_not_exists: true };
    session.change("create domain default", Admin::create_domain, request).await.map(drop)
}

/// Adds a storage server to the local cluster's protection domain.
pub(super) async fn create_sds(session: &Session, name: String) -> Result<(), Failure> {
    let what = format!("add server {name}");
    let request = CreateSdsRequest {
        request: None,
        name,
        domain: DOMAIN.to_owned(),
        fault_set: String::new(),
        if_not_exists: true,
    };
    session.change(&what, Admin::create_server, request).await.map(drop)
}

pub(super) async fn set_grace(session: &Session) -> Result<(), Failure> {
    let change =
        SettingChange { key: Setting::GraceLength.key().into(), value: NEW_CLUSTER_SECONDS, to_default: false };
    let request = ChangeSettingsRequest { request: None, changes: vec![change] };
    session.change("set the grace", Admin::change_settings, request).await.map(drop)
}

pub(super) async fn create_sdc(session: &Session, name: String) -> Result<(), Failure> {
    let what = format!("add client {name}");
    let request = CreateSdcRequest { request: None, name, if_not_exists: true };
    session.change(&what, Admin::create_client, request).await.map(drop)
}

/// Creates the pool. Its servers already exist, so its placement groups are assigned at once. Automatic splits
/// would close the way back that `old_layout` keeps open, so then the count is fixed.
pub(super) async fn create_pool(session: &Session, plan: &Plan, old_layout: bool) -> Result<(), Failure> {
    // A coded pool's scheme decides both.
    let (copies, min_in_sync) = if plan.erasure.is_some() { (0, 0) } else { (COPIES.min(plan.counts.sds), 1) };
    let request = CreatePoolRequest {
        request: None,
        name: POOL.to_owned(),
        domain: DOMAIN.to_owned(),
        copies,
        min_in_sync,
        erasure: plan.erasure.map(scheme_message),
        pg_count: if old_layout { FIRST_PG_COUNT } else { 0 },
        write_policy: WritePolicy::Sync.into(),
        if_not_exists: true,
        ..CreatePoolRequest::default()
    };
    session.leader().await?.create_pool(request).await.map_err(session.unchanged("create pool default"))?;
    if plan.erasure.is_some() { report_protection(session, POOL).await } else { Ok(()) }
}

/// Creates the demo volume of `pflex up` and maps it to `client`, if given.
pub(super) async fn create_volume(session: &Session, client: Option<String>) -> Result<(), Failure> {
    let request = CreateVolumeRequest {
        request: None,
        name: VOLUME.to_owned(),
        pool: POOL.to_owned(),
        size_bytes: VOLUME_BYTES,
        token_mode: TokenMode::Lease.into(),
        if_not_exists: true,
        wrapped_key: Vec::new(),
    };
    session.change("create volume demo", Admin::create_volume, request).await?;
    let Some(sdc) = client else { return Ok(()) };
    let what = format!("map volume demo to {sdc}");
    let request = MapVolumeRequest {
        request: None,
        volume: VOLUME.to_owned(),
        sdc,
        access: Access::ReadWrite.into(),
        iops_limit: 0,
        bandwidth_limit: 0,
    };
    match session.change(&what, Admin::map_volume, request).await {
        // The volume is already mapped, because an earlier, interrupted `pflex up` got this far.
        Err(failure) if failure.exit() == Exit::Conflict => Ok(()),
        other => other.map(drop),
    }
}

/// Requires authentication from everyone but the OS user who runs the cluster: the host may have other users.
pub(super) async fn require_authentication(session: &Session) -> Result<(), Failure> {
    let request = SetAccessRequest { request: None, open: false, dry_run: false };
    session.change("secure the cluster", Admin::set_access, request).await.map(drop)
}

/// A device's id and incarnation (which grows each time the device is opened), as its server reports them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct OpenedDevice {
    device: u32,
    incarnation: u64,
}

/// The deadline of `pflex up`, and the started daemons to watch for an early exit while it waits.
pub(super) struct StartupWaiter<'a> {
    pub(super) layout: &'a Layout,
    pub(super) children: &'a mut Children,
    pub(super) deadline: Instant,
    pub(super) timeout: Duration,
    pub(super) next_report: Instant,
}

impl StartupWaiter<'_> {
    /// Waits until there is an MDM leader and `good` accepts the cluster status. An error from `good` says what is
    /// still missing.
    pub(super) async fn until(
        &mut self,
        session: &Session,
        good: impl Fn(&ClusterStatus) -> Result<(), String>,
    ) -> Result<ClusterStatus, Failure> {
        let session = session.with_timeout(POLL_TIMEOUT);
        let mut missing;
        loop {
            self.children.check(self.layout)?;
            let request = ClusterStatusRequest { stale: false };
            let result =
                mdm_read!(session, "read the cluster status", Freshness::Linearizable, Cluster.status(request));
            match result {
                Ok(status) => match good(&status) {
                    Ok(()) => return Ok(status),
                    Err(what) => missing = (Exit::TimedOut, what),
                },
                Err(failure) => missing = (failure.exit(), failure.to_string()),
            }
            self.pause(missing).await?;
        }
    }

    /// Waits until each newly started process serves, and returns the devices they opened. Until then the MDM may still
    /// describe a process as it was before its restart.
    pub(super) async fn until_answering(
        &mut self,
        started: &[Process],
        tls: &TlsContext,
    ) -> Result<Vec<OpenedDevice>, Failure> {
        let mut all = Vec::new();
        for process in started {
            let endpoint = match process.kind {
                Kind::Mdm | Kind::Mgmt => continue,
                Kind::Sds | Kind::Sdc => self.layout.port(*process, "management"),
            };
            loop {
                self.children.check(self.layout)?;
                let opened = match process.kind {
                    Kind::Sds => opened_devices(probe::server(endpoint.clone(), POLL_TIMEOUT, tls).await),
                    Kind::Mdm | Kind::Sdc | Kind::Mgmt => {
                        match probe::client(endpoint.clone(), POLL_TIMEOUT, tls).await {
                            ProbeResult::Serving(_) => Some(Vec::new()),
                            ProbeResult::Refused | ProbeResult::Unresponsive | ProbeResult::Unreachable => None,
                        }
                    }
                };
                if let Some(opened) = opened {
                    all.extend(opened);
                    break;
                }
                self.pause((Exit::TimedOut, format!("{process} is not serving at {endpoint} yet"))).await?;
            }
        }
        Ok(all)
    }

    /// Waits until each server sends heartbeats and has a device, and the MDM knows that each `opened` device was
    /// reopened. Only then can a pool place its replicas, and is the reported health current.
    pub(super) async fn until_serving(
        &mut self,
        session: &Session,
        servers: &[String],
        opened: &[OpenedDevice],
    ) -> Result<(), Failure> {
        let session = session.with_timeout(POLL_TIMEOUT);
        loop {
            self.children.check(self.layout)?;
            let request = ListRequest { stale: false, name: String::new(), brief: false };
            let result = mdm_read!(session, "list servers", Freshness::Linearizable, Admin.list_sds(request));
            let missing = match result {
                Ok(reply) => {
                    match check_all_serving(&reply.sds, servers).and_then(|()| check_incarnations(&reply.sds, opened)) {
                        Ok(()) => return Ok(()),
                        Err(what) => (Exit::TimedOut, what),
                    }
                }
                Err(failure) => (failure.exit(), failure.to_string()),
            };
            self.pause(missing).await?;
        }
    }

    /// Waits until an NBD client could open the volume.
    pub(super) async fn until_open(&mut self, address: std::net::SocketAddr, volume: &str) -> Result<(), Failure> {
        loop {
            self.children.check(self.layout)?;
            let missing = match nbd_client::is_open(address, volume).await {
                Ok(true) => return Ok(()),
                Ok(false) => format!("the client does not serve {volume}"),
                Err(error) => format!("the client does not answer at {address}: {error}"),
            };
            self.pause((Exit::TimedOut, missing)).await?;
        }
    }

    pub(super) async fn pause(&mut self, (exit, missing): (Exit, String)) -> Result<(), Failure> {
        if Instant::now() >= self.deadline {
            let waited = format_duration(self.timeout);
            return Err(Failure::new(
                exit,
                format!("the cluster is not healthy after {waited}: {}", one_line(&missing)),
            )
            .remedy(format!("see the logs under {}, then run `pflex up` again", self.layout.dir().display())));
        }
        if Instant::now() >= self.next_report {
            eprintln!("waiting for the cluster: {}", one_line(&missing));
            self.next_report = Instant::now() + REPORT_INTERVAL;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        Ok(())
    }
}

/// Startup check of `pflex up`: the MDMs have a leader and all of them are up.
pub(super) fn check_quorum(status: &ClusterStatus) -> Result<(), String> {
    match status.members.iter().find(|member| member.state != "up") {
        _ if status.leader == 0 => Err("there is no MDM leader".to_owned()),
        Some(member) => Err(format!("MDM {} is {}", member.id, member.state)),
        None => Ok(()),
    }
}

/// Startup check of `pflex up`: each named process is registered and active.
pub(super) fn check_all_active(status: &ClusterStatus, names: &[String]) -> Result<(), String> {
    for name in names {
        match status.components.iter().find(|component| component.name == *name) {
            Some(component) if component.status == "ACTIVE" => {}
            Some(component) => return Err(format!("{name} {}", state_phrase(&component.status))),
            None => return Err(format!("{name} has not registered")),
        }
    }
    Ok(())
}

/// Startup check of `pflex up`: each storage server is active and has a device.
fn check_all_serving(rows: &[SdsRow], servers: &[String]) -> Result<(), String> {
    for name in servers {
        match rows.iter().find(|row| row.sds.as_ref().is_some_and(|sds| sds.name == *name)) {
            None => return Err(format!("{name} does not exist")),
            Some(row) if row.devices.is_empty() => return Err(format!("{name} has not registered a device")),
            Some(row) if row.sds.as_ref().is_none_or(|sds| !sds.alive) => {
                return Err(format!("{name} {}", state_phrase(&row.status)));
            }
            Some(_) => {}
        }
    }
    Ok(())
}

/// Extracts the opened devices from a server's statistics; `None` if the server is not serving.
fn opened_devices(answer: ProbeResult<SdsStats>) -> Option<Vec<OpenedDevice>> {
    match answer {
        ProbeResult::Serving(stats) => {
            let devices = stats.devices.iter();
            Some(devices.map(|row| OpenedDevice { device: row.device_id, incarnation: row.incarnation }).collect())
        }
        ProbeResult::Refused | ProbeResult::Unresponsive | ProbeResult::Unreachable => None,
    }
}

/// Checks that the MDM has registered each device's latest opening: the same incarnation number or a later one.
fn check_incarnations(rows: &[SdsRow], opened: &[OpenedDevice]) -> Result<(), String> {
    for own in opened {
        let known = rows.iter().flat_map(|row| &row.devices).find(|device| device.id == own.device);
        match known {
            Some(device) if device.incarnation >= own.incarnation => {}
            Some(_) | None => return Err(format!("device {} has not registered", own.device)),
        }
    }
    Ok(())
}

/// Startup check of `pflex up`: the cluster's health is "ok".
pub(super) fn check_healthy(status: &ClusterStatus) -> Result<(), String> {
    if status.health == "ok" {
        return Ok(());
    }
    let reasons: Vec<String> =
        status.reasons.iter().map(|reason| format!("{}: {}", reason.object, reason.why)).collect();
    Err(format!("{}: {}", status.health, reasons.join(", ")))
}

/// The names of the servers and clients that the cluster has.
pub(super) async fn existing_components(session: &Session) -> Result<BTreeSet<String>, Failure> {
    let request = ListRequest { stale: false, name: String::new(), brief: false };
    let servers = mdm_read!(session, "list servers", Freshness::Linearizable, Admin.list_sds(request.clone()))?.sds;
    let clients = mdm_read!(session, "list clients", Freshness::Linearizable, Admin.list_sdcs(request))?.sdcs;
    let servers = servers.into_iter().filter_map(|row| Some(row.sds?.name));
    Ok(servers.chain(clients.into_iter().filter_map(|row| Some(row.sdc?.name))).collect())
}

/// Returns the pools that waiting cannot make healthy: they have fewer servers than copies or shards, or unassigned
/// placement groups.
pub(super) async fn unrecoverable_pools(session: &Session) -> Result<BTreeSet<String>, Failure> {
    let request = ListRequest { stale: false, name: String::new(), brief: false };
    let servers = mdm_read!(session, "list servers", Freshness::Linearizable, Admin.list_sds(request.clone()))?.sds;
    let serving = |domain: u32| {
        let alive =
            servers.iter().filter(|row| row.sds.as_ref().is_some_and(|sds| sds.alive && sds.domain_id == domain));
        alive.filter(|row| !row.devices.is_empty()).count()
    };
    let pools = mdm_read!(session, "list pools", Freshness::Linearizable, Admin.list_pools(request))?.pools;
    let is_short = |row: &PoolRow| {
        row.pgs_unassigned > 0 || row.pool.as_ref().is_some_and(|pool| serving(pool.domain_id) < width(pool) as usize)
    };
    Ok(pools.iter().filter(|row| is_short(row)).filter_map(|row| Some(row.pool.as_ref()?.name.clone())).collect())
}

/// Findings that no wait ends: they need an operator, another scrub, or the host of an attachment or a path.
const LASTING: &[Code] = &[
    Code::AttachmentFailed,
    Code::ChoreStuck,
    Code::DataLost,
    Code::DataUnreadable,
    Code::FormerMdm,
    Code::HostNoPath,
    Code::LimitReached,
    Code::MaintenanceOverdue,
    Code::PoolFull,
    Code::PoolNearlyFull,
    Code::ReplicasDiffer,
    Code::ScrubErrors,
    Code::UpgradeStopped,
];

/// Checks health, ignoring faults that this directory's processes cannot fix. `own` are their names, `undersized_pools`
/// the pools that lack servers.
pub(super) fn check_own_health(
    status: &ClusterStatus,
    own: &[String],
    undersized_pools: &BTreeSet<String>,
) -> Result<(), String> {
    // Whether a health warning is about a process that this `pflex up` does not run. `object` is like "sds s1", "device
    // 3 of sds s1" or "sdc c1".
    let others = |object: &str| {
        let named = ["sds ", "sdc "].iter().find_map(|kind| object.rsplit_once(kind));
        named.is_some_and(|(_, name)| !own.iter().any(|own| own == name))
    };
    let faults = || status.reasons.iter().filter(|reason| reason.severity != "info");
    // A faulty server that this `pflex up` does not run can degrade any pool.
    let has_foreign_fault = faults().any(|reason| others(&reason.object) && reason.object.contains("sds "));
    let excused = |object: &str| {
        let pool =
            object.strip_prefix("pool ").is_some_and(|pool| has_foreign_fault || undersized_pools.contains(pool));
        // These depend on another site, or on the operator's decision.
        let is_off_site = ["peer ", "replication ", "backup "].iter().any(|kind| object.starts_with(kind));
        pool || is_off_site || others(object)
    };
    let lasts = |reason: &Reason| reason.known_code().is_some_and(|code| LASTING.contains(&code));
    match faults().find(|reason| !excused(&reason.object) && !lasts(reason)) {
        Some(reason) => Err(format!("{}: {}: {}", status.health, reason.object, reason.why)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::{ClusterMember, Component, Device, Sds};

    use super::*;

    #[test]
    fn what_is_missing_is_named() {
        let mut status = ClusterStatus { leader: 1, health: "ok".into(), ..ClusterStatus::default() };
        let down = ClusterMember { id: 2, state: "unreachable".into(), ..ClusterMember::default() };
        status.members = vec![down];
        assert_eq!(check_quorum(&status).unwrap_err(), "MDM 2 is unreachable");
        let names = ["sds1".to_owned(), "sdc1".to_owned()];
        status.components = vec![Component { name: "sds1".into(), status: "ACTIVE".into(), ..Component::default() }];
        assert_eq!(check_all_active(&status, &names).unwrap_err(), "sdc1 has not registered");
        let row = SdsRow { sds: Some(Sds { name: "sds1".into(), ..Sds::default() }), ..SdsRow::default() };
        assert_eq!(check_all_serving(&[row], &names[..1]).unwrap_err(), "sds1 has not registered a device");
        assert_eq!(check_healthy(&status), Ok(()));
        status.health = "critical".into();
        assert!(check_healthy(&status).is_err());
    }

    #[test]
    fn faults_of_other_hosts_are_not_waited_for() {
        let own = ["sds1".to_owned(), "sdc1".to_owned()];
        let check = |reasons: &[(&str, &str)], undersized_pools: &[&str]| {
            let reason = |(object, severity): &(&str, &str)| Reason {
                object: (*object).into(),
                severity: (*severity).into(),
                why: "x".into(),
                ..Default::default()
            };
            let reasons = reasons.iter().map(reason).collect();
            let status = ClusterStatus { health: "degraded".into(), reasons, ..ClusterStatus::default() };
            check_own_health(&status, &own, &undersized_pools.iter().map(|pool| (*pool).to_owned()).collect())
        };
        assert_eq!(check(&[("sds sds9", "warning"), ("pool a", "warning")], &[]), Ok(()), "somebody else's server");
        assert_eq!(check(&[("device 3 of sds sds9", "warning"), ("sdc c9", "warning")], &[]), Ok(()));
        assert_eq!(check(&[("pool empty", "warning"), ("pool a", "info")], &["empty"]), Ok(()), "without devices");
        let off_site = [("peer b", "warning"), ("replication shop", "critical"), ("backup target nas", "warning")];
        assert_eq!(check(&off_site, &[]), Ok(()));
        assert!(check(&[("pool a", "warning")], &["empty"]).is_err(), "a resync is waited for");
        assert!(check(&[("sdc c9", "warning"), ("pool a", "warning")], &[]).is_err());
        assert!(check(&[("sds sds9", "warning"), ("device 1 of sds sds1", "warning")], &[]).is_err());
    }

    #[test]
    fn what_needs_an_operator_is_not_waited_for() {
        let check = |code| {
            let reason = Reason::new(code, pflex_proto::health::Severity::Critical, "pool a".into(), "x".into());
            let status = ClusterStatus { reasons: vec![reason], ..ClusterStatus::default() };
            check_own_health(&status, &[], &BTreeSet::new())
        };
        assert_eq!(check(Code::PoolFull), Ok(()));
        assert_eq!(check(Code::UpgradeStopped), Ok(()));
        assert!(check(Code::PgsUnavailable).is_err());
    }

    #[test]
    fn an_old_incarnation_does_not_count() {
        let known = |incarnation| {
            let device = Device { id: 7, incarnation, ..Device::default() };
            [SdsRow { devices: vec![device], ..SdsRow::default() }]
        };
        let opened = [OpenedDevice { device: 7, incarnation: 4 }];
        assert_eq!(check_incarnations(&known(3), &opened).unwrap_err(), "device 7 has not registered");
        assert_eq!(check_incarnations(&known(4), &opened), Ok(()));
        assert_eq!(check_incarnations(&known(5), &opened), Ok(()), "it was started once more");
        assert!(check_incarnations(&[], &opened).is_err());
    }
}
