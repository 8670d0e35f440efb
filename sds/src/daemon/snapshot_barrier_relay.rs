//! The stream on which the MDM leader orders snapshot barriers and receives the devices' reports about layers.
//!
//! This module only relays messages. The stream is separate from the heartbeats, which are answered once a second and
//! may be dropped, because applications are blocked during a barrier. It connects to the leader that the heartbeats
//! have found.

use std::{collections::HashSet, sync::Arc, time::Duration};

use pflex_common::{map::Watcher, mdm::Connection};
use pflex_proto::pb::{
    CutAnswer, CutOrder, CutStep, DeviceCensus, DeviceLayers, LayersHello, LayersReport, cuts_client::CutsClient,
    layers_order::Order, layers_report::Report,
};
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep_until, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::Server;
use crate::worker::{Command, DeviceHandle};

/// Capacity of the queue to the MDM leader: three replies from each device for a few dozen concurrent snapshot
/// barriers.
const MAX_REPORTS: usize = 4096;
/// While more messages than this are queued for the MDM leader, status reports are held back and only replies to
/// snapshot barrier orders are sent.
const MAX_BACKLOG: usize = 32;
/// Interval at which the snapshot barrier relay checks for new devices, or for space in its report queue.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Delay before reconnecting to the same MDM leader, which may run a release without snapshots.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// Timeout for the MDM leader to accept the snapshot barrier stream.
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for the prepare step of a snapshot barrier. The MDM leader has abandoned the attempt by then.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(15);

/// Keeps the snapshot barrier stream open to the current MDM leader until the task is aborted.
pub(super) async fn run(server: Arc<Server>, map: Watcher) {
    let mut leader = server.leader.subscribe();
    loop {
        let connection = leader.borrow_and_update().clone();
        tokio::select! {
            _ = leader.changed() => {}
            () = stream_with_retry(&server, &map, connection) => {}
        }
    }
}

async fn stream_with_retry(server: &Server, map: &Watcher, leader: Option<Connection>) {
    let Some(connection) = leader else { return std::future::pending().await };
    loop {
        let ended = run_stream(server, map, connection.clone()).await;
        tracing::debug!(
            ?ended,
            "the MDM's stream of snapshot barriers (write pauses for volume snapshots) ended; reconnecting"
        );
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

async fn run_stream(server: &Server, map: &Watcher, connection: Connection) -> Result<(), Status> {
    let (leader, reports) = mpsc::channel(MAX_REPORTS);
    let hello = LayersHello { sds_id: server.id.0, process_id: server.process.as_bytes().to_vec() };
    send_report(&leader, Report::Hello(hello)).await;
    let opened = timeout(OPEN_TIMEOUT, CutsClient::new(connection).follow(ReceiverStream::new(reports))).await;
    let mut orders =
        opened.map_err(|_| Status::deadline_exceeded("the MDM leader did not respond in time"))??.into_inner();
    // The reporting and prepare tasks are aborted when the stream to the MDM leader ends.
    let mut tasks = JoinSet::new();
    let mut reporting = HashSet::new();
    let mut poll = tokio::time::interval(POLL_INTERVAL);
    loop {
        tokio::select! {
            order = orders.message() => {
                let Some(order) = order? else { return Ok(()) };
                forward_order(server, order.order, &leader, &mut tasks);
            }
            _ = poll.tick() => {
                for device in server.devices().iter().filter(|device| reporting.insert(device.own)) {
                    tasks.spawn(report(device, map, leader.clone()));
                }
            }
            Some(_) = tasks.join_next() => {}
        }
    }
}

/// Forwards the MDM leader's snapshot barrier order to the data threads. A thread with a full queue is hung; its order
/// is dropped and the snapshot attempt fails.
fn forward_order(server: &Server, order: Option<Order>, leader: &mpsc::Sender<LayersReport>, tasks: &mut JoinSet<()>) {
    let devices = server.devices();
    match order {
        Some(Order::Cut(order)) => {
            let named = devices.iter().filter(|device| order.device_ids.contains(&device.own.device.0));
            if order.step() == CutStep::Prepare {
                tasks.spawn(prepare(named.cloned().collect(), order, leader.clone()));
                return;
            }
            for device in named {
                device.try_send(Command::Barrier(order.clone(), leader.clone()));
            }
        }
        Some(Order::InForce(in_force)) => {
            let reported = Arc::new(in_force.devices);
            for device in devices.iter() {
                device.try_send(Command::TreesInForce(Arc::clone(&reported)));
            }
        }
        Some(Order::Data(query)) => {
            for device in devices.iter().filter(|device| device.own.device.0 == query.device_id) {
                device.try_send(Command::FindData(query, leader.clone()));
            }
        }
        // Ignore an unknown kind of snapshot barrier order, which comes from an MDM of a newer release.
        None => {}
    }
}

/// Acknowledges a snapshot barrier's prepare step to the MDM leader, once all these devices enforce the cluster map
/// revision that the order names (layer rule L2).
async fn prepare(devices: Vec<DeviceHandle>, order: CutOrder, leader: mpsc::Sender<LayersReport>) {
    let CutOrder { cut_id, attempt, step, revision, .. } = order;
    for device in devices {
        let mut in_force = device.counters.in_force.subscribe();
        if !matches!(timeout(PREPARE_TIMEOUT, in_force.wait_for(|at| at.0 >= revision)).await, Ok(Ok(_))) {
            return;
        }
    }
    send_report(&leader, Report::Cut(CutAnswer { cut_id, attempt, step, ..CutAnswer::default() })).await;
}

/// Reports a device's snapshot layer status and space usage to the MDM leader, again on each change, until the device
/// is closed.
fn report(
    device: &DeviceHandle,
    map: &Watcher,
    leader: mpsc::Sender<LayersReport>,
) -> impl Future<Output = ()> + use<> {
    let device_id = device.own.device.0;
    let mut layers = device.counters.layers.subscribe();
    let mut usage = device.counters.usage.subscribe();
    layers.mark_changed();
    usage.mark_changed();
    // All devices report to a new leader. At once, their counts would delay the heartbeats of a large cluster.
    let spread = map.borrow().as_ref().map(|map| map.usage_spread(usage.borrow().volumes.len()));
    let first_count_at = Instant::now() + spread.unwrap_or_default().mul_f64(rand::random());
    async move {
        loop {
            // Wait until the queue to the MDM leader is short: a space usage report can be large, and only the newest
            // matters.
            while leader.capacity() < MAX_REPORTS - MAX_BACKLOG {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            let counted = async {
                sleep_until(first_count_at).await;
                usage.changed().await
            };
            let report = tokio::select! {
                Ok(()) = layers.changed() => Report::Layers(DeviceLayers { device_id, ..layers.borrow().clone() }),
                Ok(()) = counted => Report::Census(DeviceCensus { device_id, ..usage.borrow().clone() }),
                else => return,
            };
            send_report(&leader, report).await;
        }
    }
}

async fn send_report(leader: &mpsc::Sender<LayersReport>, report: Report) {
    // If the stream to the MDM leader has ended, the next stream reports everything again.
    drop(leader.send(LayersReport { report: Some(report) }).await);
}
