//! The readiness gate `pflex.io/redundant`, which makes the disruption budgets follow the cluster's redundancy.

use std::{
    collections::{BTreeSet, HashMap},
    time::Duration,
};

use pflex_admin::{
    Admin, mdm_list,
    pg::{self, PgState},
};
use pflex_common::{
    clock::{rfc3339, wall_ms},
    display::state_phrase,
};
use pflex_proto::pb::{ClusterMember, ClusterStatus, ComponentKind, Device, ListPgsRequest, ListRequest, Member, Pg};
use serde_json::json;

use super::{
    error::{Error, Warnings},
    kubernetes::Kubernetes,
    objects::{Container, Pod, Role},
    view::{ACTIVE, View, is_up, pod_of},
};

pub(super) const GATE: &str = "pflex.io/redundant";
/// An MDM more than this many Raft log entries behind is still catching up, as in `pflex cluster upgrade-check`.
const MAX_LAG: u64 = 1_024;

/// Returns the gate's message for the pod of an MDM or server: `Ok` if the condition is true, `Err` if it is false.
pub(super) fn assess(view: &View, pod: &Pod) -> Result<String, String> {
    if pod.is_terminating() {
        return Err("the pod is terminating".to_owned());
    }
    let Some(daemon) = pod.daemon() else {
        return Err(
            if pod.is_joining() { "the pod is joining the cluster" } else { "the daemon is not running" }.into()
        );
    };
    if pod.role() == Some(Role::Mdm) { assess_mdm(view, pod, daemon) } else { assess_server(view, pod, daemon) }
}

pub(super) fn is_behind(member: &ClusterMember) -> bool {
    member.role == "learner" || member.lag > MAX_LAG
}

fn assess_mdm(view: &View, pod: &Pod, daemon: &Container) -> Result<String, String> {
    let member = view.member_in(pod).ok_or("the MDM is not a member of the cluster; its log says why")?;
    let id = member.id;
    if !is_up(member) {
        return Err(format!("mdm{id} cannot be reached by the leader"));
    }
    if is_behind(member) {
        return Err(format!("mdm{id} is catching up"));
    }
    // The lag may be that of the previous process. Only a process that is in contact with a quorum passes its probe.
    if !daemon.ready {
        return Err(format!("mdm{id} has not passed its readiness probe"));
    }
    // The budget counts pods, so it cannot see that a member without one is down.
    let mut down = view.status.members.iter().filter(|other| !other.spare && !is_up(other));
    if let Some(other) = down.find(|other| view.mdms.pod_names().all(|name| name != pod_of(other))) {
        return Err(format!("mdm{0} is down and has no pod; run `pflex cluster remove-node {0}`", other.id));
    }
    Ok(format!("mdm{id} is a voter and has caught up"))
}

fn assess_server(view: &View, pod: &Pod, daemon: &Container) -> Result<String, String> {
    let name = pod.name();
    let server = view.component(ComponentKind::Sds, name).ok_or_else(|| format!("the cluster has no server {name}"))?;
    if server.status != ACTIVE {
        return Err(format!("server {name} {}", state_phrase(&server.status)));
    }
    // The message names the container, so that the next leader's operator knows which process was confirmed.
    let redundant = format!("server {name} is active and its placement groups are in sync ({})", daemon.id);
    let was_confirmed = pod.condition(GATE).is_some_and(|gate| gate.message == redundant);
    // A heartbeat that is newer than the container comes from its process, which has therefore registered.
    let has_reported = server.heard_ms_ago.is_some_and(|ago| Duration::from_millis(ago) < pod.seen_for);
    if !was_confirmed && !has_reported {
        return Err(format!("server {name} has sent no heartbeat since its container started"));
    }
    // This closes every server's gate, because a budget allows the eviction of its only unready pod.
    if let Some(obstacle) = view.server_restart_obstacle() {
        return Err(obstacle.to_owned());
    }
    if view.degraded_servers.contains(&server.id) {
        return Err(format!("placement groups of server {name} are degraded; see `pflex pg list --unhealthy`"));
    }
    Ok(redundant)
}

/// Returns the value of [`View::degraded_servers`].
pub(super) async fn read_degraded_servers(mdm: &Admin, status: &ClusterStatus) -> Result<BTreeSet<u32>, Error> {
    if status.pgs_degraded == 0 && status.pgs_unavailable == 0 {
        return Ok(BTreeSet::new());
    }
    let pgs = mdm_list!(mdm, pgs(ListPgsRequest::default()))?;
    let devices: Vec<_> =
        mdm_list!(mdm, sds(ListRequest::default()))?.into_iter().flat_map(|row| row.devices).collect();
    Ok(degraded_servers(&pgs, &devices))
}

