//! Exchanges channels, acknowledgements and sent alerts with the cluster's other consoles, through the MDMs.
//!
//! The database keeps a copy of the channels, which are needed when no MDM answers. A channel that a console had before
//! becomes the cluster's if that has none, and stays the console's own if the cluster has another.

use std::{sync::Arc, time::Duration};

use pflex_admin::mdm_read;
use pflex_common::mdm::MdmError;
use pflex_proto::{
    grpc_error_status::Reason,
    pb::{AlertChanges, AlertChannel, AlertExchangeReply, AlertExchangeRequest, AlertMark},
};
use tokio::{
    sync::{Mutex, mpsc},
    time::{Instant, sleep},
};

use super::{Delivery, MAX_QUEUED, Notification, NotificationChannel, Notifier, WEBHOOK_FORMAT};
use crate::{
    alert::{Duty, Event, Notice, Sight},
    cluster::{Caller, ClusterView, Monitor},
    formatting,
    store::StoreError,
};

/// A console that no MDM has answered for this long sends, because it may be the last one.
const ALONE_AFTER: Duration = Duration::from_secs(30);
/// Each denied request is an event, so it is not repeated soon.
const DENIED_INTERVAL: Duration = Duration::from_secs(60);
/// The settings key of the marks that no MDM has recorded, as JSON.
const UNRECORDED: &str = "unrecorded_marks";
/// The value of a channel's [`sharing_key`] after a user has set it, until the cluster has it too.
const CHANGED: &str = "changed";
/// The value of a channel's [`sharing_key`] while it is a copy of the cluster's.
const SHARED: &str = "shared";
/// The value of a channel's [`sharing_key`] if the cluster had another channel. It is never offered again.
const PRIVATE: &str = "private";

type StoredMark = (String, String, String, bool, String, u64, u64);

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct Sharing {
    notifier: Notifier,
    monitor: Monitor,
    /// `None` if the console has only a user's key, which may not read the channels.
    caller: Option<Caller>,
    /// The channels that the cluster lacked at the last exchange. Held during an exchange, and while a user changes a
    /// channel.
    lacking: Arc<Mutex<Vec<NotificationChannel>>>,
}

impl Sharing {
    /// Must precede the first poll, so that this console sends nothing on the cluster's channels by itself.
    pub(crate) async fn open(notifier: Notifier, monitor: Monitor, caller: Option<Caller>) -> Result<Self, StoreError> {
        let store = &notifier.store;
        for channel in NotificationChannel::ALL.into_iter().filter(|_| caller.is_some()) {
            if store.setting(sharing_key(channel)).await?.as_deref() == Some(SHARED) {
                notifier.ledger().set_duty(channel.setting_key(), Duty::Standby);
            }
        }
        let marks =
            store.setting(UNRECORDED).await?.and_then(|json| serde_json::from_str::<Vec<StoredMark>>(&json).ok());
        for (channel, rule, object, critical, by, id, raised_at_ms) in marks.unwrap_or_default() {
            notifier.ledger().put(AlertMark { channel, rule, object, critical, by, id, raised_at_ms });
        }
        Ok(Self { notifier, monitor, caller, lacking: Arc::default() })
    }

    /// Runs `set`, which changes a channel in the database for `who`, and passes the result on. Returns whether the cluster has
    /// it now.
    pub(crate) async fn change(
        &self,
        channel: NotificationChannel,
        who: &str,
        set: impl Future<Output = Result<(), String>>,
    ) -> Result<bool, String> {
        let mut lacking = self.lacking.lock().await;
        set.await?;
        let Some(caller) = &self.caller else { return Ok(false) };
        let failed = |error: StoreError| error.to_string();
        self.notifier.store.put_setting(author_key(channel), who.to_owned()).await.map_err(failed)?;
        self.notifier.store.put_setting(sharing_key(channel), CHANGED.to_owned()).await.map_err(failed)?;
        Ok(self.exchange(caller, &mut lacking).await.map_err(failed)?.unwrap_or(false))
    }

