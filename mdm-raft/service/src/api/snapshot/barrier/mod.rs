//! The leader's side of snapshot barriers and volume moves: one stream per server, and the reports received on it.
//!
//! The `driver` task acts on open barriers and moves; `reconciler::snapshot::barrier` makes the decisions. Usage counts
//! go to `liveness`. All of this is soft state of one leader term: a server resends everything on a new stream.
//!
//! **Lock order:** the replicated state first, then the lock of [`Barriers`].

mod driver;
mod flatten;
mod shrink;

use std::{
    collections::{BTreeSet, HashMap},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use pflex_common::certificate::ProcessRole;
use pflex_mdm_core::{
    planner::barrier::{AttemptId, AttemptInput, BarrierCoordinator, Order},
    state::{
        State,
        model::{BarrierId, Component, Kind},
    },
};
use pflex_proto::{
    grpc_error_status::{self, Reason},
    ids::{DeviceId, LayerId, Member, ProcessId, SdsId, VtreeId},
    pb::{
        self, CutStep, LayersOrder, LayersReport, cuts_server::Cuts as CutsService, layers_order, layers_report::Report,
    },
};
use tokio::sync::{Notify, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use self::shrink::{DataQueries, data_beyond_message};
use super::schedules::Schedules;
use crate::api::{Call, Mdm};

/// The maximum number of snapshot barrier orders queued for one server: enough for one per device in dozens of
/// concurrent barriers.
const MAX_ORDERS: usize = 4096;

type Orders = mpsc::Sender<Result<LayersOrder, Status>>;

/// Serves `Cuts`, and drives snapshot barriers and volume moves.
#[derive(Clone)]
pub(crate) struct Barriers {
    mdm: Mdm,
    schedules: Schedules,
    /// The servers' streams, and their latest reports.
    state: Arc<Mutex<StreamsState>>,
    /// Wakes the task that drives snapshot barriers when a server's report arrives.
    report_arrived: Arc<Notify>,
}

#[derive(Debug, Default)]
struct StreamsState {
    streams: HashMap<SdsId, Orders>,
    barriers: BarrierCoordinator,
    layers: HashMap<DeviceId, pb::DeviceLayers>,
    /// A device has applied another revision of the snapshot trees, which all servers must learn.
    has_unsent_revisions: bool,
    /// The servers that get the revisions next.
    awaiting_revisions: BTreeSet<SdsId>,
    data_queries: DataQueries,
}

#[tonic::async_trait]
impl CutsService for Barriers {
    type FollowStream = ReceiverStream<Result<LayersOrder, Status>>;

    async fn follow(&self, request: Request<Streaming<LayersReport>>) -> Result<Response<Self::FollowStream>, Status> {
        let call = &Call::of(&request)?;
        let term = self.mdm.await_leader().await?;
        let mut reports = request.into_inner();
        let Some(Report::Hello(hello)) = reports.message().await?.and_then(|first| first.report) else {
            return Err(grpc_error_status::status(
                Reason::Invalid,
                "protocol error: a server's snapshot barrier stream (write pauses for volume snapshots) must \
                     begin with a hello message",
            ));
        };
        call.check_caller_identity(ProcessRole::Sds, hello.sds_id)?;
        let sds = SdsId(hello.sds_id);
        let process = ProcessId::from_slice(&hello.process_id).map_err(|why| {
            grpc_error_status::status(Reason::Invalid, format!("server #{sds} sent an invalid process id: {why}"))
        })?;
        let (orders, receiver) = mpsc::channel(MAX_ORDERS);
        // A stream that the server has given up may be handled after its successor, and displace it. The table has the
        // only sender, so the displaced stream ends, and the server opens another.
        let own = orders.downgrade();
        self.if_registered(sds, process, |state, streams| streams.connect(state, sds, orders))?;
        self.mdm.record_layer_support(Component { kind: Kind::Sds, id: sds.get() }, process);
        let service = self.clone();
        tokio::spawn(async move {
            let end = service.serve_stream((sds, process), term, reports).await;
            let Some(orders) = own.upgrade() else { return };
            if let Err(why) = end {
                // If the queue of snapshot barrier orders is full, the server sees its stream end without the error.
                drop(orders.try_send(Err(why)));
            }
            service.lock_state().streams.retain(|_, stream| !stream.same_channel(&orders));
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }
}

impl Barriers {
    pub(in crate::api) fn new(mdm: &Mdm, schedules: &Schedules) -> Self {
        Self { mdm: mdm.clone(), schedules: schedules.clone(), state: Arc::default(), report_arrived: Arc::default() }
    }

    /// Handles a server's reports until the stream ends, leadership is lost or this MDM shuts down.
    async fn serve_stream(
        &self,
        (sds, process): (SdsId, ProcessId),
        term: u64,
        mut reports: Streaming<LayersReport>,
    ) -> Result<(), Status> {
        let mut leader = self.mdm.group().leader();
        loop {
            let report = tokio::select! {
                () = self.mdm.shutdown().cancelled() => return Ok(()),
                _ = leader.wait_for(|view| !view.is_leader || view.term != term) => break,
                report = reports.message() => report?,
            };
            let Some(LayersReport { report }) = report else { return Ok(()) };
            self.if_registered(sds, process, |state, streams| match report {
                Some(Report::Census(count)) => self.mdm.liveness().record_usage(state, sds, count),
                report => streams.handle_report(state, sds, report),
            })?;
            self.report_arrived.notify_one();
        }
        Err(self.mdm.not_leader())
    }

    /// Runs `handle` only if `process` is the server's most recently registered process.
    fn if_registered(
        &self,
        sds: SdsId,
        process: ProcessId,
        handle: impl FnOnce(&State, &mut StreamsState),
    ) -> Result<(), Status> {
        self.mdm.read_local(|state| {
            if !state.sds(sds).is_some_and(|row| row.runs(process)) {
                let what =
                    format!("server #{sds}: this process is not the most recently registered one; register first");
                return Err(grpc_error_status::status(Reason::StaleEpoch, what));
            }
            handle(state, &mut self.lock_state());
            Ok(())
        })
    }

    /// Returns the progress that live devices report for a volume move.
    pub(in crate::api) fn move_progress(&self, state: &State, to_tree: VtreeId) -> Vec<pb::MoveProgress> {
        self.lock_state()
            .progress(state)
            .into_iter()
            .filter(|report| report.to_tree_id == to_tree.get())
            .cloned()
            .collect()
    }

    fn lock_state(&self) -> MutexGuard<'_, StreamsState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl StreamsState {
    fn connect(&mut self, state: &State, sds: SdsId, orders: Orders) {
        self.streams.insert(sds, orders);
        self.awaiting_revisions.insert(sds);
        self.send(state, self.barriers.unanswered().into_iter().filter(|(_, order)| server_of(*order) == sds));
    }

    /// Handles a server's report on snapshot barriers, volume moves or usage. Ignores reports about another server's
    /// devices.
    fn handle_report(&mut self, state: &State, sds: SdsId, report: Option<Report>) {
        let is_own = |device: u32| state.device(DeviceId(device)).is_some_and(|device| device.sds == sds);
        match report {
            Some(Report::Cut(answer)) => self.handle_barrier_reply(state, sds, &answer),
            Some(Report::Layers(layers)) if is_own(layers.device_id) => {
                let revision = layers.trees_revision;
                let before = self.layers.insert(DeviceId(layers.device_id), layers);
                self.has_unsent_revisions |= before.is_none_or(|before| before.trees_revision != revision);
            }
            Some(Report::Data(answer)) if is_own(answer.device_id) => self.data_queries.receive(&answer),
            Some(Report::Hello(_) | Report::Layers(_) | Report::Census(_) | Report::Data(_)) | None => {}
        }
    }

    fn handle_barrier_reply(&mut self, state: &State, sds: SdsId, answer: &pb::CutAnswer) {
        let id = AttemptId { barrier: BarrierId(answer.cut_id), attempt: answer.attempt };
        let device = answer.device.as_ref().map(Member::from).filter(|device| device.sds == sds);
        let input = match (answer.step(), device, answer.data_at_byte) {
            (CutStep::Prepare, ..) => AttemptInput::Prepared(sds),
            (CutStep::Close, Some(device), _) => AttemptInput::Closed(device),
            (CutStep::Open, Some(device), _) => AttemptInput::Opened(device, answer.unbroken),
            (CutStep::Settle, Some(device), None) => {
                AttemptInput::Settled(device, Some(answer.unwritten_from_layer).filter(|it| *it != 0).map(LayerId))
            }
            (CutStep::Settle, Some(_), Some(at)) => {
                return self.barriers.give_up(id, pb::ErrorCause::DataBeyondEnd, data_beyond_message(at));
            }
            (CutStep::Unspecified, ..) | (_, None, _) => return,
        };
        // Send the next orders directly, not through the driver task, because application writes are paused until the
        // primaries get the order to resume.
        let orders = self.barriers.handle_reply(id, input);
        self.send(state, orders);
    }

    fn send(&self, state: &State, orders: impl IntoIterator<Item = (AttemptId, Order)>) {
        for (id, order) in orders {
            let (step, device_ids, revision) = match order {
                Order::Prepare(sds, revision) => {
                    (CutStep::Prepare, devices_in_barrier(state, sds, id.barrier), revision.get())
                }
                Order::Close(member) => (CutStep::Close, vec![member.device.get()], 0),
                Order::Open(member) => (CutStep::Open, vec![member.device.get()], 0),
            };
            let message =
                pb::CutOrder { cut_id: id.barrier.0, attempt: id.attempt, step: step.into(), device_ids, revision };
            self.queue_order(server_of(order), layers_order::Order::Cut(message));
        }
    }

    /// Queues an order for a server. A disconnected server gets it on reconnecting; a full queue drops it, and the
    /// snapshot barrier attempt fails.
    fn queue_order(&self, sds: SdsId, order: layers_order::Order) {
        if let Some(stream) = self.streams.get(&sds) {
            drop(stream.try_send(Ok(LayersOrder { order: Some(order) })));
        }
    }

    fn progress(&self, state: &State) -> Vec<&pb::MoveProgress> {
        let alive = self.layers.iter().filter(|(id, _)| state.device(**id).is_some_and(|device| device.alive));
        alive.flat_map(|(_, layers)| &layers.moves).collect()
    }
}

const fn server_of(order: Order) -> SdsId {
    match order {
        Order::Prepare(sds, _) => sds,
        Order::Close(member) | Order::Open(member) => member.sds,
    }
}

/// Returns the server's live devices in the pools of a snapshot barrier, so that a hung device of another pool does not
/// delay it.
fn devices_in_barrier(state: &State, sds: SdsId, barrier: BarrierId) -> Vec<u32> {
    let volumes = state.snapshots().barrier(barrier).into_iter().flat_map(|barrier| &barrier.volumes);
    let pools: BTreeSet<_> = volumes.filter_map(|entry| state.volume(entry.volume)).map(|volume| volume.pool).collect();
    let devices =
        state.devices_of(sds).filter(|device| device.alive && device.pool.is_some_and(|pool| pools.contains(&pool)));
    devices.map(|device| device.id.get()).collect()
}