fn degraded_servers(pgs: &[Pg], devices: &[Device]) -> BTreeSet<u32> {
    let devices: HashMap<_, _> = devices.iter().map(|device| (device.id, device)).collect();
    let is_in_service = |replica: &&Member| {
        devices.get(&replica.device_id).is_some_and(|device| device.alive && device.incarnation == replica.incarnation)
    };
    let is_degraded = |pg: &&Pg| {
        pg::state(pg, |id| devices.get(&id).is_some_and(|device| device.alive)) != PgState::Active
            || pg.in_sync.iter().filter(is_in_service).count() < pg::replica_count(pg)
    };
    let mut servers = BTreeSet::new();
    for pg in pgs.iter().filter(is_degraded) {
        servers.extend(pg.in_sync.iter().map(|replica| replica.sds_id));
        servers.extend(pg.replica_device_ids.iter().filter_map(|id| Some(devices.get(id)?.sds_id)));
    }
    servers
}

/// Updates the gates that differ from their assessment.
pub(super) async fn reconcile(kubernetes: &Kubernetes, view: &View) -> Result<Warnings, Error> {
    let has_gate = |pod: &&Pod| pod.spec.readiness_gates.iter().any(|gate| gate.condition_type == GATE);
    let mut outcome = Ok(Warnings::new());
    for pod in view.pods.iter().filter(has_gate) {
        let (status, reason, message) = match assess(view, pod) {
            Ok(message) => ("True", "Redundant", message),
            Err(message) => ("False", "NotRedundant", message),
        };
        let current = pod.condition(GATE).filter(|gate| gate.status == status);
        if current.is_some_and(|gate| gate.message == message) {
            continue;
        }
        let mut condition = json!({"type": GATE, "status": status, "reason": reason, "message": message});
        if current.is_none() {
            condition["lastTransitionTime"] = rfc3339(wall_ms()).into();
        }
        match kubernetes.set_condition(pod, condition).await {
            Ok(()) => tracing::info!("{GATE} of pod {} is {status}: {message}", pod.name()),
            // Continue, so that one failed update does not leave other pods wrongly marked as redundant.
            Err(error) => outcome = Err(error),
        }
    }
    outcome
}

#[cfg(test)]
mod tests {
    use pflex_proto::pb::ErasureScheme;

    use super::{
        super::{objects::Condition, testing::healthy},
        *,
    };

    /// Returns the pods that are not redundant after `change`.
    fn closed_after(change: impl FnOnce(&mut View)) -> Vec<String> {
        let mut view = healthy();
        change(&mut view);
        view.pods.iter().filter(|pod| assess(&view, pod).is_err()).map(|pod| pod.name().to_owned()).collect()
    }

    #[test]
    fn an_mdm_must_be_a_running_voter_that_has_caught_up() {
        assert!(closed_after(|_| {}).is_empty());
        assert_eq!(closed_after(|view| view.status.members[1].state = "unreachable".into()), ["r-mdm-1"]);
        assert_eq!(closed_after(|view| view.status.members[1].role = "learner".into()), ["r-mdm-1"]);
        assert_eq!(closed_after(|view| view.status.members[1].lag = MAX_LAG + 1), ["r-mdm-1"]);
        assert_eq!(closed_after(|view| drop(view.status.members.remove(1))), ["r-mdm-1"]);
        assert_eq!(
            closed_after(|view| view.pod_mut("r-mdm-1").status.container_statuses[0].ready = false),
            ["r-mdm-1"]
        );
        assert_eq!(closed_after(|view| view.pod_mut("r-mdm-1").terminate()), ["r-mdm-1"]);
    }

    #[test]
    fn a_down_member_without_a_pod_protects_the_other_mdms() {
        let closed = closed_after(|view| {
            view.mdms.spec.replicas = 2;
            view.stop("r-mdm-2");
            view.pods.retain(|pod| pod.name() != "r-mdm-2");
        });
        assert_eq!(closed, ["r-mdm-0", "r-mdm-1"]);
    }

