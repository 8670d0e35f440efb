//! Gives the cluster's data and clients to the planner of [`pflex_links`], which decides who is cut off (safety rule
//! S40).

use std::collections::{BTreeMap, BTreeSet};

use pflex_links::{Evidence, Layout, LinkEnd, PgShape, Plan};
use pflex_proto::ids::{DeviceId, SdcId, SdsId};

use crate::state::{State, model::Pg};

/// What the leader hears of now.
#[derive(Debug, Default)]
pub struct Running {
    /// The clients and the servers, whether or not they are marked down.
    pub processes: BTreeSet<LinkEnd>,
    /// The devices that would return to service with their server, which is marked down.
    pub withheld_devices: BTreeSet<DeviceId>,
}

/// Plans for the faults in `evidence`, and for the servers that refuse a client.
pub fn plan(state: &State, mut evidence: Evidence, running: &Running, before: &Plan) -> Plan {
    evidence.clients.extend(state.health().unreachable_servers().map(|(sdc, server)| ((sdc.id, server.sds), true)));
    if evidence.is_empty() { Plan::default() } else { pflex_links::plan(&layout(state, running), &evidence, before) }
}

fn layout(state: &State, running: &Running) -> Layout {
    let servers = state.all_sds().filter(|sds| running.processes.contains(&LinkEnd::Server(sds.id)));
    let mut layout = Layout { servers: servers.map(|sds| (sds.id, sds.fault_set)).collect(), ..Layout::default() };
    let devices = state.all_devices().filter(|device| device.alive || running.withheld_devices.contains(&device.id));
    let servers = devices.filter(|it| layout.servers.contains_key(&it.sds)).map(|it| (it.id, it.sds)).collect();
    for shape in state.all_pgs().filter_map(|pg| shape(state, pg, &servers)) {
        *layout.pgs.entry(shape).or_default() += 1;
    }
    for sdc in state.all_sdcs() {
        let claim = sdc.nvme_host.as_ref().and_then(|host| host.claim.as_ref());
        let client = claim.map_or(sdc.id, |claim| SdcId(claim.gateway_id));
        if running.processes.contains(&LinkEnd::Client(client)) {
            for volume in state.mappings_to(sdc.id).filter_map(|mapping| state.volume(mapping.volume)) {
                layout.clients.entry(client).or_default().insert(volume.pool);
            }
        }
    }
    layout
}

fn shape(state: &State, pg: &Pg, servers: &BTreeMap<DeviceId, SdsId>) -> Option<PgShape> {
    let servers_of = |devices: &mut dyn Iterator<Item = DeviceId>| {
        let servers: BTreeSet<SdsId> = devices.filter_map(|device| servers.get(&device).copied()).collect();
        Vec::from_iter(servers)
    };
    // A replica that has lost its unflushed writes waits for one that may still have them (safety rule S14).
    let can_serve = |device: &DeviceId| pg.config.primary.is_some() || !pg.lost_unflushed.contains(device);
    Some(PgShape {
        pool: pg.id.pool,
        replicas: servers_of(&mut pg.replicas.iter().copied().filter(|device| pg.has_replica_on(*device))),
        in_sync: servers_of(&mut pg.complete_replicas().iter().map(|member| member.device).filter(can_serve)),
        min_in_sync: state.pool(pg.id.pool)?.min_in_sync as usize,
        holders: servers_of(&mut pg.complete_holders()),
        min_holders: pg.scheme().map_or(0, |scheme| scheme.data_shards()),
    })
}