    /// Exchanges after each poll, and sends what is due.
    pub(crate) async fn run(self) {
        let Some(caller) = &self.caller else { return };
        let (hook, for_hook) = mpsc::channel(MAX_QUEUED);
        let (mail, for_mail) = mpsc::channel(MAX_QUEUED);
        let exchanging = async {
            let mut views = self.monitor.subscribe();
            let mut answered_at = Instant::now();
            while views.changed().await.is_ok() {
                let answer = self.exchange(caller, &mut *self.lacking.lock().await).await;
                match answer {
                    Ok(Ok(_)) => answered_at = Instant::now(),
                    // A removed console must not report the silence of its former cluster.
                    Ok(Err(error)) if matches!(error.reason(), Some(Reason::NotLoggedIn | Reason::NotAllowed)) => {
                        tracing::warn!(%error, "the console may not share alerts with the cluster");
                        self.assign(|_| false);
                        sleep(DENIED_INTERVAL).await;
                        answered_at = Instant::now();
                    }
                    Ok(Err(error)) => tracing::debug!(%error, "cannot share alerts with the cluster"),
                    Err(error) => tracing::error!("cannot share alerts: {error}"),
                }
                if answered_at.elapsed() >= ALONE_AFTER {
                    self.assign(|_| true);
                }
                self.act([&hook, &mail]).await;
            }
        };
        tokio::join!(
            exchanging,
            self.notifier.deliver_all(NotificationChannel::Webhook, for_hook),
            self.notifier.deliver_all(NotificationChannel::Email, for_mail)
        );
    }

    /// Returns whether the MDM has recorded this console's changes.
    async fn exchange(
        &self,
        caller: &Caller,
        lacking: &mut Vec<NotificationChannel>,
    ) -> Result<Result<bool, MdmError>, StoreError> {
        let (put, removed) = self.notifier.ledger().changes();
        // A restart during an outage must not forget that the outage was reported.
        if let Err(error) = self.keep(&put).await {
            tracing::error!("cannot store which alerts were sent: {error}");
        }
        let mut changes = AlertChanges { put, removed, ..AlertChanges::default() };
        let mut own = Vec::new();
        let mut authors = Vec::new();
        for channel in NotificationChannel::ALL {
            let settings = self.settings(channel).await?;
            let sharing = self.setting(sharing_key(channel)).await?;
            if sharing == CHANGED {
                changes.set.push(settings.clone());
                authors.push(self.setting(author_key(channel)).await?);
            } else if lacking.contains(&channel) && sharing != PRIVATE && !settings.settings.is_empty() {
                changes.offered.push(settings.clone());
            }
            own.push((channel, settings, sharing));
        }
        authors.dedup();
        changes.who = authors.join(" and ");
        let request = |is_blind, changes, stale| AlertExchangeRequest {
            console: self.notifier.name.to_string(),
            claims: self.notifier.ledger().claims(is_blind, formatting::now_ms()),
            changes,
            stale,
        };
        let view = self.monitor.view();
        let to_leader = request(view.unresponsive.is_some(), Some(changes), false);
        let to_any = request(false, None, true);
        let mut reply = mdm_read!(caller, Alerts.exchange(to_leader));
        // Without a leader, an MDM that still runs chooses who reports that.
        if reply.as_ref().is_err_and(|error| error.reason().is_none()) && view.unresponsive.is_some() {
            reply = mdm_read!(caller.stale(), Alerts.exchange(to_any));
        }
        let AlertExchangeReply { shared, sends, recorded } = match reply {
            Ok(reply) => reply,
            Err(error) => return Ok(Err(error)),
        };
        self.assign(|channel| sends.iter().any(|name| name == channel));
        let Some(shared) = shared else { return Ok(Ok(false)) };
        self.notifier.ledger().learn(shared.marks);
        lacking.clear();
        for (channel, settings, sharing) in own {
            let theirs = shared.channels.iter().find(|it| it.name == settings.name);
            lacking.extend(theirs.is_none().then_some(channel));
            match theirs {
                _ if sharing == PRIVATE || (sharing == CHANGED && !recorded) => {}
                Some(theirs) => self.merge(channel, (&settings, &sharing), theirs).await?,
                // The next exchange offers it, as after a restore.
                None if recorded => {}
                None => self.notifier.ledger().set_duty(channel.setting_key(), Duty::Own),
            }
        }
        Ok(Ok(recorded))
    }

