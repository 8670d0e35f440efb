//! `pflex up --grafana`: Grafana, and VictoriaMetrics as its OTLP receiver and store, in two containers.
//!
//! Grafana joins the network namespace of the store, so no engine needs a network with DNS, or Compose. Both ports are
//! published on the loopback only. The containers are disposable; the metrics are in a volume that outlives them.

mod engine;
mod files;

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use engine::Engine;
pub(crate) use files::{DashboardsArgs, dashboards};
use pflex_common::net::{Endpoint, TlsContext, fetch_page};
use serde::{Deserialize, Serialize};

use super::{
    cluster_file::ClusterFile,
    down,
    layout::{HOST, Layout},
};
use crate::base::error::{Exit, Failure};

const STORE_IMAGE: &str = "docker.io/victoriametrics/victoria-metrics:v1.112.0";
const STORE_FLAGS: [&str; 4] = [
    "-storageDataPath=/storage",
    "-opentelemetry.usePrometheusNaming",
    "-relabelConfig=/etc/otlp-relabel.yml",
    // By default, queries ignore the last 30 s.
    "-search.latencyOffset=2s",
];
const STORE_MOUNTS: [(&str, &str); 1] = [("otlp-relabel.yml", "/etc/otlp-relabel.yml")];
const STORE_PORT: u16 = 8428;
const GRAFANA_IMAGE: &str = "docker.io/grafana/grafana:13.2.3";
const GRAFANA_VARIABLES: [&str; 3] = [
    "GF_AUTH_ANONYMOUS_ENABLED=true",
    "GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH=/var/lib/grafana/dashboards/pflex/overview.json",
    // The Prometheus data source is a plugin, which Grafana would replace with the newest one at each start.
    "GF_PLUGINS_PREINSTALL_AUTO_UPDATE=false",
];
const GRAFANA_MOUNTS: [(&str, &str); 3] = [
    ("datasource.yaml", "/etc/grafana/provisioning/datasources/pflex.yaml"),
    ("provisioning.yml", "/etc/grafana/provisioning/dashboards/pflex.yaml"),
    ("", "/var/lib/grafana/dashboards/pflex"),
];
const GRAFANA_PORT: u16 = 3000;
/// Short enough that a change shows within 15 s: the store adds up to 4 s, and Grafana's refresh 5 s.
const EXPORT_SECONDS: u32 = 2;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// What `cluster.toml` remembers of `pflex up --grafana`.
#[derive(Serialize, Deserialize, Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Grafana {
    engine: Engine,
    port: u16,
}

impl Grafana {
    /// Keeps the cluster's engine and port if it has them, unless `port` names another.
    pub(super) fn choose(cluster_file: &ClusterFile, port: Option<u16>) -> Result<Self, Failure> {
        let usual = match cluster_file.grafana {
            Some(known) => known,
            None => Self { engine: Engine::find()?, port: GRAFANA_PORT + cluster_file.port_offset },
        };
        Ok(Self { port: port.unwrap_or(usual.port), ..usual })
    }

    pub(super) fn url(self) -> String {
        format!("http://{HOST}:{}/", self.port)
    }

    pub(super) fn containers(self, layout: &Layout, cluster_file: &ClusterFile) -> Containers {
        let id: String = cluster_file.cluster_id.to_string().chars().take(8).collect();
        Containers {
            engine: self.engine,
            prefix: format!("pflex-{id}"),
            // The id keeps a wipe away from a `grafana` directory of the user's.
            dir: layout.dir().join(format!("grafana-{id}")),
            grafana: Endpoint::new(HOST, self.port),
            store: store_address(cluster_file),
        }
    }
}

