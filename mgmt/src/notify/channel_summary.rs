//! Describes the configured channels without their secrets, and whether they work.

use std::sync::PoisonError;

use ureq::http::Uri;

use super::{Format, NotificationChannel, Notifier};
use crate::{formatting, http_client};

#[derive(Debug)]
pub(crate) struct ChannelSummary {
    pub(crate) name: &'static str,
    /// The webhook's host, or the mail's recipients and server.
    pub(crate) destination: String,
    /// The payload format of a webhook.
    pub(crate) format: Option<Format>,
    /// This console's last attempt, if it failed.
    pub(crate) failure: Option<Failure>,
}

#[derive(Clone, Debug)]
pub(crate) struct Failure {
    pub(crate) at_ms: u64,
    pub(crate) why: String,
}

impl Notifier {
    pub(crate) async fn channels(&self) -> Vec<ChannelSummary> {
        let mut channels = Vec::new();
        if let Ok(url) = http_client::parse_address(&self.webhook().await) {
            let format = self.webhook_format().await.unwrap_or_else(|| Format::detect(&url));
            channels.push(self.summary(NotificationChannel::Webhook, masked(&url), Some(format)));
        }
        if let Some(mail) = self.mail().await {
            channels.push(self.summary(NotificationChannel::Email, mail.destination(), None));
        }
        channels
    }

    /// Notes why an attempt failed, or with `None` that nothing is known against the channel.
    pub(super) fn record_attempt(&self, channel: NotificationChannel, why: Option<&str>) {
        let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        match why {
            Some(why) => {
                failures.insert(channel.setting_key(), Failure { at_ms: formatting::now_ms(), why: why.into() })
            }
            None => failures.remove(channel.setting_key()),
        };
    }

    fn summary(&self, channel: NotificationChannel, destination: String, format: Option<Format>) -> ChannelSummary {
        let name = channel.setting_key();
        let failure = self.failures.lock().unwrap_or_else(PoisonError::into_inner).get(name).cloned();
        ChannelSummary { name, destination, format, failure }
    }
}

/// Receivers keep their tokens in the user name, the path or the query.
fn masked(url: &Uri) -> String {
    let port = url.port_u16().map(|port| format!(":{port}")).unwrap_or_default();
    let rest = if url.path() == "/" && url.query().is_none() { "" } else { "***" };
    format!("{}://{}{port}/{rest}", url.scheme_str().unwrap_or_default(), url.host().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_host_of_a_webhook_is_shown() {
        for (url, shown) in [
            ("https://me:secret@hook.example:8443/secret", "https://hook.example:8443/***"),
            ("https://hook.example/?token=secret", "https://hook.example/***"),
            ("http://hook.example", "http://hook.example/"),
        ] {
            assert_eq!(masked(&url.parse().unwrap()), shown);
        }
    }
}
