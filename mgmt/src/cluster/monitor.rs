//! Polls the cluster, maintains alerts and metric samples, and publishes the latest view.
//!
//! One poll serves all users. It runs when the cluster map changes, and every two seconds because health can change
//! without the map. The map watch provides only wake-ups and map-only data; everything else works without it.

use std::{sync::Arc, time::Duration};

use pflex_common::{
    map,
    mdm::{MdmClient, MdmError},
    net::TlsContext,
    shutdown::Shutdown,
    telemetry,
};
use pflex_proto::{
    ids::ClusterId,
    pb::{
        AuditTokensRequest, ClusterStatusRequest, ComponentKind, cluster_client::ClusterClient,
        tokens_client::TokensClient,
    },
};
use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
    time::{Instant, MissedTickBehavior, interval, sleep, timeout},
};

use super::{Caller, CertificateReader, Fill, Io, Reading, ask, explain, fill::FillReader, io::IoReader};
use crate::{
    alert::{Alert, Change, Finding, Ledger, Rule, Severity, findings},
    samples::{Metric, TIERS},
    show,
    store::Store,
};

const PERIOD: Duration = Duration::from_secs(2);
/// Debounce delay: a burst of map changes causes one poll.
const CALM: Duration = Duration::from_millis(300);
/// Timeout of a whole poll; a slower leader is shown as unresponsive.
const READING_TIME: Duration = Duration::from_millis(2_500);
/// Deadline of each call within a poll.
pub(crate) const READING_PATIENCE: Duration = Duration::from_secs(2);
/// How long the cluster may be unresponsive before an alert; a Raft election takes less.
const ALERT_AFTER_MS: u64 = 10_000;
const AUDIT_PERIOD: Duration = Duration::from_secs(600);
/// The value of [`Metric::Health`] when no leader answered.
const UNANSWERED: f64 = 3.0;
/// Capacity of the notification queue. On overflow the newest changes are dropped; the pages still show them.
pub(crate) const MOST_UNTOLD: usize = 1_024;

/// What the console shows now.
#[derive(Clone, Debug, Default)]
pub(crate) struct View {
    /// The last successful poll; `None` before the first.
    pub(crate) reading: Option<Arc<Reading>>,
    pub(crate) read_at_ms: u64,
    /// Since when polls have been failing, and why.
    pub(crate) silent: Option<(u64, String)>,
    pub(crate) measured: Measured,
    pub(crate) alerts: Vec<Alert>,
}

impl View {
    /// Returns how long the cluster has been unresponsive; `None` if it answers or an election could explain the gap.
    pub(crate) fn silent_ms(&self, now_ms: u64) -> Option<u64> {
        let silent_ms = self.silent.as_ref().map(|(since_ms, _)| now_ms.saturating_sub(*since_ms));
        silent_ms.filter(|silent_ms| *silent_ms >= ALERT_AFTER_MS)
    }
}

/// Statistics from servers and clients. Collected apart from the poll, so that unresponsive ones do not delay health
/// updates.
#[derive(Clone, Debug, Default)]
pub(crate) struct Measured {
    pub(crate) io: Io,
    pub(crate) fill: Arc<Fill>,
}

#[derive(Default)]
struct Meter {
    clients: IoReader,
    servers: FillReader,
}

impl Meter {
    async fn read(&mut self, reading: &Reading, tls: &TlsContext) -> Measured {
        let (io, fill) =
            tokio::join!(self.clients.read(&reading.clients, tls), self.servers.read(&reading.servers, tls));
        Measured { io, fill: Arc::new(fill) }
    }
}

/// Handle to the cluster monitor. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Monitor {
    view: watch::Sender<Arc<View>>,
    ledger: Arc<tokio::sync::Mutex<Ledger>>,
    store: Store,
    told: mpsc::Sender<Change>,
}

impl Monitor {
    pub(crate) fn new(store: Store, ledger: Ledger, told: mpsc::Sender<Change>) -> Self {
        let view = View { alerts: ledger.open(), ..View::default() };
        let ledger = Arc::new(tokio::sync::Mutex::new(ledger));
        Self { view: watch::Sender::new(Arc::new(view)), ledger, store, told }
    }

    pub(crate) fn view(&self) -> Arc<View> {
        self.view.borrow().clone()
    }

    pub(crate) fn follow(&self) -> watch::Receiver<Arc<View>> {
        self.view.subscribe()
    }

