//! Replaces outdated MDM and server pods one at a time, under the conditions of `pflex cluster upgrade-check`.

use pflex_proto::{health::Code, pb::ComponentKind};

use super::{
    error::Error,
    kubernetes::Kubernetes,
    objects::{Pod, REVISION_LABEL, Role},
    readiness_gate,
    view::{ACTIVE, View, is_up},
};

/// The next step of a rolling update.
#[derive(Debug)]
pub(super) enum Step<'a> {
    Done,
    Wait(String),
    Evict(&'a Pod),
    /// The pod is down already. Its budget refuses an eviction, because its peers are not redundant without it.
    Delete(&'a Pod),
}

pub(super) fn next_step(view: &View) -> Step<'_> {
    let mut pods = Vec::new();
    let mut outdated = Vec::new();
    let mut obstacle = None;
    for set in [&view.mdms, &view.servers] {
        if set.status.observed_generation < set.metadata.generation || set.status.update_revision.is_empty() {
            return Step::Done;
        }
        for name in set.pod_names().rev() {
            let Some(pod) = view.pod(&name).filter(|pod| !pod.is_terminating()) else {
                obstacle = Some(format!("pod {name} is being recreated"));
                continue;
            };
            pods.push(pod);
            if pod.metadata.labels.get(REVISION_LABEL) != Some(&set.status.update_revision) {
                outdated.push(pod);
            }
        }
    }
    // The leader is the last of the MDMs, so that the update causes only one election.
    outdated.sort_by_key(|pod| {
        (pod.role() != Some(Role::Mdm), view.member_in(pod).is_some_and(|member| member.id == view.status.leader))
    });
    let Some(&first) = outdated.first() else { return Step::Done };
    if let Some(obstacle) = obstacle {
        return Step::Wait(obstacle);
    }
    let is_outdated = |pod: &Pod| outdated.iter().any(|other| other.name() == pod.name());
    let is_down = |pod: &Pod| !pod.daemon().is_some_and(|daemon| daemon.ready) && !view.is_reachable(pod);
    // An updated pod that is down may mean that the new revision is broken, so no other pod may get it.
    if let Some(pod) = pods.iter().find(|pod| is_down(pod) && !is_outdated(pod)) {
        return Step::Wait(format!("pod {} is down", pod.name()));
    }
    if let Some(pod) = outdated.iter().find(|pod| is_down(pod)) {
        return Step::Delete(pod);
    }
    let is_ready = |pod: &Pod| pod.is_ready() && readiness_gate::assess(view, pod).is_ok();
    // A pod that is unready although its daemon works, as with a broken sidecar, would block all others.
    let next = outdated.iter().copied().find(|pod| !pod.is_ready()).unwrap_or(first);
    if let Some(obstacle) = cluster_obstacle(view) {
        return Step::Wait(obstacle);
    }
    match pods.iter().find(|pod| pod.name() != next.name() && !is_ready(pod)) {
        Some(pod) => Step::Wait(format!("pod {} is not ready", pod.name())),
        None => Step::Evict(next),
    }
}

/// Returns why no pod may restart. Covers MDMs and servers outside Kubernetes too, which have no readiness gate.
fn cluster_obstacle(view: &View) -> Option<String> {
    let status = &view.status;
    if let Some(member) = status
        .members
        .iter()
        .filter(|member| !member.spare)
        .find(|member| !is_up(member) || readiness_gate::is_behind(member))
    {
        return Some(format!("mdm{} is down or catching up", member.id));
    }
    if status.has(Code::QuorumAtRisk) {
        return Some("the quorum may not survive a restart; see `pflex status`".to_owned());
    }
    let mut servers = status.components.iter().filter(|one| one.kind() == ComponentKind::Sds && one.registrations > 0);
    if let Some(server) = servers.find(|server| server.status != ACTIVE) {
        return Some(format!("server {} is not active; start it, or drain and remove it", server.name));
    }
    if let Some(obstacle) = view.server_restart_obstacle() {
        return Some(obstacle.to_owned());
    }
    let is_degraded = status.pgs_degraded > 0 || status.pgs_unavailable > 0;
    is_degraded.then(|| "placement groups are degraded; see `pflex pg list --unhealthy`".to_owned())
}

