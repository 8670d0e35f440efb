//! Tests an OTLP endpoint with the exporter's own client, before daemons are started with it.

use std::time::Duration;

use super::{client::Client, delivery_counters::explain};
use crate::telemetry::env_settings::{Collector, Settings};

const ENDPOINT: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";
/// A user is waiting.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Sends an empty request to `url`, with the other settings of the environment.
///
/// # Errors
/// What is wrong, if the endpoint accepts none of the signals.
pub async fn check_endpoint(url: &str) -> Result<(), String> {
    let variable = |name: &str| if name == ENDPOINT { Some(url.to_owned()) } else { std::env::var(name).ok() };
    check(Settings::read(&variable), TIMEOUT).await
}

pub(super) async fn check(settings: Settings, timeout: Duration) -> Result<(), String> {
    if settings.has_no_collector() {
        return settings.warnings.into_iter().next().map_or(Ok(()), Err);
    }
    let try_signal = async |collector: Option<Collector>| {
        let collector = Collector { timeout, ..collector? };
        let why = match Client::new(collector.clone()) {
            Ok(mut client) => client.probe().await.map_err(|failure| explain(&failure, &collector)),
            Err(error) => Err(error.to_string()),
        };
        Some(why.map_err(|why| format!("{}: {why}", collector.url_for_log())))
    };
    let outcomes = tokio::join!(try_signal(settings.metrics), try_signal(settings.traces), try_signal(settings.logs));
    [outcomes.0, outcomes.1, outcomes.2].into_iter().flatten().reduce(|a, b| b.or(a)).unwrap_or(Ok(()))
}