    async fn merge(
        &self,
        channel: NotificationChannel,
        (own, sharing): (&AlertChannel, &str),
        theirs: &AlertChannel,
    ) -> Result<(), StoreError> {
        let store = &self.notifier.store;
        let name = channel.setting_key();
        if sharing.is_empty() && !own.settings.is_empty() && theirs != own {
            return store.put_setting(sharing_key(channel), PRIVATE.to_owned()).await;
        }
        // The duty changes first, or this console would send alone on the cluster's channel.
        let duty = self.notifier.ledger().duty(name);
        match duty {
            Duty::Own if own.settings.is_empty() => self.notifier.ledger().set_duty(name, Duty::Standby),
            Duty::Own => self.notifier.ledger().share(name, &self.monitor.view().alerts),
            Duty::Standby | Duty::Sender => {}
        }
        if sharing != SHARED {
            store.put_setting(sharing_key(channel), SHARED.to_owned()).await?;
        }
        if theirs != own {
            if channel == NotificationChannel::Webhook {
                store.put_setting(WEBHOOK_FORMAT, theirs.format.clone()).await?;
            }
            store.put_setting(name, theirs.settings.clone()).await?;
        }
        Ok(())
    }

    /// Sets this console's duty for each of the cluster's channels.
    fn assign(&self, sends: impl Fn(&str) -> bool) {
        let mut ledger = self.notifier.ledger();
        for name in NotificationChannel::ALL.map(NotificationChannel::setting_key) {
            if ledger.duty(name) != Duty::Own {
                ledger.set_duty(name, if sends(name) { Duty::Sender } else { Duty::Standby });
            }
        }
    }

    /// Queues the messages that are due, and takes over the other consoles' acknowledgements.
    async fn act(&self, queues: [&mpsc::Sender<Delivery>; 2]) {
        let (due, acknowledged) = self.compare(&self.monitor.view());
        for (queue, due) in queues.into_iter().zip(due) {
            for Notice { ticket, event, console, mut alert } in due {
                if event == Event::Resolved {
                    let seen = self.notifier.store.latest_alert(&alert.finding).await.ok().flatten();
                    alert.finding.text =
                        seen.map_or_else(|| "it is no longer reported".to_owned(), |it| it.finding.text);
                }
                let notification = Notification::new(console.into(), event.as_str(), Some(alert));
                if queue.try_send((notification, Some(ticket.clone()))).is_err() {
                    self.notifier.ledger().cancel(&ticket);
                }
            }
        }
        for (id, who) in acknowledged {
            self.monitor.acknowledge(id, &who).await;
        }
    }

    fn compare(&self, view: &ClusterView) -> ([Vec<Notice>; 2], Vec<(u64, String)>) {
        let sight = Sight {
            open: &view.alerts,
            polled_at_ms: Some(view.polled_at_ms).filter(|at| *at > 0 && view.unresponsive.is_none()),
            is_certificate_unknown: &|object| view.poll.as_ref().is_none_or(|it| it.certificates.is_unknown(object)),
        };
        let mut ledger = self.notifier.ledger();
        let due = NotificationChannel::ALL.map(|it| ledger.due(it.setting_key(), &sight, formatting::now_ms()));
        (due, ledger.merge_acknowledgements(&sight))
    }

    async fn keep(&self, marks: &[AlertMark]) -> Result<(), StoreError> {
        let stored = |AlertMark { channel, rule, object, critical, by, id, raised_at_ms }| -> StoredMark {
            (channel, rule, object, critical, by, id, raised_at_ms)
        };
        let json = serde_json::json!(Vec::from_iter(marks.iter().cloned().map(stored))).to_string();
        if json != self.setting(UNRECORDED).await? {
            self.notifier.store.put_setting(UNRECORDED, json).await?;
        }
        Ok(())
    }

    async fn settings(&self, channel: NotificationChannel) -> Result<AlertChannel, StoreError> {
        let name = channel.setting_key();
        let format =
            if channel == NotificationChannel::Webhook { self.setting(WEBHOOK_FORMAT).await? } else { String::new() };
        Ok(AlertChannel { name: name.to_owned(), settings: self.setting(name).await?, format })
    }

    async fn setting(&self, key: &'static str) -> Result<String, StoreError> {
        Ok(self.notifier.store.setting(key).await?.unwrap_or_default())
    }
}

/// Returns the settings key that says whose a channel is. Without a value, the cluster has none yet.
const fn sharing_key(channel: NotificationChannel) -> &'static str {
    match channel {
        NotificationChannel::Webhook => "webhook_sharing",
        NotificationChannel::Email => "email_sharing",
    }
}

/// Returns the settings key of the user who last changed a channel here, which the cluster may learn much later.
const fn author_key(channel: NotificationChannel) -> &'static str {
    match channel {
        NotificationChannel::Webhook => "webhook_author",
        NotificationChannel::Email => "email_author",
    }
}
