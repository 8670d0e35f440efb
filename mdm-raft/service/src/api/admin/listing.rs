//! The API's list calls. They read linearizably unless the caller sets `stale`.

use std::collections::{BTreeMap, BTreeSet};

use pflex_mdm_core::{
    planner::scrub::ReportedScrub,
    state::{
        DeviceReports, State,
        model::{Component, DeviceFaults, Fullness, Kind, Pool, PoolScrub, Sds},
    },
};
use pflex_proto::{
    ids::{ByteCount, DeviceId, SdsId},
    pb::{self, EntityKind, ListRequest},
};
use tonic::Status;

use super::AdminService;
use crate::api::{Call, View, convert, error, projects::sight, snapshot::schedules};

/// Disk fault counters and scrub progress from the latest heartbeats.
type DiskReports = BTreeMap<DeviceId, (DeviceFaults, ReportedScrub)>;

/// Returns the row called `name`, or `all` if `name` is empty. A name that the caller does not see is a not-found
/// error.
fn select_by_name<'a, T>(
    view: View<'a>,
    kind: EntityKind,
    name: &str,
    by_name: impl FnOnce(&'a State, &str) -> Option<&'a T>,
    all: impl Iterator<Item = &'a T>,
) -> Result<Vec<&'a T>, Status> {
    if name.is_empty() {
        return Ok(all.collect());
    }
    let state = view.state();
    let found = view.entity(kind, name).and_then(|_| by_name(state, &state.resolve(kind, name)));
    found.map(|row| vec![row]).ok_or_else(|| error::not_found(kind.label(), name))
}

impl AdminService {
    pub(super) async fn domain_rows(&self, call: &Call, request: ListRequest) -> Result<pb::ListDomainsReply, Status> {
        let name = request.name;
        let (_, rows) = call
            .view_copy(request.stale, |view| {
                select_by_name(view, EntityKind::Domain, &name, State::domain_by_name, view.domains())
                    .map(|rows| rows.into_iter().map(convert::domain).collect())
            })
            .await?;
        Ok(pb::ListDomainsReply { domains: rows? })
    }

