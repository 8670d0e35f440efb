//! The whole audit trail can be read, and reaches the telemetry collector.

use std::sync::{Arc, Mutex};

use futures::{StreamExt as _, TryStreamExt as _, stream};
use opentelemetry_proto::tonic::collector::logs::v1::{
    ExportLogsServiceRequest, ExportLogsServiceResponse,
    logs_service_server::{LogsService, LogsServiceServer},
};
use pflex_common::net::{TlsContext, incoming};
use pflex_proto::pb::{EntityKind, SetLabelsRequest};
use tonic::{Request, Response, Status};

use crate::kit::{Cluster, io::eventually};

/// A mock OpenTelemetry collector: the bodies and attributes of the log records that it received.
#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<String>>>);

#[tonic::async_trait]
impl LogsService for Collector {
    async fn export(
        &self,
        request: Request<ExportLogsServiceRequest>,
    ) -> Result<Response<ExportLogsServiceResponse>, Status> {
        let scopes = request.into_inner().resource_logs.into_iter().flat_map(|process| process.scope_logs);
        self.0.lock().unwrap().extend(scopes.flat_map(|scope| scope.log_records).map(|record| format!("{record:?}")));
        Ok(Response::new(ExportLogsServiceResponse::default()))
    }
}

#[test]
fn events_reach_the_collector_with_their_project() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let collector = Collector::default();
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let address = listener.local_addr().unwrap();
    let service = LogsServiceServer::new(collector.clone());
    runtime.spawn(async move {
        let connections = incoming(listener, &TlsContext::plaintext());
        tonic::transport::Server::builder().add_service(service).serve_with_incoming(connections).await
    });
    let cluster = Cluster::start_with(&format!("--mdm 1 --sds 2 --sdc 1 --otlp http://{address}"));
    super::Team::create(&cluster, "shop").ok("volume create payroll --size 4MiB");
    eventually("the event reaches the collector", || {
        let records = collector.0.lock().unwrap();
        let parts = ["volume payroll", "volume.create", "\"shop\""];
        records.iter().position(|record| parts.iter().all(|part| record.contains(part)))
    });
}

#[tokio::test]
async fn events_older_than_one_reply_are_listed_and_paged() {
    let cluster = Cluster::start_with("--mdm 1 --sds 2 --sdc 1");
    cluster.expect(0, "volume create payroll --size 4MiB");
    let admin = cluster.admin();
    let label = async |n: u32| {
        let labels = [("run".to_owned(), n.to_string())].into();
        let request = SetLabelsRequest { request: None, kind: EntityKind::Volume.into(), name: "demo".into(), labels };
        admin.set_labels(request).await.map(drop)
    };
    stream::iter(0..4_200).map(label).buffer_unordered(16).try_collect::<()>().await.unwrap();

    let list = |flags: &str| cluster.json(&format!("event list {flags} -o json")).as_array().unwrap().clone();
    let all = list("--limit 65536");
    assert!(all.len() > 4_200 && all.is_sorted_by(|a, b| a["revision"].as_u64() < b["revision"].as_u64()));
    assert!(all.iter().any(|event| event["object"] == "volume payroll"));
    assert_eq!(list(&format!("--before {} --limit 4100", all[4_150]["revision"])), all[50..4_150]);
    assert!(list("--until 1h").is_empty());
}
