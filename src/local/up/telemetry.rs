//! The steps of `pflex up` for `--otlp` and `--grafana`.

use super::Up;
use crate::{base::error::Failure, local::grafana::Grafana};

impl Up {
    /// Only warns, because a collector may start after the cluster.
    pub(super) async fn check_otlp(&self) {
        let Some(url) = &self.cluster_file.otlp else { return };
        if let Err(why) = pflex_common::telemetry::check_endpoint(url).await {
            eprintln!("warning: the OTLP endpoint gets no telemetry: {why}");
        }
    }

    /// Starts or removes the containers, and returns whether Grafana runs. No daemon has been touched yet, so a failure
    /// leaves the cluster as it was.
    pub(super) async fn start_grafana(&self) -> Result<bool, Failure> {
        let containers = |grafana: Grafana| grafana.containers(&self.layout, &self.cluster_file);
        let former = self.former_grafana;
        let wanted = self.cluster_file.grafana;
        let removed = match (former, wanted) {
            (Some(former), None) => containers(former).wipe(),
            (Some(former), Some(wanted)) if former != wanted => containers(former).stop(),
            (Some(_) | None, _) => Ok(()),
        };
        if let Err(failure) = removed {
            eprintln!("warning: Grafana's containers were not removed: {failure}");
        }
        let Some(containers) = wanted.map(containers) else { return Ok(false) };
        let Err(failure) = containers.start(self.timeout).await else { return Ok(true) };
        drop(if former.is_some() { containers.stop() } else { containers.wipe() });
        if self.needs_grafana {
            return Err(failure);
        }
        // Storage must come back even if the engine does not.
        eprintln!("warning: the cluster starts without its Grafana: {failure}");
        Ok(false)
    }
}
