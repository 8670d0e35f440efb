//! The operator's commands on both clusters, and what they show of the standby.

use std::{fs, net::SocketAddr, thread, time::Duration};

use serde::Deserialize;

use super::{NAME, VOLUMES, checker::Observation};
use crate::chaos::workloads::support::{Chain, Client, Halt};

/// The name that each cluster has for the other.
const PEER: &str = "replication-peer";
const OBJECTIVE_MS: u64 = 15_000;
/// Makes a transfer last for about a second, so that faults hit it.
const BANDWIDTH: &str = "1MiB";
const CLONE_SUFFIX: &str = "-clone";
/// Keeps the load light; a new recovery point arrives only every few seconds.
const CLONE_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Pair {
    pub(super) primary: Client,
    pub(super) standby: Client,
    pub(super) standby_worker: SocketAddr,
    pub(super) history: Vec<Observation>,
    pub(super) clones: u64,
}

#[derive(Debug, Deserialize)]
struct Replication {
    role: String,
    state: String,
    lag_ms: Option<u64>,
    problem: Option<String>,
}

#[derive(Deserialize)]
struct Peer {
    state: String,
}

impl Pair {
    pub(super) fn set_up(&self) -> Result<(), String> {
        self.pair()?;
        let volumes = VOLUMES.join(" ");
        let create = format!("replication create {NAME} {volumes} --rpo {OBJECTIVE_MS}ms --bandwidth {BANDWIDTH}");
        self.primary.change("set-up", &create).map(drop).map_err(|error| error.to_string())
    }

    /// Checks clones of the standby until the faults are over and it has caught up.
    pub(super) fn observe(&mut self, chain: &Chain) -> Result<(), Halt> {
        while self.primary.phase.is_running() {
            self.check_a_clone(chain)?;
            thread::sleep(CLONE_INTERVAL);
        }
        // The lag that the clusters report would not show a standby that no longer receives the writes.
        let healed_at = chain.acknowledged().max(1);
        while self.check_a_clone(chain)?.is_none_or(|newest| newest < healed_at) {
            self.primary.phase.back_off(format!("the standby does not have write {healed_at}"))?;
            thread::sleep(CLONE_INTERVAL);
        }
        wait_until_replicating(&self.primary, "primary")?;
        wait_until_replicating(&self.standby, "standby")
    }

    /// Swaps the roles, after the last write.
    pub(super) fn switch_over(&mut self, chain: &Chain) -> Result<(), Halt> {
        let primary = &self.primary;
        for (volume, (sdc, _)) in VOLUMES.iter().zip(primary.sdcs()) {
            primary.phase.retry(|| primary.remove("unmap", &format!("volume unmap {volume} {sdc} --yes")))?;
        }
        primary.phase.retry(|| primary.change("switchover", &format!("replication switchover {NAME}")))?;
        wait_until_replicating(&self.standby, "primary")?;
        wait_until_replicating(primary, "standby")?;
        self.record(chain, VOLUMES.map(str::to_owned), Some(chain.acknowledged())).map(drop)
    }

    /// Leaves only the volumes. The new primary comes first, because it would create its standby again.
    pub(super) fn tear_down(&self) -> Result<(), Halt> {
        for client in [&self.standby, &self.primary] {
            for words in [format!("replication delete {NAME} --yes"), format!("peer remove {PEER} --yes")] {
                client.phase.retry(|| client.remove("tear-down", &words))?;
            }
        }
        Ok(())
    }

    fn pair(&self) -> Result<(), String> {
        let invite = format!("peer invite {PEER} --worker sdc1={} -o name", self.standby_worker);
        let token = self.standby.change("invite", &invite).map_err(|error| error.to_string())?;
        let file = self.standby.context.dir.join("standby/token");
        fs::write(&file, token).map_err(|error| format!("write {}: {error}", file.display()))?;
        let mut add = self.primary.context.access.command();
        add.args(["peer", "add", PEER, "--token-file"]).arg(file);
        let _open = self.primary.context.gate.enter();
        let added = self.primary.run_with(add, "add", "--worker sdc1 --worker sdc2 --pool default");
        added.map(drop).map_err(|error| error.to_string())
    }

    /// Returns the newest write of a new clone of the standby, or `None` if it cannot be cloned now.
    fn check_a_clone(&mut self, chain: &Chain) -> Result<Option<u64>, Halt> {
        // A restore of the MDMs loses the keys, by design.
        let peer = self.primary.run("show", &format!("peer show {PEER} -o json")).ok();
        if peer.and_then(|text| serde_json::from_str::<Peer>(&text).ok()).is_some_and(|peer| peer.state == "unpaired") {
            self.primary.phase.retry(|| self.pair())?;
        }
        self.clones += 1;
        let suffix = format!("{CLONE_SUFFIX}{}", self.clones);
        if let Err(error) = self.standby.change("clone", &format!("replication test {NAME} --suffix={suffix}")) {
            return self.standby.phase.back_off(error).map(|()| None);
        }
        let newest = self.record(chain, VOLUMES.map(|volume| format!("{volume}{suffix}")), None)?;
        VOLUMES.iter().try_for_each(|volume| self.standby.delete_all(&format!("{volume}{CLONE_SUFFIX}")))?;
        Ok(Some(newest))
    }

    fn record(&mut self, chain: &Chain, volumes: [String; 2], switched_over_at: Option<u64>) -> Result<u64, Halt> {
        let issued = chain.issued();
        let image = chain.read(&self.standby, &volumes)?;
        let newest = image.newest();
        let [volume, _] = volumes;
        self.history.push(Observation { volume, image, issued, switched_over_at });
        Ok(newest)
    }
}

/// Waits until a cluster has this role, is within the objective, and says so in `status`.
fn wait_until_replicating(client: &Client, role: &str) -> Result<(), Halt> {
    #[derive(Deserialize)]
    struct Status {
        reasons: Vec<Reason>,
    }
    #[derive(Deserialize)]
    struct Reason {
        object: String,
        severity: String,
        why: String,
    }
    loop {
        let shown: Replication = client.query(&format!("replication show {NAME}"))?;
        let Replication { state, lag_ms, problem, .. } = &shown;
        if shown.role != role || state != "replicating" || lag_ms.is_none_or(|lag| lag > OBJECTIVE_MS) {
            let found = format!("{}, {state}, with a lag of {lag_ms:?} ms ({problem:?})", shown.role);
            client.phase.back_off(format!("the side that should be the {role} is {found}"))?;
            continue;
        }
        let reasons = client.query::<Status>("status")?.reasons;
        match reasons.iter().find(|reason| reason.object.contains(NAME) && reason.severity != "info") {
            Some(Reason { object, why, .. }) => {
                client.phase.back_off(format!("status of the {role}: {object}: {why}"))?
            }
            None => return Ok(()),
        }
    }
}
