//! Acts on the reported links (safety rule S40): makes the plan, marks down the servers that it cuts off, and moves the
//! leadership off bad links and off a witness.

use std::{collections::BTreeMap, time::Duration};

use pflex_links::{Evidence, LinkEnd, Plan, better_leader};
use pflex_mdm_core::{
    command::Body,
    planner::{links, voters::successor_of_witness},
    state::{State, model::Setting},
};
use pflex_mdm_raft::RaftGroup;
use pflex_proto::ids::SdsId;
use tokio::time::Instant;

use super::verdicts::verdict_commands;
use crate::liveness::{Liveness, links::describe_peers, tracker::LivenessVerdict};

/// An MDM that acknowledged the leader within this time runs.
const MAX_MDM_SILENCE: Duration = Duration::from_millis(500);
/// The least time between two transfers of the leadership, and before a new leader makes one.
const TRANSFER_GAP: Duration = Duration::from_secs(5);

/// The leader's loop over the links, for one term.
pub(super) struct LinkReconciler<'a> {
    group: &'a RaftGroup,
    liveness: &'a Liveness,
    /// When the leadership was last moved, and the table pruned.
    paced_at: Instant,
}

impl<'a> LinkReconciler<'a> {
    pub(super) fn new(group: &'a RaftGroup, liveness: &'a Liveness) -> Self {
        Self { group, liveness, paced_at: Instant::now() }
    }

    /// Returns the commands of a new plan, if one was due.
    pub(super) async fn poll(&mut self) -> Option<Vec<Body>> {
        let (_, (max_hold, has_refusals, is_recovering)) = self.group.read_stale(|state| {
            let max_hold = Duration::from_millis(state.settings().get(Setting::ReadmissionMost));
            (max_hold, state.health().unreachable_servers().next().is_some(), state.is_recovering())
        });
        let peers = self.group.since_peer_contact().into_iter();
        let running = peers.filter(|(_, silence)| silence.is_some_and(|it| it < MAX_MDM_SILENCE)).map(|(id, _)| id);
        let evidence = {
            let (mut arbiter, now) = self.liveness.links();
            running
                .chain([self.group.identity().node])
                .for_each(|id| arbiter.table.record_contact(now, LinkEnd::Mdm(id)));
            arbiter.refresh(now, max_hold, has_refusals)
        };
        if self.paced_at.elapsed() >= TRANSFER_GAP {
            self.paced_at = Instant::now();
            self.lead_from_good_links().await;
        }
        // A cluster that waits for the end of a restore needs every server.
        let evidence = evidence.map(|evidence| if is_recovering { Evidence::default() } else { evidence })?;
        let (state, plan) = self.plan(evidence).await?;
        let verdicts = self.verdicts(&state, &plan);
        self.liveness.links().0.adopt(plan);
        Some(verdict_commands(verdicts))
    }

    async fn plan(&self, evidence: Evidence) -> Option<(State, Plan)> {
        let (_, state) = self.group.read_stale(State::clone);
        let down = state.all_sds().filter(|sds| !sds.alive);
        let withheld_devices = down.flat_map(|sds| self.liveness.working_devices(&state.settings(), sds.id)).collect();
        let (running, before) = {
            let (arbiter, now) = self.liveness.links();
            let servers = state.all_sds().map(|sds| LinkEnd::Server(sds.id));
            let all = servers.chain(state.all_sdcs().map(|sdc| LinkEnd::Client(sdc.id)));
            let processes = all.filter(|node| arbiter.table.is_present(now, *node)).collect();
            (links::Running { processes, withheld_devices }, arbiter.plan().clone())
        };
        // A pass over all PGs must not delay failure detection.
        let planned = tokio::task::spawn_blocking(move || {
            let plan = links::plan(&state, evidence, &running, &before);
            (state, plan)
        });
        planned.await.inspect_err(|error| tracing::error!("cannot plan for the network's faults: {error}")).ok()
    }

    fn verdicts(&self, state: &State, plan: &Plan) -> Vec<LivenessVerdict> {
        let mut faults: BTreeMap<LinkEnd, Vec<_>> = BTreeMap::new();
        let (arbiter, now) = self.liveness.links();
        for ((a, b), fault) in
            arbiter.table.faults(now).filter(|(it, _)| matches!(it, (LinkEnd::Server(_), LinkEnd::Server(_))))
        {
            faults.entry(a).or_default().push((b, fault));
            faults.entry(b).or_default().push((a, fault));
        }
        let verdict = |id: &SdsId| {
            let process = state.sds(*id).filter(|sds| sds.alive)?.registration.as_ref()?.process;
            let why = format!("it is cut off: {}", describe_peers(state, faults.get(&LinkEnd::Server(*id))?));
            Some(LivenessVerdict::Down { sds: *id, process, proven: false, why })
        };
        plan.down.iter().filter_map(verdict).collect()
    }

    async fn lead_from_good_links(&self) {
        let quorum = self.group.quorum();
        let voters: Vec<_> = quorum.voters().map(|voter| (voter.id, voter.is_up())).collect();
        let (better, of_witness) = {
            let (mut arbiter, now) = self.liveness.links();
            arbiter.table.prune(now);
            let is_bad = |a, b| arbiter.table.fault(now, LinkEnd::Mdm(a), LinkEnd::Mdm(b)).is_some();
            (better_leader(quorum.viewer, &voters, is_bad), successor_of_witness(&quorum, is_bad))
        };
        if let Some(successor) = better {
            tracing::warn!(%successor, "transferring the leadership, because this MDM's links lose packets");
            drop(self.group.transfer_leader(successor).await);
        } else if let Some(successor) = of_witness {
            tracing::info!(%successor, "transferring the leadership, because this MDM is a witness");
            drop(self.group.transfer_leader(successor).await);
        }
    }
}
