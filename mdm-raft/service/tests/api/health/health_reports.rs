//! Health reports, the status transitions and samples that they cause, and how the API shows them.

use std::time::Duration;

use pflex_common::{clock::wall_ms, mdm::MdmError};
use pflex_proto::{
    grpc_error_status::Reason,
    ids::DeviceId,
    pb::{
        CatalogFailure, ChangeSettingsRequest, ClusterStatusRequest, Component, ComponentKind, DeviceProblems,
        HealthReport, HostInfo, Metric, RegisterRequest, RegistrationsRequest, SamplesRequest, SettingChange,
        StalledPg, TopologyRequest, WhyRequest, cluster_client::ClusterClient, discovery_client::DiscoveryClient,
        insight_client::InsightClient, liveness_client::LivenessClient, vitals_client::VitalsClient,
    },
    rpc,
};

use crate::testing::{
    fake_sds::FakeSds,
    mdm_cluster::{Cluster, TIMEOUT},
};

const STALE_MS: u64 = 10_000;

async fn sdc(cluster: &Cluster) -> Component {
    let query = cluster.client.read(TIMEOUT, |connection| async move {
        DiscoveryClient::new(connection).topology(TopologyRequest { stale: false }).await
    });
    let components = query.await.unwrap().components;
    components.into_iter().find(|component| component.kind() == ComponentKind::Sdc).unwrap()
}

