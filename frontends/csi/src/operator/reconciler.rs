//! The operator's loop: reads the pods and the cluster, and runs each task even if another has failed.

use std::{
    collections::{HashMap, HashSet},
    fs,
    time::{Duration, Instant, SystemTime},
};

use pflex_admin::{Admin, mdm_read};
use pflex_common::tls_pem_files::{CA_CERTIFICATE, SERVER_CERTIFICATE};
use pflex_proto::pb::ClusterStatusRequest;

use super::{
    Options, api_key,
    error::{Error, ProblemLog, Warnings},
    fault_sets,
    first_pool::FirstPool,
    join_tokens,
    kubernetes::Kubernetes,
    mdm_replacement,
    objects::{Pod, Role},
    readiness_gate, removed_nodes,
    rolling_update::{self, Step},
    view::View,
};

/// The pause between passes while a pod is joining, unready or outdated.
const BUSY_PAUSE: Duration = Duration::from_secs(1);
/// The pause otherwise. It bounds how long a readiness gate lags behind a failure.
const IDLE_PAUSE: Duration = Duration::from_secs(2);
/// How often Secrets are checked while no pod is joining.
const SECRET_INTERVAL: Duration = Duration::from_secs(15);
/// How often all client pods are listed, which is expensive with many nodes. Other passes list only the pending ones.
const CLIENT_INTERVAL: Duration = Duration::from_secs(60);
/// How often the labels of nodes are read, which takes one request for each node.
const LABEL_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum age of a view from which a pod may be evicted.
const MAX_VIEW_AGE: Duration = Duration::from_secs(10);

/// What the operator remembers between passes. None of it is needed for safety.
pub(super) struct Reconciler {
    options: Options,
    kubernetes: Kubernetes,
    /// The client, with the modification times of the credentials from which it was made.
    mdm: Option<(Admin, Vec<Option<SystemTime>>)>,
    problems: ProblemLog,
    first_seen: FirstSeen,
    clients_first_seen: FirstSeen,
    first_pool: FirstPool,
    is_active: bool,
    /// The roles whose Secret may have entries.
    joining_roles: HashSet<Role>,
    joining_clients: usize,
    secrets_due: Instant,
    clients_due: Instant,
    labels_due: Instant,
}

/// When each pod was first seen in its current incarnation.
#[derive(Default)]
struct FirstSeen(HashMap<String, Instant>);

impl FirstSeen {
    /// Sets [`Pod::seen_for`], and forgets all other pods.
    fn measure(&mut self, pods: &mut [Pod], now: Instant) {
        let earlier = std::mem::take(&mut self.0);
        for pod in pods {
            let since = earlier.get(&pod.incarnation()).copied().unwrap_or(now);
            pod.seen_for = now.duration_since(since);
            self.0.insert(pod.incarnation(), since);
        }
    }
}

impl Reconciler {
    pub(super) fn new(options: Options, kubernetes: Kubernetes) -> Self {
        Self {
            options,
            kubernetes,
            mdm: None,
            problems: ProblemLog::default(),
            first_seen: FirstSeen::default(),
            clients_first_seen: FirstSeen::default(),
            first_pool: FirstPool::default(),
            is_active: false,
            joining_roles: HashSet::new(),
            joining_clients: 0,
            secrets_due: Instant::now(),
            clients_due: Instant::now(),
            labels_due: Instant::now(),
        }
    }

    /// Never returns.
    pub(super) async fn run(mut self) {
        loop {
            let outcome = self.pass().await;
            let pause = if matches!(outcome, Ok(true)) { BUSY_PAUSE } else { IDLE_PAUSE };
            self.problems.report("manage the release", outcome.map(|_| Warnings::new()));
            tokio::time::sleep(pause).await;
        }
    }