/// The variables that send a daemon's metrics to the store. It takes no traces or logs, which `--otlp` still gets.
pub(super) fn variables(cluster_file: &ClusterFile) -> [(&'static str, String); 4] {
    let url = format!("http://{}/opentelemetry/v1/metrics", store_address(cluster_file));
    [
        ("OTEL_METRICS_EXPORTER", "otlp".to_owned()),
        ("OTEL_EXPORTER_OTLP_METRICS_ENDPOINT", url),
        ("OTEL_EXPORTER_OTLP_METRICS_PROTOCOL", "http/protobuf".to_owned()),
        ("OTEL_METRIC_EXPORT_INTERVAL", (EXPORT_SECONDS * 1_000).to_string()),
    ]
}

fn store_address(cluster_file: &ClusterFile) -> Endpoint {
    Endpoint::new(HOST, STORE_PORT + cluster_file.port_offset)
}

/// The containers of one local cluster.
pub(super) struct Containers {
    engine: Engine,
    /// The name of the volume, and the start of the containers' names.
    prefix: String,
    dir: PathBuf,
    grafana: Endpoint,
    store: Endpoint,
}

impl Containers {
    /// Starts the containers unless both run, and waits until they answer.
    pub(super) async fn start(&self, timeout: Duration) -> Result<(), Failure> {
        files::write_for_containers(&self.dir)
            .map_err(|error| Failure::io(format!("write {}", self.dir.display()), error))?;
        if self.list(&[])? != self.names() {
            self.stop()?;
            self.engine.pull(STORE_IMAGE)?;
            self.engine.pull(GRAFANA_IMAGE)?;
            eprintln!("starting Grafana with {}", self.engine.program());
            self.create().map_err(|failure| {
                failure.remedy("if Grafana's port is taken, name another, as in `pflex up --grafana 3001`")
            })?;
        }
        let deadline = Instant::now() + timeout;
        let [grafana, store] = self.names();
        self.wait(&store, &self.store, "/health", deadline).await?;
        self.wait(&grafana, &self.grafana, "/api/health", deadline).await
    }

    /// Stops and removes the containers.
    pub(super) fn stop(&self) -> Result<(), Failure> {
        for name in self.list(&["--all"])? {
            // Only a gentle stop lets the store write its newest samples.
            drop(self.engine.run(&["stop", &name]));
            self.engine.run(&["rm", "--force", &name])?;
        }
        Ok(())
    }

    /// Removes the containers, their files and the stored metrics.
    pub(super) fn wipe(&self) -> Result<(), Failure> {
        down::remove(&self.dir)?;
        self.stop()?;
        self.engine.run(&["volume", "rm", "--force", &self.prefix]).map(drop)
    }

    /// Grafana comes first, because Podman does not remove a container whose network another one uses.
    fn names(&self) -> [String; 2] {
        ["grafana", "store"].map(|part| format!("{}-{part}", self.prefix))
    }

    /// Returns those of [`Self::names`] that `ps` lists with these flags.
    fn list(&self, flags: &[&str]) -> Result<Vec<String>, Failure> {
        let listed = self.engine.run(&[&["ps", "--format", "{{.Names}}"], flags].concat())?;
        Ok(self.names().into_iter().filter(|name| listed.lines().any(|line| line == name)).collect())
    }

    fn create(&self) -> Result<(), Failure> {
        let [grafana, store] = self.names();
        let options = [
            format!("--publish={}:{STORE_PORT}", self.store),
            format!("--publish={}:{GRAFANA_PORT}", self.grafana),
            format!("--volume={}:/storage", self.prefix),
        ];
        self.run(&store, &options, &STORE_MOUNTS, &[&[STORE_IMAGE][..], &STORE_FLAGS].concat())?;
        let mut options = vec![format!("--network=container:{store}")];
        options.extend(GRAFANA_VARIABLES.map(|variable| format!("--env={variable}")));
        self.run(&grafana, &options, &GRAFANA_MOUNTS, &[GRAFANA_IMAGE])
    }

    fn run(&self, name: &str, options: &[String], mounts: &[(&str, &str)], command: &[&str]) -> Result<(), Failure> {
        // `z` labels the files for SELinux.
        let mount = |(file, target): &(&str, &str)| format!("--volume={}:{target}:ro,z", self.dir.join(file).display());
        let mounts: Vec<_> = mounts.iter().map(mount).collect();
        let options: Vec<_> = options.iter().chain(&mounts).map(String::as_str).collect();
        self.engine.run(&[&["run", "--detach", "--name", name][..], &options, command].concat()).map(drop)
    }

    /// An open port proves nothing, because the engine accepts connections before the container does.
    async fn wait(&self, name: &str, endpoint: &Endpoint, path: &str, deadline: Instant) -> Result<(), Failure> {
        let tls = TlsContext::plaintext();
        while !matches!(tokio::time::timeout(REQUEST_TIMEOUT, fetch_page(endpoint, path, &tls)).await, Ok(Ok((200, _))))
        {
            let failure = if !self.list(&[])?.iter().any(|running| running == name) {
                Failure::new(Exit::Failed, format!("container {name} has exited"))
            } else if Instant::now() > deadline {
                Failure::new(Exit::TimedOut, format!("container {name} does not answer at {endpoint}"))
            } else {
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            };
            // The log is removed with the container.
            self.engine.print_log(name);
            return Err(failure.remedy("the end of its log is above"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMPOSE: &str = include_str!("../../../compose.yaml");

    #[test]
    fn compose_runs_the_same_images_with_the_same_settings() {
        let compose = COMPOSE.replace('"', "");
        let flags: Vec<_> = compose.lines().filter_map(|line| line.trim().strip_prefix("- ")).collect();
        assert_eq!(flags.into_iter().filter(|item| item.starts_with('-')).collect::<Vec<_>>(), STORE_FLAGS);
        let mut expected = vec![format!("OTEL_METRIC_EXPORT_INTERVAL: {}\n", EXPORT_SECONDS * 1_000)];
        expected.extend([STORE_IMAGE, GRAFANA_IMAGE].map(|image| format!("image: {image}\n")));
        expected.extend(GRAFANA_VARIABLES.map(|variable| variable.replace('=', ": ")));
        expected.extend(STORE_MOUNTS.iter().chain(&GRAFANA_MOUNTS).map(|(file, target)| format!("{file}:{target}:ro")));
        for line in expected {
            assert!(compose.contains(&line), "compose.yaml lacks {line}");
        }
        assert_eq!(compose.matches(" GF_").count(), GRAFANA_VARIABLES.len());
    }

    #[test]
    fn compose_labels_its_bind_mounts_for_selinux() {
        let mounts: Vec<_> = COMPOSE.lines().filter(|line| line.contains("./deploy/")).collect();
        assert!(!mounts.is_empty() && mounts.iter().all(|line| line.contains(":ro,z")), "{mounts:#?}");
    }

    #[test]
    fn the_dashboards_are_checked_against_the_release_that_users_get() {
        let (_, release) = GRAFANA_IMAGE.rsplit_once(':').unwrap();
        let tools = include_str!("../../../scripts/lib/telemetry-tools.sh");
        assert!(tools.split_whitespace().any(|word| word == format!("grafana_version={release}")));
    }

    #[test]
    fn the_store_the_data_source_and_the_dashboards_expect_the_export_interval() {
        let dir = tempfile::tempdir().unwrap();
        let interval = format!("{EXPORT_SECONDS}s");
        files::write_for_containers(dir.path()).unwrap();
        let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).unwrap();
        assert!(STORE_FLAGS.contains(&format!("-search.latencyOffset={interval}").as_str()));
        assert!(read("datasource.yaml").contains(&format!("timeInterval: {interval}\n")));
        let dashboard: serde_json::Value = serde_json::from_str(&read("overview.json")).unwrap();
        let variables = dashboard["templating"]["list"].as_array().unwrap();
        let variable = variables.iter().find(|variable| variable["name"] == "sample_interval").unwrap();
        assert_eq!(variable["current"]["value"], interval);
    }
}
