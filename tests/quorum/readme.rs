//! Runs the `console` blocks of the README and the tutorial, and compares their output with the page, apart from
//! numbers.
//!
//! A collector in this process stands in for Docker. `make chaos` is only resolved: `tests/faults/chaos.rs` runs that nemesis.

use std::{
    net::SocketAddr,
    process::{Command, Output},
    sync::mpsc,
};

use opentelemetry_proto::tonic::collector::metrics::v1::{
    ExportMetricsServiceRequest, ExportMetricsServiceResponse,
    metrics_service_server::{MetricsService, MetricsServiceServer},
};
use pflex_common::net::{TlsContext, incoming};
use pflex_testing::Ports;
use tokio::{net::TcpListener, runtime::Runtime};
use tonic::{Request, Response, Status, transport::Server};

use crate::kit::io::{TIMEOUT, eventually};

const README: &str = include_str!("../../README.md");
const TUTORIAL: &str = include_str!("../../docs/tutorial.md");
const COLLECTOR: &str = "127.0.0.1:4317";
const PRELUDE: &str = r#"
exec 2>&1
pflex() { if [ "$1" = up ]; then "$BINARY" "$@" --port-offset "$OFFSET" --device-size 4GiB; else "$BINARY" "$@"; fi; }
qemu-io() { command qemu-io "${@/:8005/:$((8005 + OFFSET))}"; }
make() { command make --dry-run "$@"; }
docker() { for service in "${@:4}"; do grep "^  $service:" compose.yaml || return; done; }
"#;

#[test]
fn the_commands_of_the_readme_work_as_shown() {
    let runtime = Runtime::new().expect("the runtime starts");
    let (sender, leader_metrics) = mpsc::sync_channel(1);
    let collector = runtime.block_on(Collector(sender).serve());
    let _shell = follow(README, &collector.to_string());
    leader_metrics.recv_timeout(TIMEOUT).expect("the leader's metrics arrive over OTLP");
    assert!(include_str!("../../compose.yaml").contains(COLLECTOR));
}

#[test]
fn the_commands_of_the_tutorial_work_as_shown() {
    follow(TUTORIAL, COLLECTOR);
}

/// Runs a page's commands, with `collector` as their OTLP address. Dropping the result removes their cluster.
fn follow(page: &str, collector: &str) -> Shell {
    let shell = Shell { home: tempfile::tempdir().expect("a temporary directory"), ports: Ports::for_cluster() };
    let blocks = page.split("```console").skip(1).filter_map(|rest| rest.split("```").next());
    let mut exports = String::new();
    for step in blocks.flat_map(|block| block.split("\n$ ").skip(1)) {
        let (command, shown) = step.split_once('\n').unwrap_or((step, ""));
        if command.starts_with("export ") {
            exports += &format!("{command}\n");
        }
        eventually(command, || {
            let output = shell.run(&format!("{exports}{command}").replace(COLLECTOR, collector));
            let printed = String::from_utf8_lossy(&output.stdout);
            assert!(output.status.success(), "{command}: {printed}");
            let missing =
                shown.lines().find(|line| *line != "..." && !printed.lines().any(|it| shape(it) == shape(line)));
            // Only the views may take a moment to get there.
            assert!(missing.is_none() || ["pflex status", "pflex mdm list"].contains(&command), "{command}: {printed}");
            missing.inspect(|line| println!("{line:?} is not in:\n{printed}")).is_none().then_some(())
        });
    }
    shell
}

/// Returns a line's words without their digits.
fn shape(line: &str) -> Vec<String> {
    line.split_whitespace().map(|word| word.replace(|c: char| c.is_ascii_digit(), "")).collect()
}

struct Shell {
    home: tempfile::TempDir,
    ports: Ports,
}

impl Shell {
    fn run(&self, command: &str) -> Output {
        let mut bash = Command::new("bash");
        bash.arg("-c").arg(format!("{PRELUDE}{command}")).current_dir(env!("CARGO_MANIFEST_DIR")).env_clear();
        bash.env("PATH", "/usr/local/bin:/usr/bin:/bin").env("HOME", self.home.path());
        bash.env("PFLEX_ATTACH_ROOT", self.home.path().join("attach"));
        bash.env("BINARY", env!("CARGO_BIN_EXE_pflex")).env("OFFSET", self.ports.base().to_string());
        bash.output().expect("bash runs")
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        self.run("pflex down --wipe --yes");
    }
}

/// Signals each export that has the cluster's findings.
struct Collector(mpsc::SyncSender<()>);

impl Collector {
    async fn serve(self) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("some port is free");
        let address = listener.local_addr().expect("the listener has an address");
        let server = Server::builder().add_service(MetricsServiceServer::new(self));
        tokio::spawn(server.serve_with_incoming(incoming(listener, &TlsContext::plaintext())));
        address
    }
}

#[tonic::async_trait]
impl MetricsService for Collector {
    async fn export(
        &self,
        request: Request<ExportMetricsServiceRequest>,
    ) -> Result<Response<ExportMetricsServiceResponse>, Status> {
        let scopes = request.into_inner().resource_metrics.into_iter().flat_map(|resource| resource.scope_metrics);
        if scopes.flat_map(|scope| scope.metrics).any(|metric| metric.name == "pflex.cluster.finding.count") {
            let _ = self.0.try_send(());
        }
        Ok(Response::new(ExportMetricsServiceResponse::default()))
    }
}
