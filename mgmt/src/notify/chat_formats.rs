//! The JSON that each kind of webhook receiver accepts. Pure.
//!
//! Google Chat refuses unknown fields and Discord wants `content`. All three chat services give some characters a
//! meaning, and a path or a label in an alert must not be able to notify a whole channel.

use std::str::FromStr;

use serde_json::{Value, json};
use ureq::http::Uri;

use super::{Notification, webhook};

/// Maximum length of a chat message. Discord refuses more than 2,000 UTF-16 units, and a character has up to two. The
/// console shows the alert's whole text.
const MAX_CHARACTERS: usize = 1_000;

pflex_proto::spelled! {
    /// The payload format in which alerts are posted to a webhook.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub(crate) enum Format {
        /// The whole alert as JSON, for receivers that are not chat services.
        Json = "json",
        Slack = "slack",
        GoogleChat = "google-chat",
        Discord = "discord",
    }
}

impl Format {
    /// Detects the payload format from the chat service that the webhook URL belongs to.
    pub(super) fn detect(url: &Uri) -> Self {
        let host = url.host().unwrap_or_default().to_ascii_lowercase();
        let is_at = |domain: &str| host == domain || host.ends_with(&format!(".{domain}"));
        let is_discord = is_at("discord.com") || is_at("discordapp.com");
        let is_slack = is_at("hooks.slack.com") || is_at("hooks.slack-gov.com");
        // Only Slack's `/services/` URLs take its message format; its workflow triggers take user-defined fields.
        // Discord also accepts Slack's format at URLs ending in `/slack`.
        if (is_slack && url.path().starts_with("/services/")) || (is_discord && url.path().ends_with("/slack")) {
            Self::Slack
        } else if is_discord {
            Self::Discord
        } else if is_at("chat.googleapis.com") {
            Self::GoogleChat
        } else {
            Self::Json
        }
    }

    pub(super) fn message(self, notification: &Notification) -> Value {
        let line = notification.headline();
        let text: String = pflex_common::display::escape::line(&line).chars().take(MAX_CHARACTERS).collect();
        match self {
            Self::Json => webhook::message(notification),
            Self::Slack => {
                json!({"text": text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"), "mrkdwn": false})
            }
            // Google Chat has no escapes; a zero-width space keeps `<users/all>` from being a mention.
            Self::GoogleChat => json!({"text": text.replace('<', "<\u{200b}")}),
            Self::Discord => json!({"content": text, "allowed_mentions": {"parse": []}}),
        }
    }
}

impl FromStr for Format {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::from_word(&text.to_ascii_lowercase()).ok_or_else(|| {
            let formats = Self::ALL.map(Self::as_str).join(", ");
            format!("`format` must be one of {formats}, got “{text}”")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::notify::tests::sample_notification;

    #[test]
    fn the_service_is_recognised_by_its_url() {
        for (url, format) in [
            ("https://hooks.slack.com/services/T0/B0/x", Format::Slack),
            ("https://hooks.slack.com/triggers/T0/1/x", Format::Json),
            ("https://chat.googleapis.com/v1/spaces/A/messages?key=k&token=t", Format::GoogleChat),
            ("https://Discord.com/api/webhooks/1/x", Format::Discord),
            ("https://canary.discordapp.com/api/webhooks/1/x", Format::Discord),
            ("https://discord.com/api/webhooks/1/x/slack", Format::Slack),
            ("https://discord.com.example/services/x", Format::Json),
        ] {
            assert_eq!(Format::detect(&url.parse().unwrap()), format, "{url}");
        }
    }

    #[test]
    fn users_text_mentions_nobody_and_fits() {
        let text = |format: Format, key: &str, object: &str| format.message(&sample_notification(object))[key].take();
        assert!(text(Format::Slack, "text", "<!channel> &").to_string().contains("&lt;!channel&gt; &amp;"));
        assert!(text(Format::GoogleChat, "text", "<users/all>").to_string().contains("<\u{200b}users/all>"));
        assert_eq!(text(Format::Discord, "allowed_mentions", "@everyone"), json!({"parse": []}));
        let long = text(Format::Discord, "content", &"💾".repeat(3_000));
        assert!(long.as_str().unwrap().encode_utf16().count() <= 2_000);
    }
}
