//! Sends notifications of raised, escalated and resolved alerts by [`webhook`] and [`email`], where configured. Failed
//! deliveries are retried for a while, and one channel never blocks the other. The pages show every alert regardless.
//! The consoles of a cluster agree by [`sharing`] on which of them sends.

mod channel_summary;
mod chat_formats;
mod email;
mod sharing;
mod smtp_ehlo_hostname;
mod webhook;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use pflex_common::display::names::without_repeated_kind;
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

use crate::{
    alert::{Alert, AlertChange, Duty, Event, Ledger, Ticket},
    cluster::ClusterName,
    formatting, http_client,
    store::Store,
};
pub(crate) use channel_summary::ChannelSummary;
use channel_summary::Failure;
pub(crate) use chat_formats::Format;
use email::Outcomes;
pub(crate) use email::{Encryption, Mail};
pub(crate) use sharing::Sharing;

/// Delay before each retry of a failed alert notification; after the last retry it is dropped.
const RETRY_DELAYS_S: [u64; 5] = [1, 5, 30, 120, 600];
/// How often a delivery that waits for its retry looks whether this console has become the sender.
const DUTY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a console that was refused waits for another to take the message over.
const HANDOVER: Duration = Duration::from_secs(15);
/// Timeout of a webhook request, and of each SMTP step.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum deliveries in flight per notification channel (webhook or e-mail), including retries; further ones queue.
const MAX_IN_FLIGHT: usize = 64;
/// Queue capacity per notification channel. On overflow the newest notifications are dropped; the console's pages still
/// show the alerts.
const MAX_QUEUED: usize = 1_024;

/// The settings key of the chosen [`Format`]. It is separate from the URL, which release 0.3.0 reads verbatim.
const WEBHOOK_FORMAT: &str = "webhook_format";

/// A channel through which alert notifications are sent: webhook or e-mail.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NotificationChannel {
    Webhook,
    Email,
}

impl NotificationChannel {
    const ALL: [Self; 2] = [Self::Webhook, Self::Email];

    /// The key under which the console's database stores this notification channel's settings, and its name in the
    /// cluster.
    const fn setting_key(self) -> &'static str {
        match self {
            Self::Webhook => "webhook",
            Self::Email => "email",
        }
    }

    const fn as_str(self) -> &'static str {
        match self {
            Self::Webhook => "webhook",
            Self::Email => "mail server",
        }
    }
}

/// A failed delivery of an alert notification.
struct DeliveryError {
    why: String,
    /// Whether retrying the failed delivery of the alert notification may succeed.
    is_retryable: bool,
}

/// Why a test message to an alert notification channel (webhook or e-mail) failed.
#[derive(PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum TestError {
    #[error("no {0} is configured; configure one first, then send the test alert")]
    NotSet(&'static str),
    #[error("{0}")]
    Failed(String),
}

/// One notification of an alert change, or a test message, to send by webhook or e-mail.
#[derive(Clone, Debug)]
struct Notification {
    /// The name of the web console that raised the alert.
    console: Arc<str>,
    /// What happened to the alert: `raised`, `worse` (escalated) or `resolved`; or `test` for a test message without an
    /// alert.
    event: &'static str,
    alert: Option<Alert>,
    /// Filled in at each attempt.
    cluster: ClusterName,
}

/// A notification, with its ticket if the channel is the cluster's.
type Delivery = (Notification, Option<Ticket>);

impl Notification {
    fn new(console: Arc<str>, event: &'static str, alert: Option<Alert>) -> Self {
        Self { console, event, alert, cluster: ClusterName::default() }
    }

    /// Returns the summary behind the name of the cluster, or of the console if no cluster has ever answered it.
    fn headline(&self) -> String {
        let source = if self.cluster.name.is_empty() { &*self.console } else { &self.cluster.name };
        format!("[pflex {source}] {}", self.summary())
    }