    /// Acknowledges an alert. Returns `false` if it is not open.
    pub(crate) async fn acknowledge(&self, id: u64, who: &str) -> bool {
        let mut ledger = self.ledger.lock().await;
        let change = ledger.acknowledge(id, who, show::now_ms());
        let found = change.is_some();
        self.note(&ledger, change.into_iter().collect()).await;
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
        let mut ticks = interval(PERIOD);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let sample_period = Duration::from_secs(TIERS[0].span_s);
        let (mut audited, mut sampled) = (None::<(Instant, u64)>, None::<Instant>);
        let mut meter = Some(Meter::default());
        let mut measuring: JoinSet<(Meter, Measured)> = JoinSet::new();
        loop {
            tokio::select! {
                () = shutdown.cancelled() => return,
                _ = ticks.tick() => {}
                changed = map.changed(), if map.has_changed().is_ok() => if changed.is_ok() { sleep(CALM).await },
            }
            let taken = timeout(READING_TIME, Reading::take(&caller)).await;
            let mut reading = match taken {
                Ok(Ok(reading)) => reading,
                Ok(Err(error)) => {
                    self.silent(&caller, said(&error)).await;
                    continue;
                }
                Err(_) => {
                    self.silent(&caller, "polling the MDMs timed out".to_owned()).await;
                    continue;
                }
            };
            if let Some(map) = &*map.borrow_and_update() {
                reading.count_single_copies(map);
            }
            if audited.is_none_or(|(at, _)| at.elapsed() >= AUDIT_PERIOD)
                && let Ok(audit) = ask!(caller, TokensClient.audit(AuditTokensRequest::default()))
            {
                audited = Some((Instant::now(), audit.broken_at));
            }
            reading.audit_broken_at = audited.map_or(0, |(_, broken_at)| broken_at);
            reading.certificates = certificates.latest(&reading).await;
            if let Ok(cluster) = ClusterId::from_slice(&reading.status.cluster_id) {
                telemetry::describe(telemetry::CLUSTER, cluster);
            }
            let mut measured = self.view().measured.clone();
            if let Some(done) = measuring.try_join_next() {
                // If the measuring task failed, continue with a fresh meter.
                let (idle, latest) = done.unwrap_or_default();
                (meter, measured) = (Some(idle), latest);
                self.sample(&reading, &measured.io).await;
            }
            let reading = Arc::new(reading);
            if sampled.is_none_or(|at| at.elapsed() >= sample_period)
                && let Some(mut meter) = meter.take()
            {
                sampled = Some(Instant::now());
                let reading = Arc::clone(&reading);
                let tls = caller.tls().clone();
                measuring.spawn(async move {
                    let measured = meter.read(&reading, &tls).await;
                    (meter, measured)
                });
            }
            self.publish(reading, measured).await;
        }
    }

    async fn publish(&self, reading: Arc<Reading>, measured: Measured) {
        let now_ms = show::now_ms();
        let mut ledger = self.ledger.lock().await;
        let mut found = findings(&reading, |rule, object| ledger.is_open(rule, object));
        // Keep alerts for certificates not probed yet, or each console restart would resolve and raise them again.
        let before = ledger.open().into_iter().map(|alert| alert.finding);
        found.extend(
            before.filter(|finding| {
                finding.rule == Rule::Certificate && reading.certificates.is_unknown(&finding.object)
            }),
        );
        let changes = ledger.settle(found, now_ms);
        self.view.send_modify(|view| {
            let alerts = ledger.open();
            *view = Arc::new(View { reading: Some(reading), read_at_ms: now_ms, silent: None, measured, alerts });
        });
        self.note(&ledger, changes).await;
    }

    /// Handles a failed poll: reports the cluster as unresponsive, then shows stale status from any MDM that answers.
    async fn silent(&self, caller: &Caller, why: String) {
        let now_ms = show::now_ms();
        let since_ms = self.view().silent.as_ref().map_or(now_ms, |(since_ms, _)| *since_ms);
        {
            let mut ledger = self.ledger.lock().await;
            let is_long = now_ms.saturating_sub(since_ms) >= ALERT_AFTER_MS;
            let text = format!("{why}; no changes are possible, and the console may show outdated data");
            let finding = Finding { rule: Rule::Silent, object: "cluster".into(), severity: Severity::Critical, text };
            let change = if is_long { ledger.find(finding, now_ms) } else { None };
            self.change_view(|view| view.silent = Some((since_ms, why)));
            self.note(&ledger, change.into_iter().collect()).await;
        }
        self.keep(vec![(Metric::Health, UNANSWERED)]).await;
        let request = ClusterStatusRequest { stale: true };
        let known = caller.read_any(|connection| async move { ClusterClient::new(connection).status(request).await });
        if let Ok(status) = known.await {
            self.change_view(|view| {
                let before = view.reading.as_deref().cloned().unwrap_or_default();
                view.reading = Some(Arc::new(Reading { status, ..before }));
            });
        }
    }