    /// Returns whether work is pending.
    async fn pass(&mut self) -> Result<bool, Error> {
        let mdm = self.connect().await?;
        let started = Instant::now();
        let Some(view) = self.observe(&mdm).await? else { return Ok(false) };
        let are_secrets_due = Instant::now() >= self.secrets_due;
        let mut is_busy = false;
        if self.options.in_mdm_pod {
            if are_secrets_due {
                match join_tokens::record_cluster_id(&self.kubernetes, &self.options, &view).await {
                    Err(wrong_cluster @ Error::Setup(_)) => return Err(wrong_cluster),
                    outcome => self.problems.report("record the cluster's id", outcome.map(|()| Warnings::new())),
                }
            }
            is_busy = self.manage_mdms_and_servers(&mdm, &view, started).await;
            for role in [Role::Mdm, Role::Sds, Role::Sdc, Role::Mgmt] {
                self.manage_tokens(&mdm, &view, role, &view.pods, are_secrets_due).await;
            }
        }
        if are_secrets_due {
            let mut outcome = Ok(Warnings::new());
            if self.options.csi_secret {
                outcome = api_key::reconcile(&self.kubernetes, &mdm, &self.options).await;
            }
            if outcome.is_ok() {
                self.secrets_due = started + SECRET_INTERVAL;
            }
            self.problems.report("provide the CSI controller's API key", outcome);
        }
        self.manage_clients(&mdm, &view, are_secrets_due).await?;
        Ok(is_busy || !self.joining_roles.is_empty())
    }

    /// Returns the MDM client, which is a new one if a certificate or the API key has been renewed.
    async fn connect(&mut self) -> Result<Admin, Error> {
        let cluster = &self.options.cluster;
        let certificates =
            cluster.tls.iter().flat_map(|dir| [CA_CERTIFICATE, SERVER_CERTIFICATE].map(|name| dir.join(name)));
        let files = certificates.chain(cluster.key_file.clone());
        let times: Vec<_> = files.map(|file| fs::metadata(file).and_then(|file| file.modified()).ok()).collect();
        if let Some((mdm, _)) = self.mdm.as_ref().filter(|(_, known)| *known == times) {
            return Ok(mdm.clone());
        }
        let mdm = cluster.client("kubernetes operator").await.map_err(Error::Setup)?;
        self.mdm = Some((mdm.clone(), times));
        Ok(mdm)
    }

    /// Reads the pods and the cluster. Returns `None` if this operator is on standby.
    async fn observe(&mut self, mdm: &Admin) -> Result<Option<View>, Error> {
        let mut view = View::default();
        if self.options.in_mdm_pod {
            view.pods = self.kubernetes.pods(&self.options.selector("mdm,sds,sdc,mgmt"), "").await?;
            self.first_seen.measure(&mut view.pods, Instant::now());
        }
        view.status = mdm_read!(mdm, Cluster.status(ClusterStatusRequest::default()))?;
        if !self.options.in_mdm_pod {
            return Ok(Some(view));
        }
        let no_certificate = || Error::Setup("--tls must be the `tls` directory of this pod's MDM".to_owned());
        let is_active = view.is_active(mdm.tls().process_identity().ok_or_else(no_certificate)?.id);
        if std::mem::replace(&mut self.is_active, is_active) != is_active {
            tracing::info!("this operator is now {}", if is_active { "active" } else { "on standby" });
            self.secrets_due = Instant::now();
            self.clients_due = Instant::now();
        }
        if !is_active {
            return Ok(None);
        }
        view.mdms = self.kubernetes.stateful_set(&format!("{}-mdm", self.options.release)).await?;
        view.servers = self.kubernetes.stateful_set(&format!("{}-sds", self.options.release)).await?;
        view.degraded_servers = readiness_gate::read_degraded_servers(mdm, &view.status).await?;
        Ok(Some(view))
    }

