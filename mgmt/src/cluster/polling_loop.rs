//! Polls the cluster, maintains alerts and metric samples, and publishes the latest view for the console's pages.
//!
//! One poll serves all users. It runs when the cluster map changes, and every two seconds because health can change
//! without the map. The subscription to the cluster map only triggers polls and supplies data that only the map has;
//! everything else works without it.

use std::{sync::Arc, time::Duration};

use pflex_admin::{grace, mdm_read};
use pflex_common::{
    map,
    mdm::{MdmClient, MdmError},
    shutdown::Shutdown,
    telemetry,
};
use pflex_proto::{
    ids::ClusterId,
    pb::{AuditTokensRequest, ClusterStatusRequest, ComponentKind, ListRequest},
};
use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval, sleep, timeout},
};

use super::{
    Caller, CertificateReader, ClusterName, ClusterPoll, ComponentStats, IoTotals, explain,
    stats_collector::StatsCollector,
};
use crate::{
    alert::{Alert, AlertChange, AlertTracker, Finding, Rule, Severity, findings, from_reasons},
    formatting,
    metric_downsampling::{Metric, TIERS},
    store::Store,
};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Debounce delay: a burst of cluster map changes causes one poll.
const DEBOUNCE: Duration = Duration::from_millis(300);
/// Timeout of a whole cluster poll; a slower MDM leader is shown as unresponsive.
const POLL_TIMEOUT: Duration = Duration::from_millis(2_500);
/// Deadline of each MDM call within a cluster poll.
pub(crate) const POLL_CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the cluster may be unresponsive before an alert; a Raft election takes less.
const ALERT_AFTER_MS: u64 = 10_000;
const AUDIT_PERIOD: Duration = Duration::from_secs(600);
/// The value of [`Metric::Health`] when no MDM leader answered.
const HEALTH_UNRESPONSIVE: f64 = 3.0;
/// Capacity of the alert notification queue. On overflow the newest alert changes are not sent; the console's pages
/// still show them.
pub(crate) const MAX_QUEUED_NOTIFICATIONS: usize = 1_024;

/// The latest cluster state, statistics and alerts, from which the console renders its pages.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterView {
    /// The cluster's state at the console's last successful poll; `None` before the first.
    pub(crate) poll: Option<Arc<ClusterPoll>>,
    pub(crate) polled_at_ms: u64,
    /// Since when cluster polls have been failing, and why.
    pub(crate) unresponsive: Option<(u64, String)>,
    pub(crate) stats: ComponentStats,
    pub(crate) alerts: Vec<Alert>,
}

impl ClusterView {
    /// Returns what a project's `caller` sees: no alerts, and only what the MDM lists for it. The statistics and the
    /// map stay whole, because pages look them up by the ids of listed objects.
    pub(crate) async fn for_project(&self, caller: &Caller) -> Result<Self, MdmError> {
        let all = ListRequest::default;
        let (status, domains, pools, clients) = tokio::try_join!(
            async { mdm_read!(caller, Cluster.status(ClusterStatusRequest::default())) },
            async { mdm_read!(caller, Admin.list_domains(all())) },
            async { mdm_read!(caller, Admin.list_pools(all())) },
            async { mdm_read!(caller, Admin.list_sdcs(all())) },
        )?;
        let map = self.poll.as_ref().map(|poll| poll.map.clone()).unwrap_or_default();
        let taken_at_ms = formatting::now_ms();
        let domains = domains.domains;
        let pools = pools.pools;
        let clients = clients.sdcs;
        let poll = ClusterPoll { status, domains, pools, clients, map, taken_at_ms, ..ClusterPoll::default() };
        Ok(Self { poll: Some(Arc::new(poll)), polled_at_ms: taken_at_ms, stats: self.stats.clone(), ..Self::default() })
    }

    /// Returns how long the cluster has been unresponsive; `None` if it answers or an election could explain the gap.
    pub(crate) fn unresponsive_ms(&self, now_ms: u64) -> Option<u64> {
        let silent_ms = self.unresponsive.as_ref().map(|(since_ms, _)| now_ms.saturating_sub(*since_ms));
        silent_ms.filter(|silent_ms| *silent_ms >= ALERT_AFTER_MS)
    }
}

/// Handle to the console's task that polls the cluster and raises alerts. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Monitor {
    view: watch::Sender<Arc<ClusterView>>,
    tracker: Arc<tokio::sync::Mutex<AlertTracker>>,
    store: Store,
    notifications: mpsc::Sender<AlertChange>,
}