/// Executes a step. Returns the reason if the update must wait.
pub(super) async fn reconcile(kubernetes: &Kubernetes, step: Step<'_>) -> Result<Vec<String>, Error> {
    match step {
        Step::Done => {}
        Step::Wait(obstacle) => return Ok(vec![format!("the rolling update is waiting: {obstacle}")]),
        Step::Evict(pod) => match kubernetes.evict(pod).await {
            Ok(()) => tracing::info!("evicted the outdated pod {}", pod.name()),
            Err(Error::Refused { code: 429, .. }) => {
                return Ok(vec![format!("the rolling update is waiting for the disruption budget of {}", pod.name())]);
            }
            Err(error) => return Err(error),
        },
        Step::Delete(pod) => {
            kubernetes.delete(pod).await?;
            tracing::info!("deleted the outdated pod {}, which was down", pod.name());
        }
    }
    Ok(Vec::new())
}

#[cfg(test)]
mod tests {
    use super::{super::testing::healthy, *};

    fn upgraded() -> View {
        let mut view = healthy();
        view.mdms.status.update_revision = "new".into();
        view.servers.status.update_revision = "new".into();
        view
    }

    fn update(view: &mut View, pod: &str) {
        view.pod_mut(pod).metadata.labels.insert(REVISION_LABEL.into(), "new".into());
    }

    fn step_after(change: impl FnOnce(&mut View)) -> String {
        let mut view = upgraded();
        change(&mut view);
        match next_step(&view) {
            Step::Done => "done".to_owned(),
            Step::Wait(_) => "wait".to_owned(),
            Step::Evict(pod) => format!("evict {}", pod.name()),
            Step::Delete(pod) => format!("delete {}", pod.name()),
        }
    }

    #[test]
    fn followers_go_first_then_the_leader_then_the_servers() {
        let mut view = upgraded();
        let mut order = Vec::new();
        view.status.leader = 2;
        while let Step::Evict(pod) = next_step(&view) {
            let name = pod.name().to_owned();
            update(&mut view, &name);
            order.push(name);
        }
        assert_eq!(order, ["r-mdm-2", "r-mdm-0", "r-mdm-1", "r-sds-2", "r-sds-1", "r-sds-0"]);
        assert!(matches!(next_step(&view), Step::Done));
    }

    #[test]
    fn each_obstacle_stops_the_update() {
        assert_eq!(step_after(|_| {}), "evict r-mdm-2");
        let obstacles: [fn(&mut View); 11] = [
            View::colocate_shards,
            |view| view.status.pgs_degraded = 1,
            |view| view.status.pgs_unavailable = 1,
            |view| view.status.recovering = true,
            |view| view.status.members[2].lag = 5_000,
            |view| view.status.members[2].state = "unreachable".into(),
            |view| view.status.components[0].status = "DOWN".into(),
            |view| view.status.components[0].heard_ms_ago = None,
            |view| view.pod_mut("r-sds-0").terminate(),
            |view| view.pods.retain(|pod| pod.name() != "r-mdm-1"),
            |view| {
                update(view, "r-sds-0");
                view.pod_mut("r-sds-0").status.conditions.clear();
            },
        ];
        for (index, obstacle) in obstacles.into_iter().enumerate() {
            assert_eq!(step_after(obstacle), "wait", "obstacle {index}");
        }
        assert_eq!(step_after(|view| view.mdms.metadata.generation += 1), "done", "the revision is not known yet");
    }

    #[test]
    fn an_outdated_pod_that_is_down_is_replaced_although_the_cluster_is_degraded() {
        let step = step_after(|view| {
            view.stop("r-sds-1");
            view.status.pgs_degraded = 9;
        });
        assert_eq!(step, "delete r-sds-1");
        assert_eq!(step_after(|view| view.stop("r-mdm-1")), "delete r-mdm-1");
    }

    #[test]
    fn a_revision_that_does_not_start_spreads_to_no_other_pod() {
        let step = step_after(|view| {
            update(view, "r-mdm-2");
            view.stop("r-mdm-2");
            view.stop("r-sds-1");
        });
        assert_eq!(step, "wait");
    }

    #[test]
    fn an_unready_pod_whose_daemon_works_is_evicted_first() {
        assert_eq!(step_after(|view| view.pod_mut("r-mdm-1").status.conditions.clear()), "evict r-mdm-1");
    }

    #[test]
    fn a_single_mdm_is_updated() {
        let step = step_after(|view| {
            view.mdms.spec.replicas = 1;
            view.status.members.truncate(1);
        });
        assert_eq!(step, "evict r-mdm-0");
    }
}
