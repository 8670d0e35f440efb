//! Makes the MDMs useless without killing all of them, for longer than a token lives (safety rule S41).
//!
//! IO must continue as if they were dead. `status` is compared with the applications' own record in both directions:
//! while their IO flows, and while a frozen server blocks it.

use std::{
    cell::RefCell,
    rc::Rc,
    time::{Duration, Instant},
};

use rand::{RngExt as _, seq::SliceRandom as _};
use serde_json::Value;

use super::{
    Application, MAX_WAIT,
    outage::{EXPIRED, enable_grace},
};
use crate::{
    chaos::nemeses::{
        Nemesis, NemesisKind, Round,
        disk::{disks::Disks, file_system::FileSystem},
        hosts_unavailable,
        outages::network,
        steps,
    },
    cluster::{
        ClusterError, Process, Role,
        links::{NetworkFault, Peers, Side},
    },
};

pub(in crate::chaos::nemeses) const KIND: NemesisKind = NemesisKind {
    name: "half-outage",
    description: "freezes or cuts off the MDMs, or hangs their disks: IO continues, and status says whose does not",
    needs_hosts: true,
    unavailable: || hosts_unavailable().or_else(FileSystem::unavailable),
    create: |cluster| {
        Ok(Box::new(HalfOutage { disks: Disks::shared(cluster)?, causes: Vec::new(), applications: Vec::new() }))
    },
};

/// `status` must agree with the applications within this time.
const DEADLINE: Duration = Duration::from_secs(40);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug)]
enum Cause {
    Frozen,
    CutFromAll,
    CutFromServers,
    /// A majority is dead or has a hung disk, and at least one has a hung disk.
    HungDisks,
}

struct HalfOutage {
    disks: Rc<RefCell<Disks>>,
    /// Those that are left of a shuffled turn.
    causes: Vec<Cause>,
    applications: Vec<(Process, Application)>,
}

impl Nemesis for HalfOutage {
    fn round(&mut self, round: &mut Round<'_>) -> Result<(), ClusterError> {
        self.disks.borrow_mut().update(round.cluster)?;
        if self.applications.is_empty() {
            enable_grace(round)?;
            for client in round.cluster.processes_of(Role::Sdc) {
                self.applications.push((client, Application::start(round.cluster, KIND.name, client)?));
            }
        }
        if self.causes.is_empty() {
            self.causes = vec![Cause::Frozen, Cause::CutFromAll, Cause::CutFromServers, Cause::HungDisks];
            self.causes.shuffle(round.random);
        }
        let cause = self.causes.pop().expect("a turn has just begun");
        self.inject(round, cause)?;
        let failure = self.applications.iter().find_map(|(_, application)| application.failure());
        failure.map_or(Ok(()), |why| Err(ClusterError::Unexpected(why)))
    }

    fn end_io(&mut self) {
        self.applications.drain(..).for_each(|(_, application)| application.end());
    }
}

impl HalfOutage {
    fn inject(&self, round: &mut Round<'_>, cause: Cause) -> Result<(), ClusterError> {
        let mut mdms = round.cluster.processes_of(Role::Mdm);
        self.applications.iter().for_each(|(_, application)| application.reset());
        match cause {
            Cause::Frozen => {
                mdms.iter().try_for_each(|mdm| steps::pause(round, *mdm))?;
                self.check(round)?;
                mdms.iter().try_for_each(|mdm| steps::resume(round, *mdm))
            }
            Cause::CutFromAll => self.cut(round, &mdms, Peers::Across(Side { mdms: u8::MAX, servers: 0, clients: 0 })),
            Cause::CutFromServers => self.cut(round, &mdms, Peers::Every(Role::Sds)),
            Cause::HungDisks => {
                mdms.shuffle(round.random);
                let useless = round.random.random_range(mdms.len() / 2 + 1..=mdms.len());
                let (dead, hung) = mdms[..useless].split_at(round.random.random_range(0..useless));
                round.journal.note(format!("hang the disk of {}", steps::names(hung)));
                let disks = self.disks.borrow();
                let frozen = hung.iter().map(|mdm| disks.of(*mdm).freeze()).collect::<Result<Vec<_>, _>>()?;
                dead.iter().try_for_each(|mdm| steps::kill(round, *mdm))?;
                self.check(round)?;
                drop(frozen);
                dead.iter().try_for_each(|mdm| steps::start(round, *mdm))
            }
        }
    }

    fn cut(&self, round: &mut Round<'_>, mdms: &[Process], peers: Peers) -> Result<(), ClusterError> {
        let fault = NetworkFault::from(peers);
        round.journal.note(fault.describe(&steps::names(mdms)));
        round.cluster.set_broken(&fault.links(mdms, &round.cluster.processes()))?;
        self.check(round)?;
        network::heal(round)
    }

    fn check(&self, round: &mut Round<'_>) -> Result<(), ClusterError> {
        round.hold(EXPIRED);
        let limit = MAX_WAIT.max(round.options.parameters.stall_limit);
        let longest = self.applications.iter().map(|(_, it)| it.longest_wait()).max().unwrap_or_default();
        round.expect(longest <= limit, format!("the longest IO took {longest:.1?} (limit {limit:?})"));
        expect_status(round, &[]);

        // Every application soon needs every server.
        let server = steps::pick(round, &round.cluster.processes_of(Role::Sds));
        steps::pause(round, server)?;
        expect_status(round, &Vec::from_iter(self.applications.iter().map(|(client, _)| format!("sdc {client}"))));
        steps::resume(round, server)?;
        expect_status(round, &[]);
        Ok(())
    }
}

fn expect_status(round: &mut Round<'_>, blocked: &[String]) {
    let began = Instant::now();
    // Without an MDM, `status` finds the servers only from a host of the cluster.
    let access = round.cluster.access_beside(steps::FIRST_CLIENT);
    while !(round.stop)() {
        let output = access.command().args("status -o json --timeout 3s".split(' ')).output();
        let status = output.ok().and_then(|it| serde_json::from_slice(&it.stdout).ok()).unwrap_or_default();
        if agrees(&status, blocked) {
            return round.expect(true, format!("status names the grace, and blocked IO on {blocked:?}"));
        }
        if began.elapsed() > DEADLINE {
            return round.expect(false, format!("IO is blocked on {blocked:?}, but status says {}", status["reasons"]));
        }
        round.hold(POLL_INTERVAL);
    }
}

/// Whether `status` names the grace, and exactly the `blocked` clients.
fn agrees(status: &Value, blocked: &[String]) -> bool {
    let objects = |code: &str| {
        let findings = status["reasons"].as_array().into_iter().flatten().filter(|it| it["code"] == code);
        let mut objects = Vec::from_iter(findings.filter_map(|it| it["object"].as_str()));
        objects.sort_unstable();
        objects
    };
    objects("io-on-grace") == ["mdm"] && objects("io-blocked") == blocked
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn missed_and_invented_blocked_io_are_both_found() {
        let grace = json!({"code": "io-on-grace", "object": "mdm"});
        let flowing = json!({"reasons": [grace]});
        let blocked = json!({"reasons": [grace, {"code": "io-blocked", "object": "sdc sdc1"}]});
        let client = ["sdc sdc1".to_owned()];
        assert!(agrees(&flowing, &[]) && agrees(&blocked, &client));
        assert!(!agrees(&flowing, &client) && !agrees(&blocked, &[]) && !agrees(&Value::Null, &[]));
    }
}