impl Monitor {
    pub(crate) fn new(store: Store, tracker: AlertTracker, notifications: mpsc::Sender<AlertChange>) -> Self {
        let view = ClusterView { alerts: tracker.open_alerts(), ..ClusterView::default() };
        let tracker = Arc::new(tokio::sync::Mutex::new(tracker));
        Self { view: watch::Sender::new(Arc::new(view)), tracker, store, notifications }
    }

    pub(crate) fn view(&self) -> Arc<ClusterView> {
        self.view.borrow().clone()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<ClusterView>> {
        self.view.subscribe()
    }

    /// Acknowledges an alert. Returns `false` if it is not open.
    pub(crate) async fn acknowledge(&self, id: u64, who: &str) -> bool {
        let mut tracker = self.tracker.lock().await;
        let change = tracker.acknowledge(id, who, formatting::now_ms());
        let found = change.is_some();
        self.record_changes(&tracker, change.into_iter().collect()).await;
        found
    }

    /// Polls the cluster until `shutdown`.
    pub(crate) async fn run(
        self,
        mdm: MdmClient,
        caller: Caller,
        mut certificates: CertificateReader,
        shutdown: Shutdown,
    ) {
        let mut map = map::watch(mdm, ComponentKind::Mgmt, 0, shutdown.clone());
        let mut ticks = interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let sample_period = Duration::from_secs(TIERS[0].span_s);
        let mut audited = None::<(Instant, u64)>;
        let mut sampled = None::<Instant>;
        let mut collector = Some(StatsCollector::default());
        let mut stats_task: JoinSet<(StatsCollector, ComponentStats)> = JoinSet::new();
        loop {
            tokio::select! {
                () = shutdown.cancelled() => return,
                _ = ticks.tick() => {}
                changed = map.changed(), if map.has_changed().is_ok() => if changed.is_ok() { sleep(DEBOUNCE).await },
            }
            let taken = timeout(POLL_TIMEOUT, ClusterPoll::fetch(&caller, self.view().poll.clone())).await;
            let mut poll = match taken {
                Ok(Ok(poll)) => poll,
                Ok(Err(error)) => {
                    self.handle_poll_failure(&caller, describe_poll_error(&error)).await;
                    continue;
                }
                Err(_) => {
                    self.handle_poll_failure(&caller, "polling the MDMs timed out".to_owned()).await;
                    continue;
                }
            };
            if let Some(map) = &*map.borrow_and_update() {
                poll.count_from_map(map);
            }
            poll.fetch_moves(&caller, self.view().poll.clone()).await;
            poll.fetch_offsite(&caller, self.view().poll.clone()).await;
            if audited.is_none_or(|(at, _)| at.elapsed() >= AUDIT_PERIOD)
                && let Ok(audit) = mdm_read!(caller, Tokens.audit(AuditTokensRequest::default()))
            {
                audited = Some((Instant::now(), audit.broken_at));
            }
            poll.audit_broken_at = audited.map_or(0, |(_, broken_at)| broken_at);
            poll.certificates = certificates.latest(&poll).await;
            if let Ok(cluster) = ClusterId::from_slice(&poll.status.cluster_id) {
                telemetry::set_attribute(telemetry::CLUSTER, cluster);
            }
            let mut measured = self.view().stats.clone();
            if let Some(done) = stats_task.try_join_next() {
                // If the task that collects IO and usage statistics failed, continue with a new collector.
                let (idle, latest) = done.unwrap_or_default();
                collector = Some(idle);
                measured = latest;
                self.sample(&poll, &measured.io).await;
            }
            let poll = Arc::new(poll);
            if sampled.is_none_or(|at| at.elapsed() >= sample_period)
                && let Some(mut collector) = collector.take()
            {
                sampled = Some(Instant::now());
                let poll = Arc::clone(&poll);
                let map = map.borrow().clone();
                let caller = caller.clone();
                let store = self.store.clone();
                stats_task.spawn(async move {
                    let measured = collector.read(&poll, map.as_deref(), &caller).await;
                    let objects = measured.objects.iter().map(|(object, values)| (*object, *values)).collect();
                    if let Err(error) = store.put_object_samples(formatting::now_ms() / 1_000, objects).await {
                        tracing::error!("cannot store the history: {error}: {:?}", std::error::Error::source(&error));
                    }
                    (collector, measured)
                });
            }
            self.publish(poll, measured).await;
        }
    }

    async fn publish(&self, poll: Arc<ClusterPoll>, stats: ComponentStats) {
        self.remember_cluster(&poll).await;
        let now_ms = formatting::now_ms();
        let mut tracker = self.tracker.lock().await;
        let open = tracker.open_alerts();
        let mut found = findings(&poll, &open);
        // Keep the alerts that need a certificate probe until that arrives, or a console restart would resolve and
        // raise them again.
        let before = open.into_iter().map(|alert| alert.finding);
        found.extend(before.filter(|it| it.rule == Rule::Certificate && poll.certificates.is_unknown(&it.object)));
        let changes = tracker.apply_findings(found, now_ms);
        self.view.send_modify(|view| {
            let alerts = tracker.open_alerts();
            *view = Arc::new(ClusterView { poll: Some(poll), polled_at_ms: now_ms, unresponsive: None, stats, alerts });
        });
        self.record_changes(&tracker, changes).await;
    }

    /// Stores the cluster's name, so that notifications have it even if the console starts during an outage.
    async fn remember_cluster(&self, poll: &ClusterPoll) {
        let cluster = ClusterName::of(&poll.status);
        if cluster != self.store.cluster_name().await
            && let Err(error) = self.store.put_cluster_name(&cluster).await
        {
            tracing::error!("cannot store the cluster's name: {error}");
        }
    }

    async fn handle_poll_failure(&self, caller: &Caller, why: String) {
        let contacts = self.view().poll.as_ref().map(|poll| (&poll.status).into()).unwrap_or_default();
        let ((), on_grace) = tokio::join!(self.report_silence(caller, why), grace::findings(contacts, caller.tls()));
        let Some(reason) = on_grace.first() else { return };
        let severity = Severity::parse(&reason.severity);
        let text = format!("{}; {}", reason.cause, reason.remedy);
        let finding = Finding { rule: Rule::Grace, object: "cluster".into(), severity, text };
        let mut tracker = self.tracker.lock().await;
        let change = tracker.raise_or_update(finding, formatting::now_ms());
        self.update_view(|view| {
            view.alerts = tracker.open_alerts();
            if let Some(poll) = &mut view.poll {
                grace::add_to(&mut Arc::make_mut(poll).status, on_grace);
            }
        });
        self.record_changes(&tracker, change.into_iter().collect()).await;
    }

    /// Reports the cluster as unresponsive, then shows stale status from any MDM that answers.
    async fn report_silence(&self, caller: &Caller, why: String) {
        let now_ms = formatting::now_ms();
        let since_ms = self.view().unresponsive.as_ref().map_or(now_ms, |(since_ms, _)| *since_ms);
        {
            let mut tracker = self.tracker.lock().await;
            let is_long = now_ms.saturating_sub(since_ms) >= ALERT_AFTER_MS;
            let text = format!("{why}; the console can make no changes, and may show old data");
            let finding = Finding { rule: Rule::Silent, object: "cluster".into(), severity: Severity::Critical, text };
            let change = if is_long { tracker.raise_or_update(finding, now_ms) } else { None };
            self.update_view(|view| {
                view.unresponsive = Some((since_ms, why));
                if let Some(poll) = &mut view.poll {
                    Arc::make_mut(poll).status.mark_leader_unreachable();
                }
            });
            self.record_changes(&tracker, change.into_iter().collect()).await;
        }
        self.store_samples(vec![(Metric::Health, HEALTH_UNRESPONSIVE)]).await;
        let request = ClusterStatusRequest { stale: true };
        let Ok(mut status) = mdm_read!(caller.stale(), Cluster.status(request)) else {
            return self.update_view(|view| {
                let members = view.poll.iter_mut().flat_map(|poll| &mut Arc::make_mut(poll).status.members);
                members.for_each(|member| member.state = "unreachable".to_owned());
            });
        };
        status.mark_leader_unreachable();
        // A quorum that is only at risk is left to the next leader, which knows what else has failed.
        let is_lost = |finding: &Finding| finding.rule == Rule::Quorum && finding.severity == Severity::Critical;
        if let Some(quorum) = from_reasons(&status.reasons).into_iter().find(is_lost) {
            let mut tracker = self.tracker.lock().await;
            let change = tracker.raise_or_update(quorum, now_ms);
            self.update_view(|view| view.alerts = tracker.open_alerts());
            self.record_changes(&tracker, change.into_iter().collect()).await;
        }
        self.update_view(|view| {
            let before = view.poll.as_deref().cloned().unwrap_or_default();
            view.poll = Some(Arc::new(before.with_stale_status(status)));
        });
    }

    fn update_view(&self, change: impl FnOnce(&mut ClusterView)) {
        self.view.send_modify(|view| change(Arc::make_mut(view)));
    }

    /// Publishes alert changes, persists them and queues their notifications.
    async fn record_changes(&self, tracker: &AlertTracker, changes: Vec<AlertChange>) {
        if changes.is_empty() {
            return;
        }
        self.update_view(|view| view.alerts = tracker.open_alerts());
        let alerts = changes.iter().map(|change| change.alert().clone()).collect();
        if let Err(error) = self.store.put_alerts(alerts).await {
            tracing::error!("cannot store alerts: {error}: {:?}", std::error::Error::source(&error));
        }
        for change in changes {
            if self.notifications.try_send(change).is_err() {
                tracing::warn!("the notification queue is full; an alert was not sent and appears only in the console");
            }
        }
    }

    async fn sample(&self, poll: &ClusterPoll, io: &IoTotals) {
        let health = match poll.health() {
            "ok" => 0.0,
            "degraded" => 1.0,
            _ => 2.0,
        };
        let mut values = vec![
            (Metric::ReadsPerSecond, io.reads_per_second),
            (Metric::WritesPerSecond, io.writes_per_second),
            (Metric::ReadBytesPerSecond, io.read_bytes_per_second),
            (Metric::WrittenBytesPerSecond, io.written_bytes_per_second),
            (Metric::CapacityBytes, poll.status.capacity_bytes as f64),
            (Metric::UsedBytes, poll.status.used_bytes as f64),
            (Metric::Health, health),
        ];
        values.extend(io.p50_us.map(|us| (Metric::LatencyP50, us as f64)));
        values.extend(io.p99_us.map(|us| (Metric::LatencyP99, us as f64)));
        self.store_samples(values).await;
    }

    async fn store_samples(&self, values: Vec<(Metric, f64)>) {
        if let Err(error) = self.store.put_samples(formatting::now_ms() / 1_000, values).await {
            tracing::error!("cannot store metric samples: {error}: {:?}", std::error::Error::source(&error));
        }
    }
}

/// Formats a cluster poll's error, without the "nothing was changed" that errors of mutating calls end with.
fn describe_poll_error(error: &MdmError) -> String {
    match error {
        MdmError::NoLeader { .. } if error.certificate_problem().is_some() => error.to_string(),
        MdmError::NoLeader { members, .. } => format!("no MDM leader is reachable among {members}"),
        MdmError::Refused(_) | MdmError::Unknown { .. } => explain(error),
    }
}

#[cfg(test)]
mod tests {
    use pflex_common::net::TlsContext;