async fn until(cluster: &Cluster, status: &str) -> Component {
    let waited = async {
        loop {
            let found = sdc(cluster).await;
            if found.status == status {
                return found;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), waited).await.expect("the status changes in time")
}

async fn report(cluster: &Cluster, process: u8) -> Result<(), MdmError> {
    report_at(cluster, process, 0).await
}

/// Sends a health report stamped with `wall_ms`; 0 means no timestamp.
async fn report_at(cluster: &Cluster, process: u8, wall_ms: u64) -> Result<(), MdmError> {
    let sent = cluster.client.read(TIMEOUT, |connection| async move {
        let report = HealthReport {
            kind: ComponentKind::Sdc.into(),
            id: 1,
            process_id: vec![process; 16],
            metrics: vec![Metric { name: "pflex.sdc.reads".into(), value: 7.0 }],
            wall_ms,
            ..HealthReport::default()
        };
        LivenessClient::new(connection).report(report).await
    });
    sent.await.map(drop)
}

/// Registers the test's client (SDC) `c` with the MDM, under process id 1.
async fn register(cluster: &Cluster) {
    let registered = cluster.client.read(TIMEOUT, |connection| async move {
        let host = HostInfo { host_name: "box7".into(), cores: 2, ..HostInfo::default() };
        let message = RegisterRequest {
            kind: ComponentKind::Sdc.into(),
            name: "c".into(),
            process_id: vec![1; 16],
            host: Some(host),
            version: "9".into(),
            ..RegisterRequest::default()
        };
        DiscoveryClient::new(connection).register(message).await
    });
    registered.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_component_becomes_stale_and_returns_with_its_next_report() {
    let cluster = Cluster::start(1).await;
    let changed = cluster.client.write(TIMEOUT, |connection, request| async move {
        let key = "health.stale_ms".to_owned();
        let changes = vec![SettingChange { key, value: STALE_MS, to_default: false }];
        let message = ChangeSettingsRequest { request: Some(request), changes };
        InsightClient::new(connection).change_settings(message).await
    });
    changed.await.unwrap();
    cluster.create_sdc("c").await;
    register(&cluster).await;
    let fresh = sdc(&cluster).await;
    assert_eq!((fresh.status.as_str(), fresh.heard_ms_ago), ("ACTIVE", None), "it has not reported yet");
    assert_eq!(fresh.host.as_ref().unwrap().host_name, "box7");

    let stale = until(&cluster, "STALE").await;
    assert_eq!(stale.why, "its health reports are late");
    assert_eq!(stale.oscillation.unwrap().minute, 1);
    assert_eq!(report(&cluster, 2).await.unwrap_err().reason(), Some(Reason::StaleEpoch), "not the registered process");
    report(&cluster, 1).await.unwrap();
    let back = until(&cluster, "ACTIVE").await;
    assert!(back.heard_ms_ago.is_some_and(|ms| ms < STALE_MS) && back.since_log_ms > stale.since_log_ms);

    // The first metrics sample is taken at once, the next a minute later.
    let samples = cluster.client.read(TIMEOUT, |connection| async move {
        let message = SamplesRequest { kind: ComponentKind::Mdm.into(), name: "mdm1".into(), ..Default::default() };
        VitalsClient::new(connection).samples(message).await
    });
    let samples = samples.await.unwrap().samples;
    assert_eq!(samples.len(), 1);
    assert!(samples[0].metrics.iter().any(|metric| metric.name.starts_with("cluster.")), "{samples:?}");

    let starts = cluster.client.read(TIMEOUT, |connection| async move {
        let message = RegistrationsRequest { kind: ComponentKind::Sdc.into(), name: "c".into(), stale: false };
        VitalsClient::new(connection).registrations(message).await
    });
    let starts = starts.await.unwrap().registrations;
    assert_eq!((starts.len(), starts[0].version.as_str(), starts[0].host_name.as_str()), (1, "9", "box7"));
    cluster.stop().await;
}

/// Returns the reasons in the cluster's health status that concern the test's client (SDC).
async fn reasons(cluster: &Cluster) -> Vec<String> {
    let query = cluster.client.read(TIMEOUT, |connection| async move {
        ClusterClient::new(connection).status(ClusterStatusRequest::default()).await
    });
    let reasons = query.await.unwrap().reasons;
    reasons.into_iter().filter(|reason| reason.object == "sdc c").map(|reason| reason.why).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn clock_skew_is_reported_until_it_is_corrected() {
    let cluster = Cluster::start(1).await;
    cluster.create_sdc("c").await;
    register(&cluster).await;
    let reported_until = async |ahead_ms: i64, wanted: &str| {
        let waited = async {
            loop {
                let wall = wall_ms().checked_add_signed(ahead_ms).unwrap();
                report_at(&cluster, 1, wall).await.unwrap();
                let reasons = reasons(&cluster).await;
                if reasons.iter().any(|why| why.contains(wanted)) || (wanted.is_empty() && reasons.is_empty()) {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), waited)
            .await
            .unwrap_or_else(|_| panic!("{wanted} at {ahead_ms}"));
    };
    reported_until(3_600_000, " ahead of the leader's").await;
    reported_until(0, "").await;
    reported_until(-3_600_000, " behind the leader's").await;
    assert_eq!(sdc(&cluster).await.status, "ACTIVE", "clock skew does not change the status");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_clock_differs_from_all_others_names_itself() {
    let cluster = Cluster::start(1).await;
    let mut reports = Vec::new();
    for name in ["a", "b", "c"] {
        let id = cluster.create_sdc(name).await;
        let kind = ComponentKind::Sdc.into();
        let process_id = vec![1; 16];
        let register = RegisterRequest { kind, name: name.into(), process_id: vec![1; 16], ..Default::default() };
        cluster.client.call(TIMEOUT, rpc::Discovery::register, &register).await.unwrap();
        reports.push(HealthReport { kind, id, process_id, ..HealthReport::default() });
    }
    let report_until = async |ahead_ms: i64, wanted: &str| {
        let waited = async {
            loop {
                for report in &reports {
                    let wall_ms = wall_ms().checked_add_signed(ahead_ms).unwrap();
                    let report = HealthReport { wall_ms, ..report.clone() };
                    cluster.client.call(TIMEOUT, rpc::Liveness::report, &report).await.unwrap();
                }
                let skews = cluster.status().await.reasons.into_iter().filter(|reason| reason.code == "clock-skew");
                let skews: Vec<_> = skews.map(|reason| format!("{}: {}", reason.object, reason.why)).collect();
                match skews.as_slice() {
                    [] if wanted.is_empty() => return,
                    [only] if !wanted.is_empty() && only.starts_with("mdm mdm1: ") && only.contains(wanted) => return,
                    _ => tokio::time::sleep(Duration::from_millis(50)).await,
                }
            }
        };
        tokio::time::timeout(Duration::from_secs(30), waited).await.unwrap_or_else(|_| panic!("at {ahead_ms}"));
    };
    report_until(3_600_000, " behind those of most components").await;
    report_until(-3_600_000, " ahead of those of most components").await;
    report_until(0, "").await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_and_a_server_whose_maps_lag_are_named_until_they_catch_up() {
    let cluster = Cluster::start(1).await;
    let changed = cluster.client.write(TIMEOUT, |connection, request| async move {
        let changes = vec![SettingChange { key: "health.stale_ms".to_owned(), value: STALE_MS, to_default: false }];
        InsightClient::new(connection).change_settings(ChangeSettingsRequest { request: Some(request), changes }).await
    });
    changed.await.unwrap();
    cluster.create_sdc("c").await;
    register(&cluster).await;
    let stuck = FakeSds::create(&cluster, 1).await;
    let current = FakeSds::create(&cluster, 2).await;
    stuck.behavior.send_modify(|behavior| behavior.stuck = true);
    cluster.create_pool("p", 8).await;
    let report_until = async |map_revision: u64, expected: &[&str]| {
        let waited = async {
            loop {
                let sent = cluster.client.read(TIMEOUT, |connection| async move {
                    let kind = ComponentKind::Sdc.into();
                    let map_revision = Some(map_revision);
                    let report =
                        HealthReport { kind, id: 1, process_id: vec![1; 16], map_revision, ..Default::default() };
                    LivenessClient::new(connection).report(report).await
                });
                sent.await.unwrap();
                // A silent server would turn stale when the lag is found, and that finding alone makes it `degraded`.
                for sds in [&stuck, &current] {
                    let kind = ComponentKind::Sds.into();
                    let process_id = sds.process.clone();
                    let report = HealthReport { kind, id: sds.id, process_id, ..HealthReport::default() };
                    cluster.client.call(TIMEOUT, rpc::Liveness::report, &report).await.unwrap();
                }
                let status = cluster.status().await;
                let lags = status.reasons.iter().filter(|reason| reason.why.contains("its cluster map has lagged"));
                if lags.map(|reason| reason.object.as_str()).eq(expected.iter().copied()) {
                    return status.health;
                }
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(90), waited).await.unwrap_or_else(|_| panic!("{expected:?}"))
    };
    assert_eq!(report_until(1, &["sds s1", "sdc c"]).await, "degraded");
    let why = cluster.client.read(TIMEOUT, |connection| async move {
        InsightClient::new(connection).why(WhyRequest { stale: false, object: "sds s1".to_owned() }).await
    });
    let why = why.await.unwrap().explanations.remove(0);
    assert!(why.state == "degraded" && why.causes[0].what.starts_with("its cluster map has lagged"), "{why:?}");
    stuck.behavior.send_modify(|behavior| behavior.stuck = false);
    report_until(u64::MAX, &[]).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_catalog_that_cannot_be_written_is_a_warning_while_its_own_server_reports_it() {
    let cluster = Cluster::start(1).await;
    let sds = FakeSds::create(&cluster, 1).await;
    let _other = FakeSds::create(&cluster, 2).await;
    for (devices, expected) in [(&[1, 2][..], &["warning: device 1"][..]), (&[], &[])] {
        let catalogs = devices.iter().map(|id| CatalogFailure { device_id: *id, why: "no room".into() }).collect();
        let report = HealthReport {
            kind: ComponentKind::Sds.into(),
            id: sds.id,
            process_id: sds.process.clone(),
            problems: Some(DeviceProblems { catalogs, ..DeviceProblems::default() }),
            ..HealthReport::default()
        };
        let send = |connection| {
            let report = report.clone();
            async move { LivenessClient::new(connection).report(report).await }
        };
        cluster.client.read(TIMEOUT, send).await.unwrap();
        let found = cluster.status().await.reasons.into_iter().filter(|it| it.code == "catalog-outdated");
        assert_eq!(found.map(|it| format!("{}: {}", it.severity, it.object)).collect::<Vec<_>>(), expected);
    }
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_pg_is_critical_while_its_primary_reports_it() {
    let cluster = Cluster::start(1).await;
    cluster.postpone_balancing().await;
    cluster.create_pool("p", 2).await;
    let sds = FakeSds::create(&cluster, 1).await;
    let _other = FakeSds::create(&cluster, 2).await;
    cluster.create_volume("v", 1 << 30).await.unwrap();
    let map = sds.wait_for_map(|map| map.volume_named("v").is_some()).await;
    let own = map.pgs.values().find(|pg| pg.primary == Some(DeviceId(1))).unwrap().pg;
    // The server also names the PG whose primary is the other one.
    let all =
        Vec::from_iter(map.pgs.keys().map(|pg| StalledPg { device_id: 1, pg: Some((*pg).into()), serving: true }));
    for stalled in [all, Vec::new()] {
        let is_stalled = !stalled.is_empty();
        let report = HealthReport {
            kind: ComponentKind::Sds.into(),
            id: sds.id,
            process_id: sds.process.clone(),
            problems: Some(DeviceProblems { stalled, ..DeviceProblems::default() }),
            ..HealthReport::default()
        };
        let send = |connection| {
            let report = report.clone();
            async move { LivenessClient::new(connection).report(report).await }
        };
        cluster.client.read(TIMEOUT, send).await.unwrap();
        let status = cluster.status().await;
        let found = Vec::from_iter(status.reasons.iter().filter(|it| it.code == "pgs-stalled"));
        assert_eq!((found.len(), status.health == "critical"), (usize::from(is_stalled), is_stalled), "{status:?}");
        assert!(found.iter().all(|it| it.object == "device 1 of sds s1" && it.why.contains(&format!("({own})"))));
    }
    cluster.stop().await;
}