    fn change_view(&self, change: impl FnOnce(&mut View)) {
        self.view.send_modify(|view| change(Arc::make_mut(view)));
    }

    /// Publishes alert changes, persists them and queues their notifications.
    async fn note(&self, ledger: &Ledger, changes: Vec<Change>) {
        if changes.is_empty() {
            return;
        }
        self.change_view(|view| view.alerts = ledger.open());
        let alerts = changes.iter().map(|change| change.alert().clone()).collect();
        if let Err(error) = self.store.put_alerts(alerts).await {
            tracing::error!("cannot store alerts: {error}: {:?}", std::error::Error::source(&error));
        }
        for change in changes {
            if self.told.try_send(change).is_err() {
                tracing::warn!("the notification queue is full; an alert was not sent and appears only in the console");
            }
        }
    }

    async fn sample(&self, reading: &Reading, io: &Io) {
        let health = match reading.health() {
            "ok" => 0.0,
            "degraded" => 1.0,
            _ => 2.0,
        };
        let mut values = vec![
            (Metric::ReadsPerSecond, io.reads_per_second),
            (Metric::WritesPerSecond, io.writes_per_second),
            (Metric::ReadBytesPerSecond, io.read_bytes_per_second),
            (Metric::WrittenBytesPerSecond, io.written_bytes_per_second),
            (Metric::CapacityBytes, reading.status.capacity_bytes as f64),
            (Metric::UsedBytes, reading.status.used_bytes as f64),
            (Metric::Health, health),
        ];
        values.extend(io.p50_us.map(|us| (Metric::LatencyP50, us as f64)));
        values.extend(io.p99_us.map(|us| (Metric::LatencyP99, us as f64)));
        self.keep(values).await;
    }

    async fn keep(&self, values: Vec<(Metric, f64)>) {
        if let Err(error) = self.store.put_samples(show::now_ms() / 1_000, values).await {
            tracing::error!("cannot store metric samples: {error}: {:?}", std::error::Error::source(&error));
        }
    }
}

/// Formats a poll's error, without the "nothing was changed" of mutating calls.
fn said(error: &MdmError) -> String {
    match error {
        MdmError::NoLeader { .. } if error.certificate_problem().is_some() => error.to_string(),
        MdmError::NoLeader { members, .. } => format!("no MDM leader is reachable among {members}"),
        MdmError::Refused(_) | MdmError::Unknown { .. } => explain(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::certificates::Seen;

    #[tokio::test]
    async fn a_certificate_alert_outlives_a_restart_until_somebody_has_looked() {
        let (rule, severity) = (Rule::Certificate, Severity::Warning);
        let finding = Finding { rule, object: "sds s1".into(), severity, text: String::new() };
        let alert = Alert { id: 1, finding, raised_at_ms: 1, acknowledged: None, resolved_at_ms: None };
        let (told, mut untold) = mpsc::channel(8);
        let monitor = Monitor::new(Store::in_memory(), Ledger::new(vec![alert], 2), told);
        let mut reading = Reading::default();
        monitor.publish(Arc::new(reading.clone()), Measured::default()).await;
        reading.certificates.renew(vec![("sds s1".to_owned(), Seen::Silence)]);
        monitor.publish(Arc::new(reading.clone()), Measured::default()).await;
        assert_eq!(monitor.view().alerts.len(), 1);
        assert!(untold.try_recv().is_err());
        reading.certificates.renew(vec![("sds s1".to_owned(), Seen::None)]);
        monitor.publish(Arc::new(reading), Measured::default()).await;
        assert!(matches!(untold.try_recv(), Ok(Change::Resolved(_))));
    }

    #[tokio::test]
    async fn a_time_in_which_nobody_answered_is_part_of_the_history() {
        let store = Store::in_memory();
        let monitor = Monitor::new(store.clone(), Ledger::new(Vec::new(), 1), mpsc::channel(8).0);
        let nobody = Caller::console(MdmClient::new("mgmt1".to_owned(), Vec::new(), &TlsContext::plaintext()));
        monitor.silent(&nobody, "no MDM leader answers".to_owned()).await;
        let points = store.points(TIERS[0], Metric::Health, 0).await.unwrap();
        assert_eq!(points.iter().map(|point| point.most).collect::<Vec<_>>(), [UNANSWERED]);
        let view = monitor.view();
        assert!(view.silent.is_some() && view.silent_ms(show::now_ms()).is_none(), "it may be an election");
        assert!(view.silent_ms(show::now_ms() + ALERT_AFTER_MS).is_some());
    }
}