    pub(super) async fn pool_rows(&self, call: &Call, request: ListRequest) -> Result<pb::ListPoolsReply, Status> {
        let name = request.name;
        let reports = (!request.brief).then(|| (self.mdm.device_reports(), self.mdm.liveness().faults()));
        let row = |view: View<'_>, pool: &Pool| {
            let state = view.state();
            let Some((device_reports, disks)) = &reports else {
                return sight::pool(view, brief_pool_row(state, pool));
            };
            let mut row = pool_row(state, pool, device_reports, disks);
            row.devices_to_follow = self.mdm.liveness().devices_pending_split(state, pool);
            // Lists are polled, and the estimate visits each pair of replicas.
            if !name.is_empty() {
                row.rebuild_estimate = rebuild_estimate(state, pool, ByteCount(row.used_bytes));
            }
            sight::pool(view, row)
        };
        let (_, rows) = call
            .view_copy(request.stale, |view| {
                select_by_name(view, EntityKind::Pool, &name, State::pool_by_name, view.pools())
                    .map(|rows| rows.into_iter().map(|pool| row(view, pool)).collect())
            })
            .await?;
        Ok(pb::ListPoolsReply { pools: rows? })
    }

    pub(super) async fn sds_rows(&self, call: &Call, request: ListRequest) -> Result<pb::ListSdsReply, Status> {
        let name = request.name;
        let soft_state = self.mdm.soft_state();
        let (_, rows) = call
            .view_copy(request.stale, |view| {
                let state = view.state();
                let rows = select_by_name(view, EntityKind::Sds, &name, State::sds_by_name, view.servers())?;
                let pg_counts = if rows.is_empty() { BTreeMap::new() } else { pg_counts_by_server(state) };
                Ok::<_, Status>(rows.into_iter().map(|sds| sds_row(state, &soft_state, &pg_counts, sds)).collect())
            })
            .await?;
        let mut sds: Vec<pb::SdsRow> = rows?;
        for device in sds.iter_mut().flat_map(|row| &mut row.devices) {
            device.metadata = self.devices.metadata_of(device.id.into());
            device.disk = self.devices.disk_of(device.id.into(), device.alive);
        }
        Ok(pb::ListSdsReply { sds })
    }

    pub(super) async fn sdc_rows(&self, call: &Call, request: ListRequest) -> Result<pb::ListSdcsReply, Status> {
        let name = request.name;
        let soft_state = self.mdm.soft_state();
        let (_, rows) = call
            .view_copy(request.stale, |view| {
                let state = view.state();
                let rows = select_by_name(view, EntityKind::Sdc, &name, State::sdc_by_name, view.clients())?;
                let row = |sdc: &pflex_mdm_core::state::model::Sdc| pb::SdcRow {
                    sdc: Some(convert::sdc(sdc)),
                    status: convert::status_of(
                        state,
                        Component { kind: Kind::Sdc, id: sdc.id.get() },
                        sdc.registration.is_some(),
                    ),
                    component: Some(convert::sdc_component(state, &soft_state, sdc)),
                    volumes: state.mapped_volume_count(sdc.id) as u32,
                };
                Ok::<_, Status>(rows.into_iter().map(row).collect())
            })
            .await?;
        Ok(pb::ListSdcsReply { sdcs: rows? })
    }

    pub(super) async fn volume_rows(&self, call: &Call, request: ListRequest) -> Result<pb::ListVolumesReply, Status> {
        let name = request.name;
        let (_, rows) = call
            .view_copy(request.stale, |view| {
                let state = view.state();
                let all = if name.is_empty() { view.volumes() } else { Vec::new() };
                select_by_name(view, EntityKind::Volume, &name, State::volume_by_name, all.into_iter())
                    .map(|rows| rows.into_iter().map(|row| schedules::listed_volume(state, row)).collect())
            })
            .await?;
        let mut volumes: Vec<pb::Volume> = rows?;
        self.mdm.add_allocations(&mut volumes);
        Ok(pb::ListVolumesReply { volumes })
    }

    pub(super) async fn pg_rows(&self, call: &Call, request: pb::ListPgsRequest) -> Result<pb::ListPgsReply, Status> {
        let name = request.pool;
        let (_, rows) = call
            .view_copy(request.stale, |view| {
                let pools = select_by_name(view, EntityKind::Pool, &name, State::pool_by_name, view.pools())?;
                let pgs = pools.into_iter().flat_map(|pool| view.state().pgs_of(pool.id));
                Ok::<_, Status>(pgs.map(convert::pg).collect())
            })
            .await?;
        Ok(pb::ListPgsReply { pgs: rows? })
    }
}

fn pool_row(state: &State, pool: &Pool, device_reports: &DeviceReports, disks: &DiskReports) -> pb::PoolRow {
    let usage = state.usage_of(pool);
    let space = state.capacity().pool_space(pool, device_reports);
    let fullness = match space.fullness.map(|warning| warning.stage) {
        None => pb::PoolFullness::Ok,
        Some(Fullness::Filling) => pb::PoolFullness::Filling,
        Some(Fullness::NearlyFull) => pb::PoolFullness::NearlyFull,
        Some(Fullness::Full) => pb::PoolFullness::Full,
    };
    let thresholds = state.capacity().effective_thresholds(pool.thresholds);
    pb::PoolRow {
        pool: Some(convert::pool(pool)),
        capacity_bytes: space.capacity.get(),
        provisioned_bytes: usage.provisioned.get(),
        used_bytes: space.used.get(),
        provision_limit_bytes: usage.limit().get(),
        allocated_bytes: space.is_measured.then_some(space.used.get()),
        pgs_active: usage.active,
        pgs_degraded: usage.degraded,
        pgs_below_min_in_sync: state.pgs_of(pool.id).filter(|pg| state.pgs().is_below_min_in_sync(pg)).count() as u32,
        pgs_unavailable: usage.unavailable,
        pgs_unassigned: usage.unassigned,
        scrub: pool.scrub.map(|scrub| scrub_status(state, pool, scrub, disks)),
        devices_to_follow: 0,
        automatic_pgs: pool.automatic_pgs,
        writable_bytes: space.left.map(|left| left.writable.get()),
        full_percent: space.left.map(|left| left.percent),
        fullness: fullness.into(),
        filling_percent: thresholds.filling,
        nearly_full_percent: thresholds.nearly_full,
        coding: state.capacity().coding_status(pool, device_reports),
        rebuild_estimate: None,
    }
}