    /// Returns a one-line summary of the alert notification, for chat messages and e-mail subjects.
    fn summary(&self) -> String {
        match &self.alert {
            None => format!("This is a test notification from the console {}.", self.console),
            Some(Alert { finding, .. }) => {
                let severity = finding.severity.as_str();
                without_repeated_kind(&format!("{}: {severity}: {}: {}", self.event, finding.object, finding.text))
            }
        }
    }
}

/// Delivers alert notifications by webhook and e-mail, and stores their settings. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Notifier {
    store: Store,
    http_agent: ureq::Agent,
    /// The web console's name, which identifies the sender in alert notifications.
    name: Arc<str>,
    ledger: Arc<Mutex<Ledger>>,
    /// By channel, the last attempt if it failed.
    failures: Arc<Mutex<BTreeMap<&'static str, Failure>>>,
}

impl Notifier {
    pub(crate) fn new(store: Store, name: &str) -> Self {
        Self {
            store,
            http_agent: http_client::agent(DELIVERY_TIMEOUT, None, &http_client::system_cas()),
            name: name.into(),
            ledger: Arc::new(Mutex::new(Ledger::new(name))),
            failures: Arc::default(),
        }
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the webhook URL; an empty one disables the webhook. Without `format`, the payload format is detected from
    /// the URL.
    pub(crate) async fn set_webhook(&self, url: &str, format: Option<Format>) -> Result<(), String> {
        if !url.is_empty() {
            http_client::parse_address(url)?;
        }
        let format = format.map(Format::as_str).unwrap_or_default().to_owned();
        self.store.put_setting(WEBHOOK_FORMAT, format).await.map_err(|error| error.to_string())?;
        self.set(NotificationChannel::Webhook, url.to_owned()).await
    }

    /// Stores the settings for sending alerts by e-mail; `None` disables e-mail.
    pub(crate) async fn set_email(&self, mail: Option<&Mail>) -> Result<(), String> {
        self.set(NotificationChannel::Email, mail.map(Mail::to_setting).unwrap_or_default()).await
    }

    async fn set(&self, channel: NotificationChannel, value: String) -> Result<(), String> {
        self.record_attempt(channel, None);
        self.store.put_setting(channel.setting_key(), value).await.map_err(|error| error.to_string())
    }

    /// Returns the URL of the webhook that receives alerts; empty if none is set.
    pub(crate) async fn webhook(&self) -> String {
        self.setting(NotificationChannel::Webhook).await.unwrap_or_default()
    }

    /// Returns the webhook payload format that the user chose, if any.
    pub(crate) async fn webhook_format(&self) -> Option<Format> {
        self.store.setting(WEBHOOK_FORMAT).await.ok()??.parse().ok()
    }

    /// Returns the settings for sending alerts by e-mail, if any.
    pub(crate) async fn mail(&self) -> Option<Mail> {
        Mail::from_setting(&self.setting(NotificationChannel::Email).await?)
    }

    /// Sends one test notification, without retries, and returns a summary of the response.
    pub(crate) async fn test(&self, channel: NotificationChannel) -> Result<String, TestError> {
        let setting = self.setting(channel).await.ok_or(TestError::NotSet(channel.as_str()))?;
        let notification = Notification::new(Arc::clone(&self.name), "test", None);
        self.send(channel, &setting, &notification, &mut Outcomes::default())
            .await
            .map_err(|failure| TestError::Failed(failure.why))
    }

    /// Delivers the alert changes that this console sends alone, until the cluster monitor stops. Webhook and e-mail
    /// each have their own queue, so that a stuck one does not block the other.
    pub(crate) async fn run(self, mut changes: mpsc::Receiver<AlertChange>) {
        let (hook, for_hook) = mpsc::channel(MAX_QUEUED);
        let (mail, for_mail) = mpsc::channel(MAX_QUEUED);
        let notifier = &self;
        let dispatching = async move {
            while let Some(change) = changes.recv().await {
                let (event, alert) = match change {
                    AlertChange::Raised(alert) => (Event::Raised, alert),
                    AlertChange::Escalated(alert) => (Event::Worse, alert),
                    AlertChange::Resolved(alert) => (Event::Resolved, alert),
                    // These alert changes send no notification; they appear only on the console's pages.
                    AlertChange::Updated(_) | AlertChange::Acknowledged(_) => continue,
                };
                let console = Arc::clone(&notifier.name);
                let notification = Notification::new(console, event.as_str(), Some(alert.clone()));
                for (channel, queue) in [(NotificationChannel::Webhook, &hook), (NotificationChannel::Email, &mail)] {
                    let sends = notifier.ledger().sends_alone(channel.setting_key(), event, &alert);
                    if sends && queue.try_send((notification.clone(), None)).is_err() {
                        tracing::warn!(
                            "the {} queue is full; an alert was not sent and appears only in the console",
                            channel.as_str()
                        );
                    }
                }
            }
        };
        tokio::join!(
            dispatching,
            self.deliver_all(NotificationChannel::Webhook, for_hook),
            self.deliver_all(NotificationChannel::Email, for_mail)
        );
    }

    /// Delivers a channel's notifications concurrently, so that a failing one does not block the others.
    async fn deliver_all(&self, channel: NotificationChannel, mut waiting: mpsc::Receiver<Delivery>) {
        let mut delivering = JoinSet::new();
        while let Some((notification, ticket)) = waiting.recv().await {
            while delivering.try_join_next().is_some() {}
            if delivering.len() >= MAX_IN_FLIGHT {
                delivering.join_next().await;
            }
            let notifier = self.clone();
            delivering.spawn(async move {
                notifier.deliver(channel, &notification, ticket.as_ref()).await;
                let mut ledger = notifier.ledger();
                // Only the sender gives a message up.
                match (ticket, ledger.duty(channel.setting_key())) {
                    (Some(ticket), Duty::Sender) => ledger.finish(&ticket),
                    (Some(ticket), Duty::Standby | Duty::Own) => ledger.cancel(&ticket),
                    (None, _) => {}
                }
            });
        }
    }

    /// A console that is not the sender skips its attempts, so the retries end on time however often the sender changes.
    /// One that becomes the sender makes an additional attempt at once.
    async fn deliver(&self, channel: NotificationChannel, notification: &Notification, mut ticket: Option<&Ticket>) {
        let mut outcomes = Outcomes::default();
        let is_shared = ticket.is_some();
        let name = channel.setting_key();
        let mut attempts = 0_usize;
        let mut due = None;
        while attempts <= RETRY_DELAYS_S.len() {
            let pause = Duration::from_secs(attempts.checked_sub(1).map_or(0, |retry| RETRY_DELAYS_S[retry]));
            if !self.becomes_sender(name, *due.get_or_insert_with(|| Instant::now() + pause)).await {
                attempts += 1;
                due = None;
            }
            // Stop retrying once the alert is resolved: otherwise its "raised" notification could arrive after
            // "resolved".
            let is_outdated = match ticket {
                Some(ticket) => !self.ledger().is_wanted(ticket),
                None => attempts > 1 && self.is_outdated(notification, is_shared).await,
            };
            if is_outdated {
                return;
            }
            if ticket.is_some() && self.ledger().duty(name) != Duty::Sender {
                continue;
            }
            // Reread the channel's settings on each delivery attempt, so that correcting a wrong address takes effect.
            let Some(setting) = self.setting(channel).await else { return };
            let result = self.send(channel, &setting, notification, &mut outcomes).await;
            // Once one recipient has the mail, no other console may send it to all again.
            let has_arrived = result.is_ok() || outcomes.values().any(Result::is_ok);
            self.ledger().set_failure(name, (!has_arrived).then(formatting::now_ms));
            if let Some(ticket) = ticket.take_if(|_| has_arrived) {
                self.ledger().finish(ticket);
            }
            let Err(failure) = result else { return };
            if !failure.is_retryable || attempts > RETRY_DELAYS_S.len() {
                tracing::warn!("an alert notification was not delivered to all recipients: {}", failure.why);
                // The receiver may refuse only this host.
                if ticket.is_some() && !failure.is_retryable {
                    sleep(HANDOVER).await;
                }
                return;
            }
        }
    }

    /// Waits until `due`. Returns `true` before that if this console is newly chosen to send on the channel.
    async fn becomes_sender(&self, channel: &str, due: Instant) -> bool {
        while Instant::now() < due {
            let before = self.ledger().duty(channel);
            sleep_until(due.min(Instant::now() + DUTY_INTERVAL)).await;
            if before == Duty::Standby && self.ledger().duty(channel) == Duty::Sender {
                return true;
            }
        }
        false
    }

    async fn is_outdated(&self, notification: &Notification, is_shared: bool) -> bool {
        match &notification.alert {
            Some(alert) if alert.resolved_at_ms.is_some() => false,
            // The id may be that of another console.
            Some(alert) if is_shared => self
                .store
                .latest_alert(&alert.finding)
                .await
                .is_ok_and(|it| it.is_none_or(|it| it.resolved_at_ms.is_some())),
            Some(alert) => self.store.is_resolved(alert.id).await.unwrap_or(false),
            None => false,
        }
    }

    /// Makes one attempt to deliver a notification and returns a summary. `outcomes` holds each e-mail recipient's
    /// result from earlier attempts.
    async fn send(
        &self,
        channel: NotificationChannel,
        setting: &str,
        notification: &Notification,
        outcomes: &mut Outcomes,
    ) -> Result<String, DeliveryError> {
        let notification = &Notification { cluster: self.store.cluster_name().await, ..notification.clone() };
        let result = match channel {
            NotificationChannel::Webhook => {
                webhook::post(&self.http_agent, setting, self.webhook_format().await, notification).await
            }
            NotificationChannel::Email => {
                let damaged = || DeliveryError {
                    why: "the stored e-mail settings are corrupt; set them again with `pflex alert email`".into(),
                    is_retryable: false,
                };
                match Mail::from_setting(setting) {
                    Some(mail) => email::send(&mail, &http_client::system_cas(), notification, outcomes).await,
                    None => Err(damaged()),
                }
            }
        };
        self.record_attempt(channel, result.as_ref().err().map(|failure| failure.why.as_str()));
        result
    }

    async fn setting(&self, channel: NotificationChannel) -> Option<String> {
        let setting = self.store.setting(channel.setting_key()).await.unwrap_or_else(|error| {
            tracing::error!("cannot read a notification setting: {error}: {:?}", std::error::Error::source(&error));
            None
        });
        setting.filter(|setting| !setting.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::alert::{Finding, Rule, Severity};

    pub(super) fn sample_notification(object: &str) -> Notification {
        let finding = Finding {
            rule: Rule::Server,
            object: object.into(),
            severity: Severity::Warning,
            text: "it does not answer".into(),
        };
        let alert = Alert { id: 3, finding, raised_at_ms: 0, acknowledged: None, resolved_at_ms: None };
        let cluster = ClusterName { id: "7".into(), name: "lab".into() };
        Notification { cluster, ..Notification::new("mgmt1".into(), "raised", Some(alert)) }
    }

    #[test]
    fn only_the_text_for_people_drops_a_repeated_kind() {
        let message = webhook::message(&sample_notification("sds sds2"));
        assert_eq!(message["text"], "[pflex lab] raised: warning: sds2: it does not answer");
        assert!(message["cluster"] == "lab" && message["cluster_id"] == "7", "{message}");
        assert_eq!(message["alert"]["object"], "sds sds2");
    }

    #[tokio::test]
    async fn destinations_are_configurable_and_empty_by_default() {
        let notifier = Notifier::new(Store::in_memory(), "mgmt1");
        assert!(notifier.channels().await.is_empty());
        assert_eq!(notifier.test(NotificationChannel::Webhook).await, Err(TestError::NotSet("webhook")));
        assert_eq!(notifier.test(NotificationChannel::Email).await, Err(TestError::NotSet("mail server")));
        notifier.set_webhook("https://hook.example/", None).await.unwrap();
        assert_eq!(notifier.channels().await[0].destination, "https://hook.example/");
        notifier.set_webhook("", None).await.unwrap();
        assert!(notifier.channels().await.is_empty());
    }
}
