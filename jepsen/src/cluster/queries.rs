//! Reads the test cluster's state with `pflex` commands, and waits for conditions.

use std::{
    collections::BTreeSet,
    thread,
    time::{Duration, Instant},
};

use super::{Cluster, ClusterError, Process, Role, failed};
use crate::{command_line::is_interrupted, nbd::Address};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Cluster {
    /// Creates a volume and maps it to all SDCs. Returns their NBD addresses.
    ///
    /// # Errors
    /// When a command fails.
    pub fn create_volume(&self, name: &str, bytes: u64) -> Result<Vec<Address>, ClusterError> {
        self.expect("volume create", &[name, "--size", &bytes.to_string()])?;
        let map = |index| {
            self.expect("volume map", &[name, &Process { role: Role::Sdc, index }.to_string()])?;
            Ok(self.nbd_address(index))
        };
        (0..self.spec.sdc).map(map).collect()
    }

    /// Returns the process of the MDM leader.
    ///
    /// # Errors
    /// If there is no leader, or the status query fails.
    pub fn leader(&self) -> Result<Process, ClusterError> {
        self.leader_and_term().map(|(leader, _)| leader)
    }

    /// Returns the MDM leader and its Raft term.
    ///
    /// # Errors
    /// If there is no leader, or the status query fails.
    pub fn leader_and_term(&self) -> Result<(Process, u64), ClusterError> {
        let status = self.status()?;
        let leader = status["leader"].as_u64().and_then(|id| self.mdm_with_id(id));
        leader.zip(status["term"].as_u64()).ok_or(ClusterError::NoLeader)
    }

    /// Returns the output of `cluster status`.
    ///
    /// # Errors
    /// If the query fails, as it does without a leader.
    pub fn status(&self) -> Result<serde_json::Value, ClusterError> {
        serde_json::from_str(&self.expect("cluster status -o json --timeout 5s", &[])?)
            .map_err(|error| failed("read cluster status")(error.into()))
    }

    /// Returns the names of the servers that the MDM leader considers down.
    ///
    /// # Errors
    /// If the query fails.
    pub fn down_servers(&self) -> Result<Vec<String>, ClusterError> {
        let rows = self.rows("sds list -o json --timeout 5s", &[])?;
        let down = rows.iter().filter(|row| row["alive"] != true);
        Ok(down.filter_map(|row| Some(row["name"].as_str()?.to_owned())).collect())
    }

    /// Returns the chunks of a volume for which `server` has an in-sync replica.
    ///
    /// # Errors
    /// If the query fails.
    pub fn chunks_of(&self, volume: &str, server: Process) -> Result<BTreeSet<u64>, ClusterError> {
        let rows = self.rows("volume chunks -o json", &[volume])?;
        // `pflex volume chunks` lists each replica as SERVER/DEVICE.
        let on = format!("{server}/");
        let is_there = |copy: &serde_json::Value| copy.as_str().is_some_and(|copy| copy.starts_with(&on));
        let held =
            rows.iter().filter(|row| row["in_sync"].as_array().is_some_and(|copies| copies.iter().any(is_there)));
        Ok(held.filter_map(|row| row["chunk"].as_u64()).collect())
    }

    /// Runs a `pflex` command that prints a JSON array, and returns its elements.
    ///
    /// # Errors
    /// If the command fails or prints something else.
    pub fn rows(&self, subcommand: &str, more: &[&str]) -> Result<Vec<serde_json::Value>, ClusterError> {
        serde_json::from_str(&self.expect(subcommand, more)?)
            .map_err(|error| failed(format!("read {subcommand}"))(error.into()))
    }

    /// Checks the cluster's health with `status --check`.
    ///
    /// # Errors
    /// The command's output, if the cluster is not healthy.
    pub fn health(&self) -> Result<(), ClusterError> {
        self.expect("status --check --timeout 5s", &[]).map(drop)
    }

    /// Waits until the cluster is healthy, for at most `limit` or until `stop` returns true.
    ///
    /// # Errors
    /// The last failed health check.
    pub fn wait_until_healthy(&self, limit: Duration, stop: &dyn Fn() -> bool) -> Result<(), ClusterError> {
        self.wait_for(limit, || self.health(), stop)
    }

    /// Polls `probe` until it succeeds, for at most `limit`, or until `stop` returns true or the run is interrupted.
    pub(crate) fn wait_for<T>(
        &self,
        limit: Duration,
        probe: impl Fn() -> Result<T, ClusterError>,
        stop: &dyn Fn() -> bool,
    ) -> Result<T, ClusterError> {
        let started = Instant::now();
        loop {
            match probe() {
                Ok(value) => return Ok(value),
                Err(error) if started.elapsed() > limit || stop() || is_interrupted() => return Err(error),
                Err(_) => thread::sleep(POLL_INTERVAL),
            }
        }
    }
}