    #[test]
    fn a_server_must_be_active_and_in_no_degraded_placement_group() {
        assert_eq!(closed_after(|view| view.status.components[0].status = "STALE".into()), ["r-sds-0"]);
        assert_eq!(closed_after(|view| view.degraded_servers = [1, 3].into()), ["r-sds-0", "r-sds-2"]);
        assert_eq!(closed_after(|view| view.status.recovering = true).len(), 3);
        assert_eq!(closed_after(|view| view.pod_mut("r-sds-1").status.container_statuses.clear()), ["r-sds-1"]);
    }

    #[test]
    fn shards_that_share_a_server_hold_back_all_servers() {
        assert_eq!(closed_after(View::colocate_shards), ["r-sds-0", "r-sds-1", "r-sds-2"]);
    }

    #[test]
    fn what_the_cluster_knows_of_the_previous_container_does_not_count() {
        let mut view = healthy();
        let message = assess(&view, view.pod("r-sds-0").unwrap()).unwrap();
        view.status.components[0].heard_ms_ago = Some(900);
        let pod = view.pod_mut("r-sds-0");
        pod.status.conditions.push(Condition { kind: GATE.into(), status: "True".into(), message });
        pod.seen_for = Duration::from_millis(800);
        let is_redundant = |view: &View| assess(view, view.pod("r-sds-0").unwrap()).is_ok();
        assert!(is_redundant(&view), "a new operator accepts its predecessor's confirmation");
        view.pod_mut("r-sds-0").status.container_statuses[0].id = "restarted".into();
        assert!(!is_redundant(&view));
        view.status.components[0].heard_ms_ago = None;
        assert!(!is_redundant(&view));
        view.status.components[0].heard_ms_ago = Some(700);
        assert!(is_redundant(&view));
    }

    #[test]
    fn a_degraded_placement_group_names_the_servers_of_all_its_replicas() {
        let degraded = |in_sync: &[u32], targets: &[u32], change: fn(&mut Pg, &mut [Device])| {
            let device = |id| Device { id, sds_id: id * 10, incarnation: 1, alive: true, ..Device::default() };
            let mut devices = [1, 2, 3].map(device);
            let mut pg = Pg {
                primary_device_id: 1,
                in_sync: in_sync.iter().map(|&id| Member { device_id: id, sds_id: id * 10, incarnation: 1 }).collect(),
                replica_device_ids: targets.to_vec(),
                ..Pg::default()
            };
            change(&mut pg, &mut devices);
            Vec::from_iter(degraded_servers(&[pg], &devices))
        };
        assert!(degraded(&[1, 2], &[1, 2], |_, _| {}).is_empty());
        assert!(degraded(&[1], &[1], |_, _| {}).is_empty(), "a pool with one copy");
        assert!(degraded(&[1, 2], &[1, 2, 3], |pg, _| pg.leaving_device_id = 2).is_empty(), "a rebalance");
        assert_eq!(degraded(&[1], &[1, 3], |_, _| {}), [10, 30]);
        assert_eq!(degraded(&[1, 2], &[1, 2], |_, devices| devices[1].alive = false), [10, 20]);
        assert_eq!(degraded(&[1, 2], &[1, 2], |_, devices| devices[1].incarnation = 2), [10, 20]);
        assert_eq!(degraded(&[1], &[1], |pg, _| pg.primary_device_id = 0), [10]);
    }

    #[test]
    fn a_coded_placement_group_holds_back_all_its_servers_until_it_is_whole() {
        let degraded = |complete: &[u32], down| {
            let device = |id| Device { id, sds_id: id * 10, incarnation: 1, alive: id != down, ..Device::default() };
            let pg = Pg {
                primary_device_id: 1,
                in_sync: [1, 2].map(|id| Member { device_id: id, sds_id: id * 10, incarnation: 1 }).into(),
                replica_device_ids: vec![1, 2, 3],
                erasure: Some(ErasureScheme { data_shards: 2, parity_shards: 1 }),
                complete_device_ids: complete.to_vec(),
                ..Pg::default()
            };
            Vec::from_iter(degraded_servers(&[pg], &[1, 2, 3, 4].map(device)))
        };
        assert!(degraded(&[1, 2, 3], 4).is_empty(), "the third device needs no replica");
        assert_eq!(degraded(&[1, 2, 3], 3), [10, 20, 30], "a holder stays complete while it is down");
        assert_eq!(degraded(&[1, 3], 0), [10, 20, 30], "the replica is back, but its shards are not");
    }
}
