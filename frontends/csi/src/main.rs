//! The `pflex-csi` binary.

use std::process::ExitCode;

use clap::Parser;
use pflex_common::{shutdown, telemetry};
use pflex_csi::{controller, node, operator};

/// Kubernetes support for pflex. The Helm chart runs these commands.
#[derive(Debug, Parser)]
#[command(name = "pflex-csi", version)]
enum Command {
    /// Serve the CSI controller plugin, which manages volumes, snapshots and mappings.
    Controller(controller::Options),
    /// Serve the CSI node plugin, which attaches and mounts volumes on this host.
    Node(node::Options),
    /// Join new pods to the cluster, and restart outdated ones while that is safe.
    Operator(operator::Options),
}

fn main() -> ExitCode {
    let command = Command::parse();
    let _telemetry = telemetry::start(match command {
        Command::Controller(_) => "pflex-csi-controller",
        Command::Node(_) => "pflex-csi-node",
        Command::Operator(_) => "pflex-operator",
    });
    if let Command::Node(options) = &command {
        telemetry::set_attribute(telemetry::INSTANCE, &options.client_name);
    }
    match run(command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn run(command: Command) -> Result<(), String> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.map_err(|error| format!("cannot start threads: {error}"))?;
    let result = runtime.block_on(async {
        let shutdown = shutdown::on_signal().map_err(|error| format!("cannot handle signals: {error}"))?;
        match command {
            Command::Controller(options) => controller::run(options, shutdown).await,
            Command::Node(options) => node::run(options, shutdown).await,
            Command::Operator(options) => operator::run(options, shutdown).await,
        }
    });
    // A thread may be blocked on a device whose IO is paused.
    runtime.shutdown_background();
    result
}