    use super::*;
    use crate::cluster::certificate_expiry::ProbeResult;

    #[tokio::test]
    async fn a_certificate_alert_survives_a_restart_until_the_first_scan() {
        let rule = Rule::Certificate;
        let severity = Severity::Warning;
        let finding = Finding { rule, object: "sds s1".into(), severity, text: String::new() };
        let alert = Alert { id: 1, finding, raised_at_ms: 1, acknowledged: None, resolved_at_ms: None };
        let (notification_sender, mut notification_queue) = mpsc::channel(8);
        let monitor = Monitor::new(Store::in_memory(), AlertTracker::new(vec![alert], 2), notification_sender);
        let mut poll = ClusterPoll::default();
        monitor.publish(Arc::new(poll.clone()), ComponentStats::default()).await;
        poll.certificates.apply_scan(vec![("sds s1".to_owned(), ProbeResult::NoResponse)]);
        monitor.publish(Arc::new(poll.clone()), ComponentStats::default()).await;
        assert_eq!(monitor.view().alerts.len(), 1);
        assert!(notification_queue.try_recv().is_err());
        poll.certificates.apply_scan(vec![("sds s1".to_owned(), ProbeResult::NoTls)]);
        monitor.publish(Arc::new(poll), ComponentStats::default()).await;
        assert!(matches!(notification_queue.try_recv(), Ok(AlertChange::Resolved(_))));
    }

    #[tokio::test]
    async fn unresponsive_periods_are_recorded_in_the_history() {
        let store = Store::in_memory();
        let monitor = Monitor::new(store.clone(), AlertTracker::new(Vec::new(), 1), mpsc::channel(8).0);
        let unconnected_caller =
            Caller::for_console(MdmClient::new("mgmt1".to_owned(), Vec::new(), &TlsContext::plaintext()));
        monitor.handle_poll_failure(&unconnected_caller, "no MDM leader answers".to_owned()).await;
        let points = store.points(TIERS[0], Metric::Health, 0).await.unwrap();
        assert_eq!(points.iter().map(|point| point.peak).collect::<Vec<_>>(), [HEALTH_UNRESPONSIVE]);
        let view = monitor.view();
        assert!(
            view.unresponsive.is_some() && view.unresponsive_ms(formatting::now_ms()).is_none(),
            "it may be an election"
        );
        assert!(view.unresponsive_ms(formatting::now_ms() + ALERT_AFTER_MS).is_some());
    }
}
