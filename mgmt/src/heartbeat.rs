//! Registers the console with the MDM and sends its health reports, so that `pflex health` and `topology` show it.

use std::time::Duration;

use pflex_admin::mdm_read;
use pflex_common::{
    clock::wall_ms, host_and_process_info, mdm::MdmClient, net::Endpoint, program, telemetry::export_failure,
};
use pflex_proto::{
    grpc_error_status::Reason,
    pb::{Addresses, ComponentKind, HealthReport, RegisterRequest, liveness_client::LivenessClient},
};

use crate::cluster::{Caller, Monitor};

const INTERVAL: Duration = Duration::from_secs(5);
/// Each denied request is an event, so it is not repeated soon.
const DENIED_INTERVAL: Duration = Duration::from_secs(600);

pub(crate) async fn run(name: String, listen: Endpoint, mdm: MdmClient, monitor: Monitor) {
    let kind = ComponentKind::Mgmt.into();
    let process_id = rand::random::<[u8; 16]>().to_vec();
    let register = RegisterRequest {
        kind,
        name: name.clone(),
        process_id: process_id.clone(),
        addresses: Some(Addresses { api: listen.to_string(), ..Addresses::default() }),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        host: Some(host_and_process_info::info()),
        ..RegisterRequest::default()
    };
    let report =
        HealthReport { kind, name, process_id, next_ms: INTERVAL.as_millis() as u64, ..HealthReport::default() };
    let caller = Caller::for_console(mdm);
    let mut is_registered = false;
    loop {
        let result = if is_registered {
            let report = HealthReport { program: program::report().await, ..report.clone() };
            // Stamp each attempt, or the wait for a leader would look like clock skew.
            let send = |connection| {
                let report = HealthReport { wall_ms: wall_ms(), export_failure: export_failure(), ..report.clone() };
                async move { LivenessClient::new(connection).report(report).await }
            };
            caller.mdm.read(caller.timeouts, send).await.map(|reply| program::follow(&reply))
        } else {
            mdm_read!(caller, Discovery.register(register.clone())).map(drop)
        };
        match result.map_err(|error| (error.reason(), error)) {
            Ok(()) => is_registered = true,
            Err((Some(Reason::NotFound), _)) => is_registered = false,
            // Two consoles with one name must not displace each other for ever.
            Err((Some(Reason::StaleEpoch), _)) => is_registered = is_active(&monitor, &report.name),
            Err((Some(Reason::NotLoggedIn | Reason::NotAllowed), error)) => {
                tracing::warn!(%error, "the console may not register, so `pflex health` does not show it");
                tokio::time::sleep(DENIED_INTERVAL).await;
            }
            Err((_, error)) => tracing::debug!(%error, "cannot report to the MDM"),
        }
        tokio::time::sleep(program::report_interval(INTERVAL)).await;
    }
}

fn is_active(monitor: &Monitor, name: &str) -> bool {
    let view = monitor.view();
    let mut components = view.poll.iter().flat_map(|poll| &poll.status.components);
    components.any(|it| it.kind() == ComponentKind::Mgmt && it.name == name && it.status == "ACTIVE")
}
