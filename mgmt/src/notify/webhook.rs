//! Posts alerts as JSON to a webhook.

use serde_json::{Value, json};
use ureq::Agent;

use super::{DeliveryError, Format, Notification};
use crate::{formatting, http_client};

pub(super) fn message(notification: &Notification) -> Value {
    let Notification { console, event, alert, cluster } = notification;
    let mut message = json!({
        "event": event,
        "cluster": cluster.name,
        "cluster_id": cluster.id,
        "console": &**console,
        "text": notification.headline(),
    });
    if let Some(alert) = alert {
        let finding = &alert.finding;
        message["alert"] = json!({
            "id": alert.id,
            "rule": finding.rule.word(),
            "object": finding.object,
            "severity": finding.severity.as_str(),
            "text": finding.text,
            "raised_at": formatting::time(alert.raised_at_ms),
            "resolved_at": alert.resolved_at_ms.map(formatting::time),
        });
    }
    message
}

/// Posts one alert notification to the webhook and returns a summary of the HTTP response.
pub(super) async fn post(
    agent: &Agent,
    url: &str,
    format: Option<Format>,
    notification: &Notification,
) -> Result<String, DeliveryError> {
    let url = http_client::parse_address(url).map_err(|why| DeliveryError { why, is_retryable: false })?;
    let format = format.unwrap_or_else(|| Format::detect(&url));
    let message = format.message(notification);
    let request = agent.post(&url).config().proxy(http_client::proxy_to(&url)).build();
    let posting =
        tokio::task::spawn_blocking(move || request.content_type("application/json").send(message.to_string()));
    match posting.await.expect("the webhook request does not panic and is not cancelled") {
        Ok(answer) if answer.status().is_success() => {
            Ok(format!("The webhook answered with status {}.", answer.status().as_u16()))
        }
        Ok(answer) => {
            let status = answer.status();
            let what_to_do = match status.as_u16() {
                300..400 => ": redirects are not followed; configure the final URL".to_owned(),
                400 | 422 => format!(": it may expect a format other than `{}`", format.as_str()),
                _ => String::new(),
            };
            // A webhook post is retried only after a server error, a timeout or a rate limit.
            let is_retryable = status.is_server_error() || matches!(status.as_u16(), 408 | 429);
            Err(DeliveryError { why: format!("the webhook answered with status {status}{what_to_do}"), is_retryable })
        }
        Err(error) => Err(DeliveryError {
            why: format!("cannot send the alert: the webhook failed: {error}"),
            is_retryable: true,
        }),
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::{TcpListener, TcpStream},
        sync::mpsc,
    };

    use super::*;
    use crate::{
        alert::{Alert, AlertChange},
        notify::{NotificationChannel, Notifier, tests::sample_notification},
        store::Store,
    };

    async fn read_request(stream: &mut TcpStream) -> String {
        let mut request = String::new();
        while !request.ends_with('}') {
            let mut part = [0; 4_096];
            let read = stream.read(&mut part).await.unwrap();
            request.push_str(std::str::from_utf8(&part[..read]).unwrap());
        }
        request
    }

    /// Starts a mock webhook that answers with each HTTP status in turn. Returns its URL and the bodies of the
    /// requests.
    async fn mock_receiver(statuses: &'static [u16]) -> (String, mpsc::Receiver<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/hook", listener.local_addr().unwrap());
        let (sender, bodies) = mpsc::channel(8);
        tokio::spawn(async move {
            for status in statuses {
                let (mut stream, _) = listener.accept().await.unwrap();
                let request = read_request(&mut stream).await;
                let answer = format!("HTTP/1.1 {status} x\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
                stream.write_all(answer.as_bytes()).await.unwrap();
                sender.send(request.split_once("\r\n\r\n").unwrap().1.to_owned()).await.unwrap();
            }
        });
        (url, bodies)
    }

    #[tokio::test]
    async fn an_alert_reaches_a_webhook_that_fails_at_first() {
        let notifier = Notifier::new(Store::in_memory(), "mgmt1");
        let (url, mut bodies) = mock_receiver(&[500, 200, 204, 302]).await;
        notifier.set_webhook(&url, None).await.unwrap();
        let (sender, changes) = mpsc::channel(8);
        sender.send(AlertChange::Raised(sample_notification("sds s1").alert.unwrap())).await.unwrap();
        tokio::spawn(notifier.clone().run(changes));
        let first = bodies.recv().await.unwrap();
        let second = bodies.recv().await.unwrap();
        assert_eq!(first, second);
        let body: Value = serde_json::from_str(&second).unwrap();
        assert_eq!((&body["event"], &body["alert"]["object"]), (&json!("raised"), &json!("sds s1")));
        assert!(notifier.test(NotificationChannel::Webhook).await.unwrap().contains("204"));
        assert!(notifier.test(NotificationChannel::Webhook).await.unwrap_err().to_string().contains("the final URL"));
    }

    #[tokio::test]
    async fn a_connection_that_the_receiver_has_yet_to_close_is_not_reused() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let notifier = Notifier::new(Store::in_memory(), "mgmt1");
        notifier.set_webhook(&format!("http://{}/hook", listener.local_addr().unwrap()), None).await.unwrap();
        tokio::spawn(async move {
            let mut unclosed = Vec::new();
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                read_request(&mut stream).await;
                stream.write_all(b"HTTP/1.0 204 x\r\n\r\n").await.unwrap();
                unclosed.push(stream);
            }
        });
        for _ in 0..2 {
            notifier.test(NotificationChannel::Webhook).await.unwrap();
        }
    }

    #[tokio::test]
    async fn a_raised_notification_is_dropped_once_the_alert_resolves() {
        let store = Store::in_memory();
        let notifier = Notifier::new(store.clone(), "mgmt1");
        let (url, mut bodies) = mock_receiver(&[500, 200, 200]).await;
        notifier.set_webhook(&url, None).await.unwrap();
        let (sender, changes) = mpsc::channel(8);
        tokio::spawn(notifier.clone().run(changes));
        let alert = sample_notification("sds s1").alert.unwrap();
        // Store the alert as resolved before delivery starts, so that the retry is sure to see it. The first attempt
        // does not read the store.
        let resolved = Alert { resolved_at_ms: Some(1), ..alert.clone() };
        store.put_alerts(vec![resolved.clone()]).await.unwrap();
        sender.send(AlertChange::Raised(alert)).await.unwrap();
        assert!(bodies.recv().await.unwrap().contains("raised"));
        sender.send(AlertChange::Resolved(resolved)).await.unwrap();
        assert!(bodies.recv().await.unwrap().contains("resolved"));
        // Wait past the webhook's first retry delay, to show that the resolved alert is not sent again.
        tokio::time::sleep(std::time::Duration::from_millis(1_500)).await;
        notifier.test(NotificationChannel::Webhook).await.unwrap();
        assert!(bodies.recv().await.unwrap().contains("test"), "nothing came between");
    }

    #[tokio::test]
    async fn each_chat_service_gets_its_own_json() {
        let notifier = Notifier::new(Store::in_memory(), "mgmt1");
        let (url, mut bodies) = mock_receiver(&[200, 200, 204, 400]).await;
        let cluster = crate::cluster::ClusterName { id: "7".into(), name: "lab".into() };
        notifier.store.put_cluster_name(&cluster).await.unwrap();
        let text = "[pflex lab] This is a test notification from the console mgmt1.";
        for (format, expected) in [
            (Format::Slack, json!({"text": text, "mrkdwn": false})),
            (Format::GoogleChat, json!({"text": text})),
            (Format::Discord, json!({"content": text, "allowed_mentions": {"parse": []}})),
        ] {
            notifier.set_webhook(&url, Some(format)).await.unwrap();
            notifier.test(NotificationChannel::Webhook).await.unwrap();
            assert_eq!(serde_json::from_str::<Value>(&bodies.recv().await.unwrap()).unwrap(), expected);
        }
        notifier.set_webhook(&url, None).await.unwrap();
        let refused = notifier.test(NotificationChannel::Webhook).await.unwrap_err().to_string();
        assert!(refused.ends_with("a format other than `json`"), "{refused}");
        assert_eq!(notifier.channels().await[0].failure.as_ref().unwrap().why, refused);
        notifier.set_webhook(&url, Some(Format::Slack)).await.unwrap();
        assert!(notifier.channels().await[0].failure.is_none(), "the failure was that of other settings");
    }

    #[tokio::test]
    async fn only_http_urls_are_accepted() {
        let notifier = Notifier::new(Store::in_memory(), "mgmt1");
        for bad in ["x", "file:///etc/passwd", "ftp://a/b", "https://"] {
            assert!(notifier.set_webhook(bad, None).await.is_err(), "{bad}");
        }
        notifier.set_webhook("", None).await.unwrap();
    }
}