    /// Returns whether work is pending.
    async fn manage_mdms_and_servers(&mut self, mdm: &Admin, view: &View, observed: Instant) -> bool {
        // The pool comes before the gates, so that it exists once all servers are ready.
        if let Some(pool) = &self.options.pool {
            let outcome =
                self.first_pool.reconcile(mdm, view, pool, self.options.pool_copies, self.options.pool_erasure).await;
            self.problems.report("create the first pool", outcome);
        }
        self.problems.report("set a readiness gate", readiness_gate::reconcile(&self.kubernetes, view).await);
        let step = rolling_update::next_step(view);
        let is_busy = !matches!(step, Step::Done) || view.pods.iter().any(|pod| !pod.is_ready());
        if observed.elapsed() < MAX_VIEW_AGE {
            self.problems
                .report_progress("replace an outdated pod", rolling_update::reconcile(&self.kubernetes, step).await);
        }
        self.problems.report("replace an MDM that lost its volume", mdm_replacement::reconcile(mdm, view).await);
        if let Some(label) = self.options.fault_set_label.as_ref().filter(|_| observed >= self.labels_due) {
            self.labels_due = observed + if is_busy { SECRET_INTERVAL } else { LABEL_INTERVAL };
            self.problems.report("set a fault set", fault_sets::reconcile(&self.kubernetes, mdm, view, label).await);
        }
        is_busy
    }

    async fn manage_tokens(&mut self, mdm: &Admin, view: &View, role: Role, pods: &[Pod], is_due: bool) {
        let joining: Vec<_> = pods.iter().filter(|pod| pod.role() == Some(role) && pod.is_joining()).collect();
        let was_joining = self.joining_roles.remove(&role);
        if !joining.is_empty() {
            self.joining_roles.insert(role);
        }
        if is_due || was_joining || !joining.is_empty() {
            let outcome = join_tokens::reconcile(&self.kubernetes, mdm, &self.options, view, role, &joining).await;
            self.problems.report(&format!("provide the join tokens of {} pods", role.as_str()), outcome);
        }
    }

    async fn manage_clients(&mut self, mdm: &Admin, view: &View, are_secrets_due: bool) -> Result<(), Error> {
        let lists_all = Instant::now() >= self.clients_due;
        let fields = if lists_all { "" } else { "status.phase=Pending" };
        let mut pods = self.kubernetes.pods(&self.options.selector("client"), fields).await?;
        let now = Instant::now();
        self.clients_first_seen.measure(&mut pods, now);
        if lists_all {
            let kubernetes = &self.kubernetes;
            let time = view.status.log_time_ms;
            let outcome = removed_nodes::reconcile(kubernetes, mdm, &self.options, &pods, time).await;
            self.problems.report("remove the clients of deleted nodes", outcome);
            // After its node has restarted, a pod can be joining without being pending.
            let hidden = pods.iter().any(|pod| pod.is_joining() && pod.status.phase != "Pending");
            self.clients_due = if hidden { now } else { now + CLIENT_INTERVAL };
        }
        self.manage_tokens(mdm, view, Role::Client, &pods, are_secrets_due).await;
        let joining = pods.iter().filter(|pod| pod.is_joining()).count();
        if std::mem::replace(&mut self.joining_clients, joining) > joining {
            // A new client must get its labels even if its node is short-lived.
            self.clients_due = self.clients_due.min(now + IDLE_PAUSE);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::{super::testing::pod, *};

    #[test]
    fn a_new_container_or_pod_is_timed_from_when_it_was_first_seen() {
        let mut first_seen = FirstSeen::default();
        let start = Instant::now();
        let mut pods = [0, 1, 2].map(|number| pod(Role::Sds, number));
        first_seen.measure(&mut pods, start);
        pods[1].status.container_statuses[0].id = "restarted".into();
        pods[2].metadata.uid = "recreated".into();
        first_seen.measure(&mut pods, start + Duration::from_secs(5));
        assert_eq!(pods.map(|pod| pod.seen_for.as_secs()), [5, 0, 0]);
        assert_eq!(first_seen.0.len(), 3);
    }
}
