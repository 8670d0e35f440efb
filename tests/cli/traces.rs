//! One trace follows an application's write from the client to the journals of both replicas.

use std::{
    collections::{HashMap, HashSet},
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use opentelemetry_proto::tonic::{
    collector::trace::v1::{
        ExportTraceServiceRequest, ExportTraceServiceResponse,
        trace_service_server::{TraceService, TraceServiceServer},
    },
    common::v1::any_value::Value,
    trace::v1::Span,
};
use pflex_common::net::TlsContext;
use tonic::{Request, Response, Status};

use crate::kit::{
    Cluster,
    io::{BLOCK, TIMEOUT, block, disk},
};

/// Enough writes that some are traced at the sampling rate of 1 %.
const WRITES: u64 = 2_000;

/// A mock OpenTelemetry collector: the spans that it received, each with the process that sent it.
#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<(String, Span)>>>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let mut spans = self.0.lock().expect("the lock is not poisoned");
        for of_process in request.into_inner().resource_spans {
            let attributes = of_process.resource.unwrap_or_default().attributes;
            let instance = attributes.into_iter().find(|attribute| attribute.key == "service.instance.id");
            let instance = match instance.and_then(|attribute| attribute.value?.value) {
                Some(Value::StringValue(name)) => name,
                other => panic!("a process without a name: {other:?}"),
            };
            let sent = of_process.scope_spans.into_iter().flat_map(|scope| scope.spans);
            spans.extend(sent.map(|span| (instance.clone(), span)));
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

impl Collector {
    /// Starts an OTLP trace collector, which listens until the test process ends.
    fn start() -> (Self, SocketAddr) {
        let collector = Self::default();
        let service = TraceServiceServer::new(collector.clone());
        let (address, listens) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            let runtime = tokio::runtime::Runtime::new().expect("the runtime starts");
            runtime.block_on(async {
                let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("some port is free");
                address
                    .send(listener.local_addr().expect("the listener has an address"))
                    .expect("the test waits for the address");
                let incoming = pflex_common::net::incoming(listener, &TlsContext::plaintext());
                tonic::transport::Server::builder().add_service(service).serve_with_incoming(incoming).await
            })
        });
        (collector, listens.recv().expect("the collector starts"))
    }

    /// Returns the processes that journalled a write, according to the most complete trace so far.
    fn journals_of_a_write(&self) -> Option<HashSet<String>> {
        let spans = self.0.lock().expect("the lock is not poisoned");
        let mut below: HashMap<_, Vec<_>> = HashMap::new();
        for (process, span) in spans.iter() {
            below.entry((&span.trace_id, &span.parent_span_id)).or_default().push((process, span));
        }
        let part = |of: &Span, name: &str| -> Vec<_> {
            let parts = below.get(&(&of.trace_id, &of.span_id)).into_iter().flatten();
            parts.filter(|(_, span)| span.name == name).copied().collect()
        };
        let first = spans
            .iter()
            .filter(|(process, span)| process == "sdc1" && span.name == "nbd write" && span.parent_span_id.is_empty());
        let sent = first.flat_map(|(_, span)| part(span, "sdc send"));
        let served = sent.flat_map(|(_, span)| part(span, "sds write"));
        let journals = served.map(|(_, span)| part(span, "sds journal"));
        journals.map(|parts| parts.into_iter().map(|(process, _)| process.clone()).collect()).max_by_key(HashSet::len)
    }
}

#[test]
fn the_trace_of_a_write_reaches_the_journals_of_both_replicas() {
    let (collector, address) = Collector::start();
    let cluster = Cluster::start_with(&format!("--mdm 1 --sds 2 --sdc 1 --otlp http://{address}"));
    let mut disk = disk(&cluster);
    for n in 0..WRITES {
        disk.write(n % 512 * BLOCK, &block(n), false).expect("the write succeeds");
    }
    let deadline = Instant::now() + TIMEOUT;
    let both = HashSet::from(["sds1".to_owned(), "sds2".to_owned()]);
    while collector.journals_of_a_write().as_ref() != Some(&both) {
        let names: HashSet<_> = collector
            .0
            .lock()
            .expect("the write succeeds")
            .iter()
            .map(|(process, span)| (process.clone(), span.name.clone()))
            .collect();
        assert!(Instant::now() < deadline, "no such trace; there are {names:?}");
        std::thread::sleep(Duration::from_millis(200));
    }
}