fn brief_pool_row(state: &State, pool: &Pool) -> pb::PoolRow {
    let usage = state.space_of(pool);
    pb::PoolRow {
        pool: Some(convert::pool(pool)),
        capacity_bytes: state.capacity().capacity_of(pool).get(),
        provisioned_bytes: usage.provisioned.get(),
        provision_limit_bytes: usage.limit().get(),
        ..pb::PoolRow::default()
    }
}

fn rebuild_estimate(state: &State, pool: &Pool, used: ByteCount) -> Option<pb::RebuildEstimate> {
    let estimate = state.rebuild().estimate(pool, used)?;
    Some(pb::RebuildEstimate {
        partners: estimate.partners,
        seconds: estimate.time.as_secs(),
        bytes_per_second: estimate.rate,
    })
}

/// Converts a pool's scrub status. For a running scrub, adds the progress that the devices report.
fn scrub_status(state: &State, pool: &Pool, scrub: PoolScrub, disks: &DiskReports) -> pb::PoolScrub {
    let mut found = scrub.found;
    if scrub.is_running() {
        for device in state.all_devices().filter(|device| device.pool == Some(pool.id)) {
            let Some((_, reported)) = disks.get(&device.id).filter(|(_, reported)| reported.pass == scrub.pass) else {
                continue;
            };
            found.chunks += reported.found.chunks;
            found.bad_blocks += reported.found.bad_blocks;
            found.mismatches += reported.found.mismatches;
            found.unreadable_chunks += reported.found.unreadable_chunks;
        }
    }
    pb::PoolScrub {
        pass: scrub.pass,
        started_at_ms: scrub.started.wall_ms,
        ended_at_ms: scrub.ended.map(|ended| ended.wall_ms),
        chunks: found.chunks,
        bad_blocks: found.bad_blocks,
        mismatches: found.mismatches,
        unreadable_chunks: found.unreadable_chunks,
    }
}

/// The number of placement groups of a server, by replica role. In a coded pool its shards count too.
#[derive(Clone, Copy, Default)]
struct PgCounts {
    primary: u32,
    in_sync: u32,
    joining: u32,
}

/// Counts PGs for all servers in one pass, because there may be millions.
fn pg_counts_by_server(state: &State) -> BTreeMap<SdsId, PgCounts> {
    let mut pg_counts: BTreeMap<SdsId, PgCounts> = BTreeMap::new();
    let server = |device: DeviceId| state.device(device).map(|device| device.sds);
    for pg in state.all_pgs() {
        if let Some(sds) = pg.config.primary.and_then(server) {
            pg_counts.entry(sds).or_default().primary += 1;
        }
        // A server counts once per PG, however many of its devices hold a replica of it.
        let in_sync: BTreeSet<SdsId> = match pg.coding {
            None => pg.config.in_sync.iter().map(|member| member.sds).collect(),
            Some(_) => {
                let whole = pg.complete_holders().filter(|id| pg.is_whole_on(*id)).filter_map(|id| state.device(id));
                whole.filter(|device| device.alive).map(|device| device.sds).collect()
            }
        };
        in_sync.into_iter().for_each(|sds| pg_counts.entry(sds).or_default().in_sync += 1);
        let joining: BTreeSet<SdsId> = state.erasure().unfilled_devices(pg).map(|device| device.sds).collect();
        joining.into_iter().for_each(|sds| pg_counts.entry(sds).or_default().joining += 1);
    }
    pg_counts
}

fn sds_row(
    state: &State,
    soft_state: &convert::SoftState<'_>,
    pg_counts: &BTreeMap<SdsId, PgCounts>,
    sds: &Sds,
) -> pb::SdsRow {
    let component = Component { kind: Kind::Sds, id: sds.id.get() };
    let pg_counts = pg_counts.get(&sds.id).copied().unwrap_or_default();
    pb::SdsRow {
        sds: Some(convert::sds(sds)),
        devices: state.devices_of(sds.id).map(|device| convert::listed_device(state, device)).collect(),
        status: convert::status_of(state, component, sds.registration.is_some()),
        component: Some(convert::sds_component(state, soft_state, sds)),
        pgs_primary: pg_counts.primary,
        pgs_in_sync: pg_counts.in_sync,
        pgs_joining: pg_counts.joining,
    }
}
